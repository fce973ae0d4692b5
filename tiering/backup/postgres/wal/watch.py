"""Monitor the WAL archive for gaps and lag, and detect when a new full backup is needed.

The checks query the bucket and the server instead of the receiver, so they also alert when the receiver is unaware of a
problem.
"""

from __future__ import annotations

import logging
import threading
import time
from collections.abc import Callable, Sequence
from contextlib import closing
from dataclasses import dataclass, field

from pydantic import SecretStr

from tiering.backup.catalogue import Catalogue
from tiering.backup.plan.wal import LogReport, WalRange, merge_spans, parse_history
from tiering.backup.postgres.wal import archive
from tiering.backup.recent_ranges import RecentRanges
from tiering.backup.stores.postgres.wal import WalServer, WalStream
from tiering.errors import TieringError
from tiering.model.backup import LogRange, lsn_text
from tiering.service import Reporter

log = logging.getLogger(__name__)

EVERY_SECONDS = 20.0
PATIENCE_SECONDS = 15.0
_POLL_SECONDS = 0.5
_RECENT_BYTES = 2 << 30
"""Twice the largest segment size: a receiver may resume at the start of a segment."""


@dataclass(frozen=True, slots=True)
class LogCheck:
    """The result of one check of a source.

    Attributes:
        report: the gaps in the archive.
        behind_bytes: WAL that the server had at the start of the check and that was not archived in time.
        problems: one message for each problem.
    """

    report: LogReport
    system_id: str
    behind_bytes: int
    problems: tuple[str, ...]


def check_wal_archive(
    catalogue: Catalogue,
    url: SecretStr,
    source: str,
    patience_seconds: float = PATIENCE_SECONDS,
    stop: threading.Event | None = None,
) -> LogCheck:
    """Check for gaps, and wait up to `patience_seconds`, or until `stop` is set, for current WAL to be archived.

    Raises:
        StoreUnavailable: the server or the bucket is unreachable.
    """
    with closing(WalStream(url, "tiering check")) as stream:
        position = stream.identify()
        path = parse_history(position.timeline, stream.history(position.timeline) if position.timeline > 1 else "")
    deadline, stop = time.monotonic() + patience_seconds, stop or threading.Event()
    while (lag_bytes := _bytes_behind(catalogue, source, position.system_id, position.timeline, position.flushed)) > 0:
        if time.monotonic() > deadline or stop.wait(_POLL_SECONDS):
            break
    report = archive.inspect_archive(catalogue, source, position.system_id, path)
    problems = [_gap_text(gap) for gap in report.gaps]
    if lag_bytes > 0:
        problems.append(
            f"the WAL archive is {lag_bytes} bytes behind; check that `tiering stream postgresql` is running"
        )
    if report.needs_full:
        problems.append(f"a new full backup is needed: {report.needs_full}")
    return LogCheck(report, position.system_id, max(0, lag_bytes), tuple(problems))


@dataclass
class ArchiveWatch:
    """Checks the archive periodically, merges small objects, and calls `take_full` when a full backup is needed.

    `report` receives each problem once, and when all have resolved. The interval and the timeout of a check add up
    to less than the minute within which an alert must fire.
    """

    catalogue: Catalogue
    url: SecretStr
    source: str
    report: Reporter = log.warning
    take_full: Callable[[], object] | None = None
    patience_seconds: float = PATIENCE_SECONDS
    recent: RecentRanges | None = None
    _reported: set[str] = field(default_factory=set, init=False)

    def run(self, stop: threading.Event) -> None:
        """Check until `stop` is set. A failed check is reported and retried."""
        while not stop.is_set():
            try:
                self.check(stop)
            except TieringError as exc:
                self.report(f"{self.source}: the WAL archive could not be checked: {exc}")
            stop.wait(EVERY_SECONDS)

    def check(self, stop: threading.Event | None = None) -> LogCheck:
        """Check once, and act on the result unless `stop` was set in the meantime."""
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
        segment_bytes = WalServer(self.url).segment_bytes()
        archive.merge_small_ranges(self.catalogue, self.source, result.system_id, segment_bytes, self.recent)
        return result


def _bytes_behind(catalogue: Catalogue, source: str, system_id: str, timeline: int, flushed: int) -> int:
    """Return how many bytes the newest contiguous range of the archive ends before `flushed`."""
    archive_key = (archive.STORE, source, system_id)
    recent_ranges = catalogue.logs_from(*archive_key, timeline, lsn_text(max(0, flushed - _RECENT_BYTES)))
    # List the whole archive, which may span a month, only if there is no recent WAL.
    end_lsn = _archived_end(recent_ranges, timeline, flushed) or _archived_end(
        catalogue.logs(*archive_key), timeline, flushed
    )
    return flushed - end_lsn


def _archived_end(ranges: Sequence[LogRange], timeline: int, flushed: int) -> int:
    """Return the end of the newest range that starts by `flushed`. Older gaps are not lag, and are reported apart."""
    return max((high for low, high in merge_spans(ranges).get(timeline, ()) if low <= flushed), default=0)


def _gap_text(gap: WalRange) -> str:
    archive_key = f"from {lsn_text(gap.begins)} to {lsn_text(gap.ends)} on timeline {gap.timeline}"
    return f"the WAL archive has a gap {archive_key}: no target in it is recoverable"
