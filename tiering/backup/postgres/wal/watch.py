"""Watch over the stored log: is it whole, does it keep up, and is a new full backup the only help?

Looks at the bucket and at the server, not at the stream: an alarm must come also when the stream believes all is well.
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
from tiering.backup.plan.wal import LogReport, Stretch, merge_spans
from tiering.backup.postgres.wal import archive as wal_archive
from tiering.backup.stores.postgres.wal import WalServer, WalStream
from tiering.errors import TieringError
from tiering.model.backup import LogRange, lsn_text
from tiering.service import Tell

log = logging.getLogger(__name__)

EVERY_SECONDS = 20.0
PATIENCE_SECONDS = 15.0
_POLL_SECONDS = 0.5
_RECENT_BYTES = 2 << 30
"""Of log: twice the longest segment, whose begin a stream may go back to."""


@dataclass(frozen=True, slots=True)
class LogCheck:
    """The result of one check of a source.

    Attributes:
        report: on holes, from the bucket alone.
        behind_bytes: what the server had when it was checked, and the bucket lacked even after a while.
        problems: in sentences; empty if all is well.
    """

    report: LogReport
    system_id: str
    behind_bytes: int
    problems: tuple[str, ...]


def check_log(
    catalogue: Catalogue,
    url: SecretStr,
    source: str,
    patience_seconds: float = PATIENCE_SECONDS,
    stop: threading.Event | None = None,
) -> LogCheck:
    """Look for holes, and whether what the server has now reaches the bucket in time, or until told to stop.

    Raises:
        StoreUnavailable: server or bucket did not answer.
    """
    with closing(WalStream(url, "tiering check")) as stream:
        here = stream.identify()
    deadline, stop = time.monotonic() + patience_seconds, stop or threading.Event()
    while (behind := _behind(catalogue, source, here.system_id, here.timeline, here.flushed)) > 0:
        if time.monotonic() > deadline or stop.wait(_POLL_SECONDS):
            break
    report = wal_archive.judge(catalogue, source, here.system_id)
    problems = [_gap_text(gap) for gap in report.gaps]
    if behind > 0:
        problems.append(f"the log in the bucket is {behind} bytes behind: does `tiering stream postgresql` run?")
    if report.needs_full:
        problems.append(f"a new full backup is needed: {report.needs_full}")
    return LogCheck(report, here.system_id, max(0, behind), tuple(problems))


@dataclass
class Watch:
    """Check again and again; tell what is new, merge small objects, and ask for a full backup where only that helps.

    `tell` is told of each problem once, and when it is over. Without `take_full` somebody else takes full backups. The
    pause between two checks and the patience of one are less than the minute that an alarm may take.
    """

    catalogue: Catalogue
    url: SecretStr
    source: str
    tell: Tell = log.warning
    take_full: Callable[[], object] | None = None
    patience_seconds: float = PATIENCE_SECONDS
    _told: set[str] = field(default_factory=set, init=False)

    def run(self, stop: threading.Event) -> None:
        """Watch until told to stop. What goes wrong is told, and tried again."""
        while not stop.is_set():
            try:
                self.check(stop)
            except TieringError as exc:
                self.tell(f"{self.source}: the log could not be looked after: {exc}")
            stop.wait(EVERY_SECONDS)

    def check(self, stop: threading.Event | None = None) -> LogCheck:
        """Check once, and act, unless told to stop meanwhile."""
        checked = check_log(self.catalogue, self.url, self.source, self.patience_seconds, stop)
        if stop is not None and stop.is_set():
            return checked
        for problem in checked.problems:
            if problem not in self._told:
                self.tell(f"{self.source}: ALARM: {problem}")
        if self._told and not checked.problems:
            self.tell(f"{self.source}: the log is whole again")
        self._told = set(checked.problems)
        if checked.report.needs_full and self.take_full is not None:
            self.take_full()
        segment_bytes = WalServer(self.url).segment_bytes()
        wal_archive.merge(self.catalogue, self.source, checked.system_id, segment_bytes)
        return checked


def _behind(catalogue: Catalogue, source: str, system_id: str, timeline: int, flushed: int) -> int:
    """Count the bytes between the end of the newest stretch of log without a hole and a position."""
    where = (wal_archive.STORE, source, system_id)
    recent = catalogue.logs_from(*where, timeline, lsn_text(max(0, flushed - _RECENT_BYTES)))
    # All there is, up to a month of it, only where nothing is near.
    reached = _reached(recent, timeline, flushed) or _reached(catalogue.logs(*where), timeline, flushed)
    return flushed - reached


def _reached(ranges: Sequence[LogRange], timeline: int, flushed: int) -> int:
    """Return the end of the newest stretch that begins by a position: older holes are told apart, and are no lag."""
    return max((high for low, high in merge_spans(ranges).get(timeline, ()) if low <= flushed), default=0)


def _gap_text(gap: Stretch) -> str:
    where = f"from {lsn_text(gap.begins)} to {lsn_text(gap.ends)} on timeline {gap.timeline}"
    return f"the log has a hole {where}: no moment in it can be brought back"
