"""Search the archived WAL for a recovery target: the last record to replay, and the commits on either side of it.

Segments are fetched on demand into a private directory. In that directory, all segments get file names with the same
timeline number, so that pg_waldump can read across timeline switches.
"""

from __future__ import annotations

import shutil
import tempfile
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from dataclasses import dataclass, field
from datetime import datetime
from pathlib import Path

from tiering.backup.plan.wal import (
    LSN_MAX,
    RecoveryTarget,
    TargetKind,
    find_gaps,
    require_no_gaps,
    target_too_late_error,
)
from tiering.backup.postgres.wal.archive import LogArchive, write_private_file
from tiering.backup.stores.postgres.programs import PgTools, WalRecord
from tiering.backup.stores.postgres.wal import segment_name
from tiering.model.backup import lsn_number, lsn_text
from tiering.model.text import TimeStyle, format_time

_CHUNK_SEGMENTS = 16
_READERS = 4
_FILE_TIMELINE = 1


@dataclass(frozen=True, slots=True)
class CommitRecord:
    """A transaction's commit record in the WAL, used to show the operator where a recovery stops."""

    lsn: int
    xid: int
    ended_at: datetime

    def __str__(self) -> str:
        return f"xid {self.xid} of {format_time(self.ended_at, TimeStyle.MICROSECOND)} at {lsn_text(self.lsn)}"


@dataclass(frozen=True, slots=True)
class RecoveryBoundary:
    """The point at which a recovery stops.

    Attributes:
        stop: the LSN of the last record to replay.
        beyond: the LSN of the next record, or 0 if none is known.
        included: the last commit replayed, within the range that was searched.
        excluded: the first commit that is not replayed.
    """

    stop: int
    beyond: int
    included: CommitRecord | None
    excluded: CommitRecord | None


@dataclass
class WalScan:
    """Searches the archived WAL of a timeline and its ancestors, downloading segments to a private directory."""

    archive: LogArchive
    tools: PgTools
    directory: Path
    incarnation: str
    # Maps the start LSN of each fetched segment to the timeline in the segment's real file name.
    _here: dict[int, int] = field(default_factory=dict, init=False)
    _searched: int = field(default=LSN_MAX, init=False)

    @contextmanager
    def open_timeline(self, timeline: int) -> Iterator[WalScan]:
        """Yield a `WalScan` of the same archive that follows another timeline. Its downloads are deleted on exit."""
        with tempfile.TemporaryDirectory(dir=self.directory) as temp_dir:
            yield WalScan(self.archive.along_timeline(timeline), self.tools, Path(temp_dir), self.incarnation)

    def find_boundary(
        self, target: RecoveryTarget, begins: int, consistent: int, complete_at: datetime
    ) -> RecoveryBoundary | None:
        """Find the WAL record at which replay must stop to reach `target`, starting from one base backup.

        Return None if the target lies before the end of that backup. `begins` and `consistent` are the backup's start
        and end LSNs. `complete_at` is a time up to which the archive is known to contain every commit.

        Raises:
            NotFound: The target is after the end of the archived WAL.
        """
        ends = self.archive.covered_until(begins)
        if target.kind is TargetKind.LATEST:
            require_no_gaps(find_gaps(self.archive.spans, self.archive.path, begins), target)
            boundary = self._latest_boundary(begins, ends)
        elif target.kind is TargetKind.LSN:
            boundary = self._boundary_at_lsn(target, begins, ends, consistent)
        elif target.kind is TargetKind.TIME:
            boundary = self._boundary_at_time(target, begins, ends, complete_at)
        else:
            # The caller tries ever older backups, and each search skips the WAL that the previous one covered. They
            # overlap by one segment, for a record that crosses the boundary.
            boundary = self._boundary_at_record(target, begins, min(ends, self._searched))
            self._searched = begins + self.archive.segment_bytes
        if boundary is None or (boundary.beyond and max(boundary.stop, boundary.beyond) < consistent):
            return None
        return boundary

    def last_commit(self, begins: int) -> CommitRecord | None:
        """Return the last commit that is recoverable from a base backup that starts at `begins`."""
        return self.last_commit_before(begins, self.archive.covered_until(begins))

    def first_commit(self, begins: int, ends: int) -> CommitRecord | None:
        """Return the first commit in an LSN range."""
        return next((_commit_of(record) for record in self._transactions(begins, ends) if record.is_commit), None)

    def measure_segments(self, begins: int, ends: int) -> int:
        """Download the WAL segments for the LSN range `[begins, ends)`, and return the disk space that they take.

        The disk may be shared, so fetching stops well before it is full. The remaining segments then count in full.
        """
        segment_bytes = self.archive.segment_bytes
        starts = range(begins - begins % segment_bytes, ends, segment_bytes)
        used_bytes = 0
        while starts and 2 * used_bytes + _READERS * segment_bytes < shutil.disk_usage(self.directory).free:
            batch = starts[:_READERS]
            self._fetch_segments(batch)
            used_bytes += sum(self._segment_path(start).stat().st_blocks * 512 for start in batch)
            starts = starts[_READERS:]
        return used_bytes + len(starts) * segment_bytes

    def write_segments(self, directory: Path, begins: int, ends: int, timeline: int) -> None:
        """Write the WAL segment files for the LSN range `[begins, ends)` to `directory`, for a recovery to `timeline`.

        Raises:
            NotFound, CorruptCopy, StoreUnavailable: a segment cannot be read. None is skipped silently.
        """
        archive = self.archive if timeline == self.archive.path[-1].timeline else self.archive.along_timeline(timeline)
        starts = range(begins - begins % archive.segment_bytes, ends, archive.segment_bytes)
        if archive is self.archive:
            self._fetch_segments(starts)

        def write_segment(start: int) -> None:
            # A fetched segment is reused, unless a timeline ended in it: that needs one file for each timeline.
            if archive is self.archive and not archive.has_timeline_switch(start):
                name = segment_name(self._here[start], start, archive.segment_bytes)
                shutil.move(self._segment_path(start), directory / name, _copy_sparsely)
                return
            for file_timeline, data in archive.read_segment(start).items():
                name = segment_name(file_timeline, start, archive.segment_bytes)
                write_private_file(directory / name, data, archive.segment_bytes)

        with ThreadPoolExecutor(_READERS, "log-put") as pool:
            list(pool.map(write_segment, starts))
        self._here.clear()

    def _latest_boundary(self, begins: int, ends: int) -> RecoveryBoundary | None:
        last = self._record_before(ends + 1, begins, ends)
        return RecoveryBoundary(last.lsn, 0, self.last_commit_before(begins, ends), None) if last else None

    def _boundary_at_lsn(
        self, target: RecoveryTarget, begins: int, ends: int, consistent: int
    ) -> RecoveryBoundary | None:
        target_lsn = lsn_number(target.value)
        if target_lsn < consistent:
            return None
        if target_lsn > ends or (target_lsn == ends and target.inclusive):
            raise target_too_late_error(target, ends, None)
        last = self._record_before(target_lsn + 1 if target.inclusive else target_lsn, begins, ends)
        return self._boundary_after(last.lsn, begins, ends) if last else None

    def _boundary_at_time(
        self, target: RecoveryTarget, begins: int, ends: int, complete_at: datetime
    ) -> RecoveryBoundary | None:
        assert target.at is not None
        last = None
        for record in self._transactions(begins, ends):
            if not record.is_commit or record.ended_at is None:
                continue
            # Commit times need not increase in WAL order. Like PostgreSQL, stop before the first commit past the
            # target.
            if record.ended_at > target.at or (record.ended_at == target.at and not target.inclusive):
                return RecoveryBoundary(record.previous, record.lsn, last, _commit_of(record))
            last = _commit_of(record)
        if last is None or last.ended_at < target.at:
            if target.at <= complete_at:
                # A backup that ended at or after the target shows that no commit is missing.
                return self._latest_boundary(begins, ends)
            # Without a later commit, the archive may still lack commits from before the target.
            raise target_too_late_error(target, ends, last.ended_at if last else None)
        return self._boundary_after(last.lsn, begins, ends)

    def _boundary_at_record(self, target: RecoveryTarget, begins: int, ends: int) -> RecoveryBoundary | None:
        """Find the end of a transaction, or the last restore point with the given name."""
        match = None
        rmgr = "XLOG" if target.kind is TargetKind.NAME else "Transaction"
        for record in self._scan_forward(begins, ends, rmgr):
            is_named = rmgr == "XLOG" and record.text == f"RESTORE_POINT {target.value}"
            if is_named or (rmgr == "Transaction" and record.ended_at and str(record.xid) == target.value):
                match = record
        if match is None:
            return None
        return self._boundary_after(match.lsn if target.inclusive else match.previous, begins, ends)

    def _boundary_after(self, stop: int, begins: int, ends: int) -> RecoveryBoundary:
        """Describe where replay ends if it stops after the WAL record at `stop`, with the commits on either side."""
        segment_bytes = self.archive.segment_bytes
        search_end = min(ends, stop + 2 * segment_bytes)
        following = next((record for record in self._records(stop, search_end) if record.lsn > stop), None)
        later_commits = (record for record in self._transactions(stop, ends) if record.is_commit and record.lsn > stop)
        excluded = next(later_commits, None) if following else None
        included = self.last_commit_before(begins, stop, inclusive=True)
        return RecoveryBoundary(
            stop, following.lsn if following else 0, included, _commit_of(excluded) if excluded else None
        )

    def _record_before(self, position: int, begins: int, ends: int) -> WalRecord | None:
        """Return the last complete record that starts before a position."""
        for step in self._backward_start_lsns(begins, min(position, ends)):
            last = None
            for record in self._records(step, ends):
                if record.lsn >= position:
                    break
                last = record
            if last is not None:
                return last
        return None

    def last_commit_before(self, begins: int, position: int, inclusive: bool = False) -> CommitRecord | None:
        """Return the last commit before the LSN `position`, or None.

        The search goes back to `begins`. If `begins` is 0, it goes back to the nearest gap in the archive.
        """
        for step in self._backward_start_lsns(begins, position):
            last = None
            # pg_waldump prints only records that end within its range, so the range extends beyond `position`.
            until = position + 2 * self.archive.segment_bytes if inclusive else position
            for record in self._records(step, until, "Transaction"):
                if record.lsn > position or (record.lsn == position and not inclusive):
                    break
                if record.is_commit:
                    last = _commit_of(record)
            if last is not None:
                return last
        return None

    def _transactions(self, begins: int, ends: int) -> Iterator[WalRecord]:
        return self._scan_forward(begins, ends, "Transaction")

    def _scan_forward(self, begins: int, ends: int, rmgr: str) -> Iterator[WalRecord]:
        """Yield records in order, fetching the WAL lazily in growing batches."""
        segment_bytes = self.archive.segment_bytes
        count = 1
        last_lsn = -1
        low = begins
        while low < ends:
            high = min(ends, low - low % segment_bytes + count * segment_bytes)
            # Start one segment early: a record that extends into this batch began in the previous one.
            for record in self._records(max(begins, low - segment_bytes), high, rmgr):
                if record.lsn > last_lsn:
                    last_lsn = record.lsn
                    yield record
            low = high
            count = min(2 * count, _CHUNK_SEGMENTS)

    def _backward_start_lsns(self, begins: int, position: int) -> Iterator[int]:
        """Yield the start LSNs for a backward search: the position's own segment, then each earlier one."""
        segment_bytes = self.archive.segment_bytes
        step = (position - 1) - (position - 1) % segment_bytes
        while step > begins and self.archive.covered_until(step) > step:
            yield step
            step -= segment_bytes
        if begins:
            yield begins

    def _records(self, begins: int, ends: int, *rmgrs: str) -> Iterator[WalRecord]:
        ends = min(ends, self.archive.covered_until(begins))
        segment_bytes = self.archive.segment_bytes
        self._fetch_segments(range(begins - begins % segment_bytes, ends, segment_bytes))
        return self.tools.read_wal_records(self.directory, _FILE_TIMELINE, begins, ends, *rmgrs)

    def _fetch_segments(self, starts: range) -> None:
        """Fetch the segments that are not in the directory yet."""

        def fetch(start: int) -> None:
            file_timeline, data = max(self.archive.read_segment(start).items())
            write_private_file(self._segment_path(start), data, self.archive.segment_bytes)
            self._here[start] = file_timeline

        with ThreadPoolExecutor(_READERS, "log-read") as pool:
            list(pool.map(fetch, [start for start in starts if start not in self._here]))

    def _segment_path(self, start: int) -> Path:
        return self.directory / segment_name(_FILE_TIMELINE, start, self.archive.segment_bytes)


def _copy_sparsely(source: str, destination: str) -> None:
    """Copy a WAL segment to another file system as a sparse file, so that its zero bytes take no disk space."""
    write_private_file(Path(destination), Path(source).read_bytes())


def _commit_of(record: WalRecord) -> CommitRecord:
    assert record.ended_at is not None
    return CommitRecord(record.lsn, record.xid, record.ended_at)
