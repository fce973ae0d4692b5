"""Implement the `tiering adopt` commands, which migrate the data of TradingAgents-CN into Tiering.

The commands copy the data, keep copying new changes, verify the copy, restore the source, switch over to Tiering, and
switch back. Only a restore writes to the TradingAgents-CN database. Every command can be killed and run again.
"""

from __future__ import annotations

import logging
from collections.abc import Collection, Mapping
from dataclasses import dataclass, field, replace
from datetime import datetime, timedelta
from pathlib import Path

from tiering.context import backup_retention_days
from tiering.context.schemas import require_trading_datasets
from tiering.errors import LeaseHeld, PermanentError, TieringError, VerificationError
from tiering.ingest import NOT_SAME
from tiering.lifecycle import install_dataset, install_tables
from tiering.lifecycle.planning import read_grid, require_dataset
from tiering.model.text import plural
from tiering.policy.trading_names import ORIGINALS
from tiering.query import quote_identifier
from tiering.query.api import query
from tiering.stores.ledger.compliance import server_time
from tiering.stores.mongo.server.connection import split_namespace
from tiering.stores.opening import Stores
from tiering.tradingagents.adoption import state
from tiering.tradingagents.adoption.databases import discover_databases
from tiering.tradingagents.adoption.kept_originals import PassScope, open_mirror_pass
from tiering.tradingagents.adoption.layouts import read_layout_lookup
from tiering.tradingagents.adoption.plan.databases import CHOICE_HINT, DatabaseRole, DatabaseRoles, base_name
from tiering.tradingagents.adoption.plan.layouts import is_known
from tiering.tradingagents.adoption.plan.routes import DATASET_OF, DATASETS, is_watched
from tiering.tradingagents.adoption.polling import ROUNDS_PER_COMPARISON, count_behind, poll_platform
from tiering.tradingagents.adoption.reading import ConversionCounts, Progress
from tiering.tradingagents.adoption.stores import ledger
from tiering.tradingagents.adoption.stores.ledger import SUBJECT, CutoverRecord
from tiering.tradingagents.adoption.stores.mongo import MAIN_DATABASE, PlatformServer
from tiering.tradingagents.adoption.sync import READ_ONLY, ComparisonResult, Result, sync
from tiering.tradingagents.originals import restore as originals_restore
from tiering.tradingagents.originals.mirror import MirrorCounts
from tiering.tradingagents.originals.retention import discard_unused, expire_superseded
from tiering.tradingagents.originals.slices import SliceLimits
from tiering.tradingagents.originals.store import Originals, has_originals
from tiering.tradingagents.originals.stores.ledger import followed_until, put_followed_until

log = logging.getLogger(__name__)

SLICE_LIMITS = SliceLimits()
UNUSED_DAYS = 30
"""The number of days for which outdated encrypted documents are kept, if the policy defines no backups."""


@dataclass(frozen=True, slots=True)
class FollowRound:
    """The result of one incremental copy (a round) of the changes in the TradingAgents-CN database.

    Attributes:
        deleted: The number of documents deleted in the source, by collection. Tiering keeps their rows.
        behind: The number of documents that TradingAgents-CN has written since this copy started.
        originals: The counts of documents that were saved unchanged, or None if the policy does not save them.
        question: A message if the operator must decide which database TradingAgents-CN uses.
        unexamined: The collections that were skipped or only partly compared, and that `behind` does not cover.
    """

    number: int
    datasets: list[ComparisonResult]
    collections: list[ConversionCounts]
    deleted: dict[str, int]
    behind: int
    originals: MirrorCounts | None = None
    question: str = ""
    unexamined: list[str] = field(default_factory=list)

    @property
    def written(self) -> int:
        """The total number of rows and documents that this incremental copy wrote."""
        return sum(result.written for result in self.datasets)

    def __str__(self) -> str:
        """Summarise in one line what was copied, and how far the copy lags behind the source."""
        saved = self.originals.new + self.originals.changed if self.originals else 0
        written = ", ".join(f"{result.dataset} {result.written:,}" for result in self.datasets if result.written)
        written = written or ("no converted rows" if saved else "nothing new")
        text = f"round {self.number}: {written}"
        if not (self.unexamined or self.question):
            text += f"; {plural(self.behind, 'document')} behind"
        elif self.behind:
            text += f"; at least {plural(self.behind, 'document')} behind"
        if self.unexamined:
            text += f"; not fully examined: {', '.join(self.unexamined)}"
        if saved:
            text += f"; {plural(saved, 'original')} saved"
        if self.deleted:
            counts = ", ".join(f"{name} {count:,}" for name, count in self.deleted.items())
            text += f"; deleted in the source but kept here: {counts}"
        if self.question:
            text += f"; {self.question}. {CHOICE_HINT}"
        return text


def install_targets(stores: Stores, datasets: Collection[str] = DATASET_OF.values()) -> None:
    """Create the schemas and tables that a migration from TradingAgents-CN needs, unless they exist.

    Raises:
        BadArgument: the policy lacks one of the datasets.
    """
    require_trading_datasets(stores.policies, datasets, "migrate TradingAgents-CN")
    install_tables(stores)
    for name in (name for name in DATASETS if name in datasets):
        install_dataset(stores, require_dataset(stores, name))
    if has_originals(stores.policies):
        install_dataset(stores, require_dataset(stores, ORIGINALS))


def copy(
    stores: Stores, platform: PlatformServer, progress: Progress, *, is_replaced: bool = False, live: str = ""
) -> Result:
    """Copy all new and changed documents from TradingAgents-CN into Tiering. Running it again resumes a killed copy.

    `live` names the database that has the application's current users. That choice is remembered for later copies.

    Raises:
        BadArgument: The database `live` has no users.
        PermanentError: The switchover to Tiering is already done, or the source is not the database that was copied
            before and `is_replaced` is false.
    """
    with ledger.lock_for_writing(stores):
        previous_roles = discover_databases(stores, platform, live, is_replaced=is_replaced)
        polled = poll_platform(platform, ledger.FollowProgress(), previous_roles, SLICE_LIMITS)
        scope = PassScope(is_replaced=is_replaced, has_all_deleted=platform.roles.has_promotion(previous_roles))
        result = _run_full_pass(stores, platform, progress, scope)
        ledger.put_roles(stores, platform.roles)
        rounds = ledger.read_progress(stores, platform.address).rounds
        ledger.put_progress(stores, platform.address, ledger.FollowProgress(rounds, polled.marks, polled.insertions))
        return result


def verify(stores: Stores, platform: PlatformServer, progress: Progress) -> Result:
    """Compare the TradingAgents-CN database with Tiering's copy in all tiers, without writing anything."""
    require_trading_datasets(stores.policies, DATASET_OF.values(), "compare TradingAgents-CN")
    discover_databases(stores, platform)
    return _run_full_pass(stores, platform, progress, PassScope(is_dry=True))


def _run_full_pass(stores: Stores, platform: PlatformServer, progress: Progress, scope: PassScope) -> Result:
    with open_mirror_pass(stores, platform, progress, scope) as (reader, mirror):
        results, counts = sync(stores, reader, progress, READ_ONLY if scope.is_dry else NOT_SAME)
    if mirror and scope.is_dry:
        results.append(
            ComparisonResult(ORIGINALS, mirror.documents + mirror.lost, mirror.new + mirror.lost, mirror.changed)
        )
    elif mirror:
        results.append(
            ComparisonResult(
                ORIGINALS, mirror.documents + mirror.lost, mirror.lost, written=mirror.new + mirror.changed
            )
        )
    return results, counts


def restore(
    stores: Stores, target: PlatformServer, now: datetime, progress: Progress, at: datetime | None = None
) -> list[originals_restore.RestoredCollection]:
    """Rebuild the TradingAgents-CN databases on an empty MongoDB server from Tiering's saved documents.

    The errors are the same as for `originals.restore`.
    """
    store = Originals(stores)
    roles = ledger.read_roles(stores) or DatabaseRoles()
    # MONGODB_DATABASE may be only the base of the name that the platform uses.
    expected = set(target.named) - {MAIN_DATABASE, *roles.kept, *map(base_name, roles.kept)}
    results = originals_restore.restore(store, target.server, expected, now, progress, at, read_layout_lookup(stores))
    for name in sorted(set(roles.having(DatabaseRole.UNDECIDED)) - set(roles.kept)):
        problem = (
            "this database may belong to TradingAgents-CN, but was never copied. Restore it from a backup of the server"
        )
        results.append(originals_restore.RestoredCollection(name, "database", problems=[problem]))
    return results


def follow_if_possible(stores: Stores, platform: PlatformServer, progress: Progress) -> FollowRound | str:
    """Copy the latest changes from TradingAgents-CN for a scheduled run, or return why the run is skipped."""
    install_targets(stores)
    if ledger.read_cutover(stores):
        return "the cutover is done, so the platform is no longer followed"
    try:
        return follow_once(stores, platform, progress)
    except LeaseHeld:
        return "another copy, a trim or a restore is running"


def follow_once(
    stores: Stores, platform: PlatformServer, progress: Progress, limits: SliceLimits = SLICE_LIMITS
) -> FollowRound:
    """Copy what TradingAgents-CN has written since the previous call. The first call copies everything missing.

    The source has no change streams, so inserts are found by `_id` and updates by timestamp fields. Both scans overlap
    the previous call, because writes arrive out of order and clocks differ. stores/newest.py handles collections
    without reliable timestamps. Deleted documents are marked, but Tiering keeps their rows.

    A collection is compared in full if it has lost documents or gained old ones. Every `ROUNDS_PER_COMPARISON` calls,
    one dataset is also compared in full, to find updates that left no timestamp. Such a comparison is split into parts,
    over several calls if necessary, if the collection is large or the gateway has removed documents from it.

    Progress is saved after the last write, and writes are idempotent, so a killed call is simply repeated.

    Raises:
        PermanentError: The switchover to Tiering is already done.
    """
    with ledger.lock_for_writing(stores):
        began = server_time(stores.warm)
        previous = ledger.read_progress(stores, platform.address)
        if followed_until(stores) is None:
            put_followed_until(stores, began)  # so that the lag also grows if no round ever succeeds
        previous_roles = discover_databases(stores, platform)
        polled = poll_platform(platform, previous, previous_roles, limits)
        cycle, phase = divmod(previous.rounds, ROUNDS_PER_COMPARISON)
        sliced = polled.large if has_originals(stores.policies) else set()
        filters = {name: polled.changes[name] for name in polled.followed - (polled.due - sliced)}
        has_promotion = platform.roles.has_promotion(previous_roles)
        scope = PassScope(filters, is_quick=bool(phase), has_all_deleted=has_promotion, sliced=sliced, limits=limits)
        with open_mirror_pass(stores, platform, progress, scope) as (reader, mirror):
            datasets, counts = sync(stores, reader, progress)
        number = previous.rounds + 1
        ledger.put_roles(stores, platform.roles)
        ledger.put_progress(stores, platform.address, ledger.FollowProgress(number, polled.marks, polled.insertions))
        put_followed_until(stores, began)
        if mirror and not phase:
            _expire_originals(stores, platform, cycle, began)

    if mirror:
        layouts = ledger.read_layouts(stores)
        history = {split_namespace(name)[1] for name, record in layouts.items() if record.layout.time}
        deleted = {name: count for name, count in mirror.deleted.items() if name in history}
        unexamined = mirror.unexamined
    else:
        deleted = {name: -count for name, count in sorted(polled.growth.items()) if count < 0}
        unexamined = [f"{s.database}.{s.name}" for s in platform.collections() if not is_known(s.name)]
    unexamined = [*unexamined, *platform.list_time_series()]
    behind = count_behind(platform, polled)
    return FollowRound(number, datasets, counts, deleted, behind, mirror, platform.roles.question(), unexamined)


def _expire_originals(stores: Stores, platform: PlatformServer, cycle: int, now: datetime) -> None:
    """Delete unused files of encrypted documents, and outdated versions of the saved documents.

    Each call deletes outdated versions in only one time range. `cycle` selects that range, so that successive calls
    visit every range.
    """
    store = Originals(stores)
    discard_unused(store, timedelta(days=backup_retention_days(Path(stores.policies.file)) or UNUSED_DAYS), now)
    units = sorted({*stores.ledger.unit_bounds(ORIGINALS), read_grid(stores, store.dataset).unit_at(now)})
    try:
        expire_superseded(store, platform.server, units[cycle % len(units)], now)
    except TieringError as exc:  # such as a legal hold; the round itself is complete
        log.warning("Old versions of the copied documents cannot be deleted for now: %s", exc)


def switch(
    stores: Stores, platform: PlatformServer, now: datetime, progress: Progress
) -> tuple[CutoverRecord, list[ComparisonResult]]:
    """Switch over from TradingAgents-CN to Tiering: run a final copy, verify everything, and record the time.

    The operator must stop TradingAgents-CN first, and redirect the applications afterwards. A second call returns the
    recorded switchover.

    Raises:
        PermanentError: TradingAgents-CN is still writing or has written since the switchover, or it is unclear which
            database it uses.
        VerificationError: Rows are missing or different.
    """
    cutover = ledger.read_cutover(stores)
    discover_databases(stores, platform)
    if cutover:
        hint = (
            "If TradingAgents-CN was restarted, stop it, run `tiering adopt back PLATFORM`, and then `tiering "
            "adopt switch PLATFORM`. That overwrites the rows that were changed in Tiering with the values from "
            "TradingAgents-CN."
        )
        _require_unchanged(cutover.digests, _collection_digests(platform, progress), "after the switchover", hint)
        return cutover, []
    if question := platform.roles.question():
        raise PermanentError("switch", SUBJECT, question, CHOICE_HINT)
    with ledger.lock_for_writing(stores):
        before = _collection_digests(platform, progress)
        copied, _ = _run_full_pass(stores, platform, progress, PassScope())
        compared, _ = _run_full_pass(stores, platform, progress, PassScope(is_dry=True))
        hint = "Stop TradingAgents-CN, including its workers and schedules, and try again; nothing was switched."
        _require_unchanged(before, _collection_digests(platform, progress), "while being read", hint)
        if bad_datasets := [result.dataset for result in compared if result.missing or result.different]:
            hint = "To see how many rows differ, run `tiering adopt verify`. Then try again; nothing was switched."
            raise VerificationError(
                "switch", SUBJECT, f"rows are missing or different in {', '.join(bad_datasets)}", hint
            )
        cutover = CutoverRecord(now, before, _row_counts_since(stores, now))
        put_followed_until(stores, None)
        ledger.put_cutover(stores, cutover)
    written = {result.dataset: result.written for result in copied}
    return cutover, [replace(result, written=written.get(result.dataset, 0)) for result in compared]


def undo_switchover(stores: Stores, platform: PlatformServer) -> tuple[CutoverRecord, dict[str, int]]:
    """Undo the switchover to Tiering, so that TradingAgents-CN can be restarted on its unchanged database.

    Returns:
        The record of the switchover, and each dataset's number of new rows dated after it. Tiering keeps those rows,
        but TradingAgents-CN does not have them.

    Raises:
        PermanentError: There has been no switchover.
    """
    cutover = ledger.read_cutover(stores)
    if cutover is None:
        raise PermanentError(
            "switch back to",
            SUBJECT,
            "there has been no switchover from TradingAgents-CN to Tiering",
            "There is nothing to undo.",
        )
    platform.collections()  # fail if the platform's database is unreachable
    new_rows = {
        name: count - cutover.ahead.get(name, 0) for name, count in _row_counts_since(stores, cutover.at).items()
    }
    ledger.delete_cutover(stores)
    return cutover, {name: count for name, count in new_rows.items() if count > 0}


def _row_counts_since(stores: Stores, at: datetime) -> dict[str, int]:
    return {name: _rows_since(stores, name, at) for name in DATASETS} | dict(state.rows_since(stores, at))


def _rows_since(stores: Stores, name: str, at: datetime) -> int:
    time = quote_identifier(require_dataset(stores, name).time_column)
    result = query(stores, f"SELECT count(*) FROM {name} WHERE {time} >= '{at.isoformat()}'")
    return int(result.column(0)[0].as_py())


def _collection_digests(platform: PlatformServer, progress: Progress) -> dict[str, str]:
    """Hash each collection that TradingAgents-CN writes to, so that later writes can be detected."""
    names = sorted({stats.name for stats in platform.collections() if is_watched(stats.name)})
    digests = {}
    for name in names:
        progress(0, f"checking {name} for changes")
        digests[name] = platform.digest(name)
    return digests


def _require_unchanged(before: Mapping[str, str], after: Mapping[str, str], when: str, hint: str) -> None:
    changed = sorted(name for name in {*before, *after} if before.get(name) != after.get(name))
    if changed:
        raise PermanentError("switch", SUBJECT, f"the documents in {', '.join(changed)} changed {when}", hint)
