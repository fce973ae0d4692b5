"""Check for `tiering doctor` how long a restore from the backups would take, and which data it would lack.

The checks read only a few backup records for each backed-up system.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import suppress
from datetime import timedelta
from functools import partial
from typing import cast

from tiering import errors
from tiering.backup import Catalogue, ListedBackup, list_left_out, newest_by_kind, open_catalogue, sources_of
from tiering.backup.api import read_strategy
from tiering.model.backup import UNREFRESHED, BackupKind, BackupState, StoreName, StoreStrategy
from tiering.monitor.plan.doctor import DoctorRemark, DoctorVerdict
from tiering.monitor.plan.restore_times import TimedRestore, check_interval, check_rto, check_snapshot
from tiering.policy.recovery import find_objectives
from tiering.settings import Settings, read_policies

_LEFT_OUT_REMEDY = "See docs/reference/backups.md#what-a-physical-backup-lacks."


def check_restores(settings: Settings) -> Iterator[DoctorRemark]:
    """Evaluate the newest backups and test restores of every source."""
    objectives = find_objectives(read_policies(settings.policies), str(settings.policies))
    tiers = objectives.tiers if objectives else ()
    with suppress(errors.TieringError):  # other checks report the policy, the key and the backup location
        catalogue = open_catalogue(settings)
        for rules in read_strategy(settings).stores:
            rto = min((tier.rto for tier in tiers if rules.store in tier.stores), default=None)
            for source in sources_of(settings, rules.store):
                with suppress(errors.KeyMissing, errors.CorruptCopy):  # `tiering backups` shows those
                    yield from _check_source(catalogue, rules, source, rto)


def _check_source(
    catalogue: Catalogue, rules: StoreStrategy, source: str, rto: timedelta | None
) -> Iterator[DoctorRemark]:
    server = f"{rules.store}/{source}"
    listing = catalogue.list_backups(rules.store, source)
    yield from _check_recoverable(catalogue, server, listing)
    newest = newest_by_kind(listing).get(BackupKind.FULL)
    if newest is None:
        return
    backup = catalogue.read_entry(newest).backup
    proven = newest_by_kind([listed for listed in listing if listed.proven_at])
    restores = [_read_timing(catalogue, listed) for listed in proven.values()]
    if last_proven := max(proven.values(), key=lambda listed: listed.backup_id, default=None):
        for text in catalogue.read_entry(last_proven).unread:
            yield _describe_unread(server, last_proven.backup_id, text)
    yield from check_interval(server, rules, restores)
    if rto and rules.store is not StoreName.LAKE:  # its test restore reads only what has changed
        yield from check_rto(server, restores, backup.size_bytes, rto)
    if rules.store is StoreName.POSTGRESQL:
        yield from check_snapshot(server, backup)
        for text in list_left_out(backup):
            yield DoctorRemark(server, "contents", DoctorVerdict.LIMIT, f"not in the backup: {text}", _LEFT_OUT_REMEDY)


def _describe_unread(server: str, backup_id: str, text: str) -> DoctorRemark:
    remark = partial(
        DoctorRemark, server, "test restore", text=f"{backup_id} is INCOMPLETE: its test restore skipped {text}"
    )
    if text.startswith(UNREFRESHED):
        return remark(DoctorVerdict.PROBLEM, remedy="Correct the view, and run `tiering backup postgresql`.")
    # A missing extension has a finding of its own, and an index's expression may simply depend on the session.
    remedy = f"Install what this machine lacks, and run `tiering backups verify {backup_id} --prove`."
    return remark(DoctorVerdict.LIMIT, remedy=remedy)


def _check_recoverable(catalogue: Catalogue, server: str, listing: list[ListedBackup]) -> Iterator[DoctorRemark]:
    """Report that the newest backup of a source does not count as recoverable."""
    if all(listed.is_recoverable for listed in listing):
        return
    entries = [
        entry for entry in catalogue.all_entries(listing[0].store, listing[0].source) if not entry.is_key_missing
    ]
    if not entries or entries[-1].is_recoverable:
        return
    newest = entries[-1]
    text = f"the newest backup, {newest.backup.backup_id}, does not count as recoverable"
    if recoverable_ids := [entry.backup.backup_id for entry in entries if entry.is_recoverable]:
        text += f" (the newest one that does is {recoverable_ids[-1]})"
    else:
        text += ", and no other backup does"
    remedy = (
        "If the temporary test server was at fault, correct it and run `tiering backups verify "
        f"{newest.backup.backup_id} --prove`. Otherwise remove the cause, and take a new backup with `tiering "
        f"backup {newest.backup.store}`."
    )
    yield DoctorRemark(server, "test restore", DoctorVerdict.PROBLEM, f"{text}: {newest.problem}", remedy)


def _read_timing(catalogue: Catalogue, listed: ListedBackup) -> TimedRestore:
    records = [record for record in listed.records if record.state is BackupState.PROVEN]
    details = cast(dict[str, float], catalogue.read_check(records[-1])["details"])
    seconds = details.get("seconds", 0)
    open_seconds = details.get("restore_seconds", seconds) + details.get("start_seconds", 0)
    backup = catalogue.read_entry(listed).backup
    return TimedRestore(backup, timedelta(seconds=seconds), timedelta(seconds=open_seconds))
