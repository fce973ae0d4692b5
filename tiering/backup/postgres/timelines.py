"""Describe a PostgreSQL cluster's archived timelines, and reserve a new timeline number for a restore."""

from __future__ import annotations

import logging
from collections.abc import Sequence
from contextlib import suppress
from datetime import datetime
from itertools import count

from tiering.backup.plan import wal
from tiering.backup.plan.timelines import Timeline, Timelines
from tiering.backup.postgres.wal.archive import STORE, LogArchive
from tiering.backup.postgres.wal.scan import WalScan
from tiering.errors import AccessDenied, AlreadyExists, CorruptCopy, KeyMissing, NotFound, StoreFull
from tiering.model.backup import Backup, lsn_number, lsn_text

log = logging.getLogger(__name__)

_UNREADABLE = (KeyMissing, CorruptCopy, NotFound)
_PROMOTION = "no recovery target specified"
"""The reason that PostgreSQL writes into the history file when a standby is promoted."""


def read_timelines(scan: WalScan) -> Timelines:
    """Find the times that each timeline covers, from its backups and its first and last archived commit."""
    archive = scan.archive
    entries = archive.catalogue.readable_entries(STORE, archive.source)
    backups = [entry.backup for entry in entries if entry.backup.incarnation == archive.incarnation]
    paths = {number: wal.parse_history(number, archive.histories.get(number, "")) for number in archive.spans}
    times: dict[int, tuple[list[datetime], datetime | None]] = {}
    reach: dict[int, int] = {}

    # The highest timeline comes first, so `times` is empty until the newest one with a known time has been read.
    for number in sorted(paths, reverse=True):
        own_backups = [backup for backup in backups if backup.facts.get("timeline", 1) == number]
        try:
            with scan.open_timeline(number) as branch:
                commits, reach[number], forked_at = _read_commits(branch, own_backups)
        except _UNREADABLE:
            # Unreadable WAL must neither block other timelines, nor let an older one pass for the newest.
            stored_times = [span.stored_at for span in archive.ranges if span.timeline == number]
            commits = [] if times or own_backups else [min(stored_times), max(stored_times)]
            forked_at = None
            reach[number] = archive.spans[number][-1][1]
        if moments := commits + [wal.consistent_at(backup) for backup in own_backups]:
            times[number] = moments, forked_at

    timelines = []
    for number, (moments, forked_at) in times.items():
        *ancestors, last = paths[number]
        end_times = [wal.consistent_at(backup) for backup in backups if backup.facts.get("timeline", 1) == number]
        timelines.append(
            Timeline(
                str(number), min(moments), max(moments), tuple(str(part.timeline) for part in ancestors),
                lsn_text(last.begins) if ancestors else "", forked_at,
                continues=bool(ancestors) and reach.get(ancestors[-1].timeline, 0) <= last.begins,
                is_promotion=archive.histories.get(number, "").rstrip().endswith(_PROMOTION),
                is_one_backup=end_times == [max(moments)],
            )
        )  # fmt: skip
    return Timelines(f"{STORE}/{archive.source}", timelines)


def _read_commits(scan: WalScan, backups: Sequence[Backup]) -> tuple[list[datetime], int, datetime | None]:
    """Find the first and the last archived commit of a PostgreSQL timeline, and the commit before its fork.

    Returns:
        The times of its first and last commit, the LSN that its commits and backups reach, and the time of its fork.

    Raises:
        KeyMissing, CorruptCopy, NotFound: its newest WAL or its history file cannot be read.
    """
    wal_range = scan.archive.path[-1]
    size = scan.archive.segment_bytes
    # pg_waldump reads a segment from its first page, which retention may have deleted.
    spans = [(max(wal_range.begins, low + -low % size), high) for low, high in scan.archive.spans[wal_range.timeline]]
    spans = [(low, high) for low, high in spans if low < high]
    reach = max((lsn_number(backup.ends) for backup in backups), default=0)
    last = next(filter(None, (scan.last_commit_before(low, high) for low, high in reversed(spans))), None)
    first = None
    fork_commit = None
    with suppress(*_UNREADABLE):
        if wal_range.begins or not backups:
            first = next(filter(None, (scan.first_commit(low, high) for low, high in spans)), None)
        if wal_range.begins:
            fork_commit = scan.last_commit_before(0, wal_range.begins)
    commits = [commit.ended_at for commit in (first, last) if commit]
    if last:
        reach = max(reach, last.lsn + 1)
    forked_at = fork_commit.ended_at if fork_commit else None
    return commits, reach, forked_at


def reserve_timeline(archive: LogArchive) -> int:
    """Reserve a timeline number that no archived timeline and no other restore has.

    The reservation is an empty object, `timeline/postgresql/<source>/<system id>/<number>`. A restore also works from a
    bucket that it cannot write to, but another restore may then get the same number.
    """
    vault = archive.catalogue.vault
    prefix = f"timeline/{STORE}/{archive.source}/{archive.incarnation}/"
    reserved = [int(stat.key.removeprefix(prefix), 16) for stat in vault.list_objects(prefix)]
    for number in count(max(1, *reserved, *archive.spans, *archive.histories) + 1):
        try:
            vault.put(f"{prefix}{number:08x}", b"")
        except AlreadyExists:
            # A concurrent restore has reserved this number since the listing.
            continue
        except (AccessDenied, StoreFull) as exc:
            log.warning("timeline %d could not be reserved, so another restore may get it too: %s", number, exc)
        break
    return number
