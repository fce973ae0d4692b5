"""Read the archived WAL of one PostgreSQL system: assemble segments, and keep timeline histories."""

from __future__ import annotations

import copy
import os
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from dataclasses import dataclass
from functools import cached_property
from pathlib import Path

from tiering.backup.catalogue import Catalogue
from tiering.backup.plan import wal
from tiering.backup.plan.wal import WalRange
from tiering.backup.primary import find_primary
from tiering.backup.stores.postgres.wal import check_segment_bytes, count_used_bytes
from tiering.errors import AlreadyExists, KeyMissing, NotFound, PermanentError
from tiering.model.backup import Backup, LogRange, StoreName, lsn_number, lsn_text

STORE = StoreName.POSTGRESQL
READERS = 8
# The receiver's limit for unfinished uploads. A gap further from the archive's end is not a late upload.
IN_FLIGHT_BYTES_MAX = 12 << 20
_UPLOAD_SECONDS = 2.0
_TAKE_BACKUP = "Check that the right backup location is configured. To take a backup, run `tiering backup postgresql`."
NEW_TIMELINE = (
    "If this server is the primary, give it a new timeline: stop it, create standby.signal in its data directory, "
    "start it, and run `pg_ctl promote`."
)
RESERVED_HISTORY = "# This timeline was reserved by another restore.\n"
"""The text of a placeholder history file for a reserved timeline.

PostgreSQL probes consecutive timeline numbers, and stops at the first number without a history file.
"""


@dataclass
class LogArchive:
    """Reads the archived WAL of one PostgreSQL cluster. The archive is listed when this object is created.

    `timeline` selects the timeline to follow, and 0 means the newest. If `begins` is the start LSN of a segment, only
    that segment and the next piece of WAL on the same timeline are listed.
    """

    catalogue: Catalogue
    source: str
    incarnation: str
    segment_bytes: int
    timeline: int = 0
    begins: int | None = None

    def __post_init__(self) -> None:
        self._list_ranges()

    @cached_property
    def histories(self) -> dict[int, str]:
        """Every history file, by timeline."""
        return read_histories(self.catalogue, self.source, self.incarnation)

    @cached_property
    def path(self) -> tuple[WalRange, ...]:
        """The LSN ranges of the followed timeline and its ancestors. Raises NotFound if its history file is missing."""
        return wal.choose_path(self.ranges, self.histories, self.timeline)

    def covered_until(self, begins: int) -> int:
        """Return the LSN up to which WAL is archived without a gap from `begins`."""
        return wal.covered_until(self.spans, self.path, begins)

    def read_pieces(self, timeline: int, begins: int) -> Iterator[tuple[int, bytes]]:
        """Yield the LSN and the bytes of each archived range of one timeline in the segment that starts at `begins`.

        Objects are fetched in parallel: with synchronous replication a segment consists of hundreds of them.

        Raises:
            CorruptCopy: an object is damaged.
            NotFound: a listed object is gone, and no other has replaced it.
        """
        segment_key = timeline, begins // self.segment_bytes
        while True:
            ranges = self._by_segment.get(segment_key, [])
            try:
                with ThreadPoolExecutor(READERS, "log") as pool:
                    contents = list(pool.map(self._read_range, ranges))
                break
            except NotFound:
                self._list_ranges()  # the listed objects may have been merged since
                if self._by_segment.get(segment_key, []) == ranges:
                    raise
        for span, data in zip(ranges, contents, strict=True):
            expected_bytes = lsn_number(span.ends) - lsn_number(span.begins)
            if len(data) != expected_bytes:
                cause = (
                    f"this archived WAL object has {len(data)} bytes, but its name states {expected_bytes}, so "
                    "the object is damaged"
                )
                raise NotFound("read", span.stored.name, cause, "Restore to an earlier time.")
            yield lsn_number(span.begins), data

    def _read_range(self, span: LogRange) -> bytes:
        # A segment that was switched early is mostly zeros, so it exceeds the usual compression ratio.
        return self.catalogue.vault.read(span.stored.name, limit=self.segment_bytes)

    def is_segment_complete(self, timeline: int, begins: int) -> bool:
        """Return whether a segment of one timeline is completely archived."""
        wal_range = WalRange(timeline, 0, wal.LSN_MAX)
        return wal.covered_until(self.spans, [wal_range], begins) >= begins + self.segment_bytes

    def read_segment(self, begins: int) -> dict[int, bytes]:
        """Assemble the WAL segment that starts at the LSN `begins`, and return its bytes for each timeline.

        Trailing zeros are left out. If a timeline ended inside the segment, there are several versions. Recovery reads
        the newest version, and PostgreSQL's WAL summarizer reads the older versions. Without those, the summarizer
        would wait forever, and the recovered server would never recycle WAL.

        Raises:
            NotFound: No part of the segment is archived.
        """
        by_timeline = dict[int, bytes]()
        earlier = list[tuple[int, bytes]]()
        for wal_range in self.path:
            if wal_range.begins >= begins + self.segment_bytes or wal_range.ends <= begins:
                continue
            # A timeline's own bytes end where the next one begins. The next one repeats those before, except for a
            # tablespace that its restore redirected, so the earlier timeline's bytes are written last.
            pieces = self.read_pieces(wal_range.timeline, begins)
            own_pieces = [(start, data[: max(0, wal_range.ends - start)]) for start, data in pieces]
            earlier = own_pieces + earlier
            if own_pieces:
                by_timeline[wal_range.timeline] = _join_pieces(earlier, begins)
        if not by_timeline:
            hint = "Restore to an earlier time. To see the gaps in the archive, run `tiering backups`."
            raise NotFound("read", f"WAL at {lsn_text(begins)}", "no part of the segment is in the WAL archive", hint)
        return by_timeline

    def has_timeline_switch(self, begins: int) -> bool:
        """Return whether the server switched to a new timeline inside the WAL segment that starts at `begins`."""
        return any(begins < wal_range.ends < begins + self.segment_bytes for wal_range in self.path)

    def along_timeline(self, timeline: int) -> LogArchive:
        """Return a copy of this archive that follows another timeline, reusing the existing listing."""
        other = copy.copy(self)
        other.timeline = timeline
        other.histories = self.histories
        # The copy would otherwise keep the cached path of the original timeline.
        vars(other).pop("path", None)
        return other

    def put_histories(self, directory: Path, next_timeline: int = 0) -> None:
        """Write all history files, from which PostgreSQL reads the timeline path and chooses the next timeline id.

        With `next_timeline`, the recovered server starts the timeline with that id.
        """
        # PostgreSQL takes the first number that has no history file, so every lower number needs one.
        placeholders = dict.fromkeys(range(2, next_timeline), RESERVED_HISTORY)
        for timeline, text in (placeholders | self.histories).items():
            write_private_file(directory / f"{timeline:08X}.history", text.encode())

    def _list_ranges(self) -> None:
        if self.begins is None:
            self.ranges = with_late_uploads(self.catalogue, self.catalogue.logs(STORE, self.source, self.incarnation))
        else:
            self.ranges = list(self._list_segment(self.begins))
        self.spans = wal.merge_spans(self.ranges)
        by_segment: dict[tuple[int, int], list[LogRange]] = {}
        # The inputs of a merge are skipped: the merged object has their bytes, and they may be deleted at any time.
        obsolete = {span.stored.name for span in wal.superseded_ranges(self.ranges)}
        for span in self.ranges:
            if span.stored.name not in obsolete:
                key = (span.timeline, lsn_number(span.begins) // self.segment_bytes)
                by_segment.setdefault(key, []).append(span)
        self._by_segment = by_segment  # assigned last, so that a concurrent reader never sees a partial index

    def _list_segment(self, begins: int) -> Iterator[LogRange]:
        for span in self.catalogue.iter_logs(STORE, self.source, self.incarnation, (self.timeline, lsn_text(begins))):
            if span.timeline != self.timeline:
                return
            yield span
            # One range beyond the segment is enough to distinguish a gap from the end of the archive.
            if lsn_number(span.begins) >= begins + self.segment_bytes:
                return


def _join_pieces(pieces: list[tuple[int, bytes]], begins: int) -> bytes:
    """Assemble (LSN, bytes) pieces into one buffer, without trailing empty pages. Later pieces win overlaps."""
    ends = max((start + size for start, data in pieces if (size := count_used_bytes(data))), default=begins)
    buffer = bytearray(ends - begins)
    for start, data in pieces:
        used = data[: max(0, ends - start)]
        buffer[start - begins : start - begins + len(used)] = used
    return bytes(buffer)


def with_late_uploads(catalogue: Catalogue, ranges: list[LogRange]) -> list[LogRange]:
    """Return the listed WAL ranges. If there is a gap near the end, wait briefly and add the ranges that fill it.

    The receiver's parallel uploads finish in any order, so a listing can show a gap that is about to be filled.
    """
    if not ranges:
        return ranges
    last = ranges[-1]
    *earlier_spans, (last_begins, archive_end) = wal.merge_spans(ranges)[last.timeline]
    gap_starts = [ends for _, ends in earlier_spans if archive_end - ends <= IN_FLIGHT_BYTES_MAX]
    if not gap_starts:
        return ranges
    time.sleep(_UPLOAD_SECONDS)
    by_name = {span.stored.name: span for span in ranges}
    for span in catalogue.logs_from(STORE, last.source, last.incarnation, last.timeline, lsn_text(gap_starts[0])):
        # Newer ranges are ignored, because they may have such temporary gaps again.
        if lsn_number(span.begins) < last_begins:
            by_name[span.stored.name] = span
    return [by_name[name] for name in sorted(by_name)]


def stored_until(catalogue: Catalogue, source: str, incarnation: str, timeline: int, begins: int) -> int:
    """Return the LSN up to which WAL is archived without a gap from the start of a segment.

    Unlike `LogArchive`, this does not list the whole archive, which may span a month.
    """
    path = wal.parse_history(timeline, read_histories(catalogue, source, incarnation).get(timeline, ""))
    timelines = [wal_range.timeline for wal_range in path if wal_range.ends > begins]
    archive_key = (STORE, source, incarnation)
    ranges = [span for number in timelines for span in catalogue.logs_from(*archive_key, number, lsn_text(begins))]
    return wal.covered_until(wal.merge_spans(ranges), path, begins)


def store_history(catalogue: Catalogue, source: str, incarnation: str, timeline: int, text: str) -> None:
    """Archive a timeline history file. Idempotent for the same text.

    Raises:
        PermanentError: another server has started a timeline with this id.
    """
    name = f"{_history_prefix(source, incarnation)}{timeline:08x}"
    # If the file is there under a lost key, it is stored again under a second name.
    for candidate in (name, f"{name}.{catalogue.vault.key_ids[0]}"):
        try:
            catalogue.vault.put(candidate, text.encode())
            return
        except AlreadyExists:
            with suppress(KeyMissing):
                if catalogue.vault.read(candidate).decode() == text:
                    return
                cause = f"another server has archived a different timeline {timeline}"
                raise PermanentError("store history", source, cause, NEW_TIMELINE) from None


def read_histories(catalogue: Catalogue, source: str, incarnation: str) -> dict[int, str]:
    """Download a PostgreSQL cluster's timeline history files, and return their texts by timeline number.

    A missing file is rebuilt from the file of a later timeline that descends from it.
    """
    prefix = _history_prefix(source, incarnation)
    texts = dict[int, str]()
    for stat in catalogue.vault.list_objects(prefix):
        with suppress(KeyMissing):
            texts[int(stat.key.removeprefix(prefix)[:8], 16)] = catalogue.vault.read(stat.key).decode()
    return wal.with_ancestors(texts)


def _history_prefix(source: str, incarnation: str) -> str:
    return f"history/{STORE}/{source}/{incarnation}/"


def readable_backups(catalogue: Catalogue, source: str) -> list[Backup]:
    """Return a source's readable physical backups, oldest first; raise NotFound if there is none."""
    entries = catalogue.entries(STORE, source)
    if backups := [entry.backup for entry in entries if entry.backup.facts and entry.backup.incarnation]:
        return backups
    raise NotFound("restore", f"{STORE}/{source}", "there is no readable backup", _TAKE_BACKUP)


def newest_backup(catalogue: Catalogue, source: str, incarnation: str | None = None) -> Backup:
    """Return the newest readable backup of a cluster, by default the primary's; raise NotFound if there is none."""
    system_id = incarnation or find_primary(catalogue, STORE, source)
    if backups := [backup for backup in readable_backups(catalogue, source) if backup.incarnation == system_id]:
        return backups[-1]
    raise NotFound("restore", f"{STORE}/{source}", f"there is no readable backup of cluster {system_id}", _TAKE_BACKUP)


def segment_bytes_of(backup: Backup) -> int:
    """Return the WAL segment size that a backup recorded; raise CorruptCopy if it is invalid."""
    size_text = str(backup.facts.get("wal_segment_bytes"))
    return check_segment_bytes(int(size_text) if size_text.isdecimal() else 0, backup.backup_id)


def write_private_file(path: Path, data: bytes, size_bytes: int = 0) -> None:
    """Write a file that only its owner may read, padded to `size_bytes`. Its final zeros take no disk space."""
    with open(path, "wb", opener=lambda name, flags: os.open(name, flags, 0o600)) as file:
        file.write(data[: count_used_bytes(data)])
        file.truncate(max(size_bytes, len(data)))
