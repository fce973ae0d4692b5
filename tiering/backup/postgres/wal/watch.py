"""Monitor the WAL archive for gaps and lag, and detect when a new full backup is needed.

The checks query the bucket and the server instead of the receiver, so they also alert when the receiver is unaware of a
problem.
"""

from __future__ import annotations

import logging
import math
import threading
import time
from collections.abc import Callable, Sequence
from contextlib import closing
from dataclasses import dataclass, field
from functools import partial

from pydantic import SecretStr

from tiering.backup.catalogue import Catalogue
from tiering.backup.clock import ClockRecords
from tiering.backup.plan.wal import (
    LogReport,
    WalRange,
    bases_of_window,
    evaluate_archive,
    merge_spans,
    parse_history,
    usable_bases,
)
from tiering.backup.postgres.wal.archive import STORE
from tiering.backup.postgres.wal.idle import IdleCheckFilter, is_upload_deferred
from tiering.backup.postgres.wal.merge import merge_small_ranges
from tiering.backup.recent_ranges import RecentRanges
from tiering.backup.stores.postgres.wal import WalServer
from tiering.backup.stores.postgres.wal_stream import ServerPosition, WalStream
from tiering.errors import TieringError
from tiering.model.backup import Backup, LogRange, lsn_number, lsn_text
from tiering.process.service import Reporter

log = logging.getLogger(__name__)

EVERY_SECONDS = 20.0
PATIENCE_SECONDS = 15.0
_POLL_SECONDS = 0.5
_POLL_SECONDS_MAX = 2.0


@dataclass(frozen=True, slots=True)
class LogCheck:
    """The result of checking one PostgreSQL server's WAL archive for gaps and lag.

    Attributes:
        report: The gaps in the archive.
        behind_bytes: How much of the WAL that the server had at the start of the check was not archived in time.
        archived_end: The LSN that the archive has reached on the server's timeline.
        problems: One message for each problem.
    """

    report: LogReport
    system_id: str
    segment_bytes: int
    behind_bytes: int
    archived_end: int
    problems: tuple[str, ...]


def check_wal_archive(
    catalogue: Catalogue,
    url: SecretStr,
    source: str,
    patience_seconds: float = PATIENCE_SECONDS,
    stop: threading.Event | None = None,
) -> LogCheck:
    """Check a PostgreSQL server's WAL archive for gaps, and check that it keeps up with the server.

    The check waits for the server's current WAL to be archived, for up to `patience_seconds` or until `stop` is set. If
    the same `catalogue` is passed again, the next check lists only the end of the archive and its gaps.

    Raises:
        StoreUnavailable: The server or the backup bucket is unreachable.
    """
    with closing(WalStream(url, "tiering check")) as stream:
        position = stream.identify()
        path = parse_history(position.timeline, stream.history(position.timeline) if position.timeline > 1 else "")
    segment_bytes = WalServer(url).segment_bytes()
    rewind = partial(_segment_start, segment_bytes)
    checked_until = (position.timeline, position.flushed)
    deadline = time.monotonic() + patience_seconds
    stop = stop or threading.Event()
    pause_seconds = _POLL_SECONDS
    while True:
        # Backups are listed first: one that is published after the archive's listing would seem to lack its WAL.
        entries = catalogue.readable_entries(STORE, source)
        window_start = ClockRecords(catalogue.vault, STORE, source).window_start()
        bases = bases_of_window(usable_bases(entries, path, position.system_id), window_start)
        since = _first_needed(bases, position)
        ranges = catalogue.poll_covered_ranges(STORE, source, position.system_id, since, rewind)
        # Parallel uploads end in any order. So newer WAL is left to the next check, and a gap gets time to close.
        ranges = [span for span in ranges if (span.timeline, lsn_number(span.begins)) <= checked_until]
        report = evaluate_archive(entries, ranges, path, position.system_id, window_start)
        archived_end = _archived_end(ranges, position.timeline)
        lag_bytes = max(0, position.flushed - archived_end)
        if lag_bytes and is_upload_deferred(url, archived_end):
            lag_bytes = 0
        is_incomplete = lag_bytes or (report.gaps and report.needs_full)
        if not is_incomplete or time.monotonic() > deadline or stop.wait(pause_seconds):
            break
        pause_seconds = min(2 * pause_seconds, _POLL_SECONDS_MAX)

    problems = [_gap_text(gap) for gap in report.gaps]
    if lag_bytes > 0:
        problems.append(
            f"the WAL archive is {lag_bytes} bytes behind; check that `tiering stream postgresql` is running"
        )
    if report.needs_full:
        problems.append(f"a new full backup is needed: {report.needs_full}")
    return LogCheck(report, position.system_id, segment_bytes, lag_bytes, archived_end, tuple(problems))


@dataclass
class ArchiveWatch:
    """Periodically checks the WAL archive, merges its small objects, and calls `take_full` if a backup is needed.

    `report` is called once for each new problem, and once when all problems are resolved. Checks are frequent enough to
    raise an alert within a minute.
    """

    catalogue: Catalogue
    url: SecretStr
    source: str
    report: Reporter = log.warning
    take_full: Callable[[], object] | None = None
    patience_seconds: float = PATIENCE_SECONDS
    recent: RecentRanges | None = None
    idle_filter: IdleCheckFilter = field(default_factory=IdleCheckFilter)
    _reported: set[str] = field(default_factory=set, init=False)
    _merged_until: tuple[int, str] | None = field(default=None, init=False)
    _relist_at: float = field(default=-math.inf, init=False)

    def run(self, stop: threading.Event) -> None:
        """Check the WAL archive repeatedly until `stop` is set. A check that fails is reported and retried."""
        while not stop.is_set():
            try:
                self.idle_filter.run(self.url, lambda: self.check(stop).problems)
            except TieringError as exc:
                self.report(f"{self.source}: the WAL archive could not be checked: {exc}")
            stop.wait(EVERY_SECONDS)

    def check(self, stop: threading.Event | None = None) -> LogCheck:
        """Check the WAL archive once, report new problems, take a full backup if needed, and merge small objects.

        If `stop` is set during the check, the result is returned without any of these actions.
        """
        result = check_wal_archive(self.catalogue, self.url, self.source, self.patience_seconds, stop)
        if stop is not None and stop.is_set():
            return result
        for problem in result.problems:
            if problem not in self._reported:
                self.report(f"{self.source}: ALARM: {problem}")
        if self._reported and not result.problems:
            self.report(f"{self.source}: the WAL archive is healthy again")
        self._reported = set(result.problems)
        if result.report.needs_full and self.take_full is not None:
            self.take_full()
        self._merge_new_ranges(result)
        return result

    def _merge_new_ranges(self, result: LogCheck) -> None:
        since = self._merged_until
        # The position advances first, so that a damaged segment does not keep the later ones from being merged.
        self._merged_until = (
            result.report.timeline,
            _segment_start(result.segment_bytes, lsn_text(result.archived_end)),
        )
        if time.monotonic() >= self._relist_at:
            self._relist_at = time.monotonic() + self.catalogue.relist_seconds
            since = None
        merge_small_ranges(self.catalogue, self.source, result.system_id, result.segment_bytes, self.recent, since)


def _first_needed(bases: Sequence[Backup], position: ServerPosition) -> tuple[int, str]:
    """Return the earliest (timeline, LSN) from which these base backups need the WAL archive to be complete."""
    starts = [(int(str(base.facts.get("timeline", 1))), lsn_number(base.begins)) for base in bases]
    timeline, lsn = min([*starts, (position.timeline, position.flushed)])
    return timeline, lsn_text(lsn)


def _segment_start(segment_bytes: int, lsn: str) -> str:
    return lsn_text(lsn_number(lsn) // segment_bytes * segment_bytes)


def _archived_end(ranges: Sequence[LogRange], timeline: int) -> int:
    """Return the highest archived LSN of a timeline. Earlier gaps are reported separately, and not as lag."""
    return max((high for _, high in merge_spans(ranges).get(timeline, ())), default=0)


def _gap_text(gap: WalRange) -> str:
    extent = f"from {lsn_text(gap.begins)} to {lsn_text(gap.ends)} on timeline {gap.timeline}"
    return f"the WAL archive has a gap {extent}: no target in it is recoverable"
