"""Find the CREATE TABLESPACE records in WAL segments, and redirect them into the restored data directory.

Replaying such a record links the data directory to the original server's location, and all later records then write
there. PostgreSQL has no setting that maps it. With an empty location, however, the record creates an in-place
tablespace: a directory in pg_tblspc.

A restore therefore empties the location in its own copy of the WAL. The command `wal-fetch` cannot rewrite the record,
because a standby mixes the fetched segments with streamed WAL. Instead, `wal-fetch` refuses a record whose location is
in use.

Rejected alternatives:

- Refusing the restore. Backups refuse a server with tablespaces, so nothing after that statement could be recovered.
- A link or directory prepared in `pg_tblspc`. Replay removes it.
"""

from __future__ import annotations

import os
import re
import struct
from collections import defaultdict
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from pathlib import Path

import google_crc32c

from tiering.backup.stores.postgres.wal import SEGMENT_NAME, count_used_bytes, parse_segment_name

# The layout is that of xlog_internal.h, xlogrecord.h and commands/tablespace.h.
_LONG_HEADER_BYTES = 40
_PAGE_HEADER_BYTES = 24
_RECORD_HEADER_BYTES = 24
_REMAINING_AT = 16
_PAGE_BYTES_AT = 36
_KIND = slice(16, 18)
_CHECKSUM = slice(20, 24)
_CREATE_TABLESPACE = b"\x00\x05"
_SHORT_DATA = 0xFF
_CANDIDATE = re.compile(rb"\x05(?<=\x00\x05)(?=\x00\x00.{4}[\xfe\xff])", re.DOTALL)
_ALIGNMENT = 8


@dataclass(frozen=True, slots=True)
class TablespaceRecord:
    """A CREATE TABLESPACE record in the WAL.

    Attributes:
        data: The record's bytes, without the page headers that may interrupt it.
        offsets: The position of each of these bytes, counted from the start of the segment in which the record begins.
    """

    data: bytes
    offsets: tuple[int, ...]

    @property
    def oid(self) -> int:
        """The tablespace's OID, which is its name in pg_tblspc."""
        return _read_number(self.data, self._location_at - 4)

    @property
    def location(self) -> str:
        """The tablespace's directory; empty for an in-place tablespace."""
        return os.fsdecode(self.data[self._location_at :].partition(b"\0")[0])

    def without_location(self) -> bytes:
        """Return a copy of this CREATE TABLESPACE WAL record with an empty location.

        The copy is valid and has the same length. Replaying it creates the tablespace inside the data directory.
        """
        data = bytearray(self.data[: self._location_at].ljust(len(self.data), b"\0"))
        data[_CHECKSUM] = _checksum(bytes(data))
        return bytes(data)

    @property
    def _location_at(self) -> int:
        data_header_bytes = 2 if self.data[_RECORD_HEADER_BYTES] == _SHORT_DATA else 5
        return _RECORD_HEADER_BYTES + data_header_bytes + 4


def find_tablespaces(segment: bytes, read_next: Callable[[], bytes]) -> Iterator[TablespaceRecord]:
    """Yield the records that begin in a segment and create a tablespace outside the data directory.

    `read_next` returns the following segment, or b"" if there is none. It is called only if a record may end there.
    """
    if not (page_bytes := _read_number(segment, _PAGE_BYTES_AT)):
        return
    pages = _Pages(page_bytes, len(segment))
    view = memoryview(segment)
    used_pages = pages.page_numbers[: count_used_bytes(segment) // page_bytes + 1]
    stream = b"".join(view[pages.offset_of(pages.start_of(page)) : (page + 1) * page_bytes] for page in used_pages)
    # A row can contain the same bytes, so a match only selects a page, whose records are then followed one by one.
    matched_pages = {pages.page_of(max(0, match.start() - _KIND.start - 1)) for match in _CANDIDATE.finditer(stream)}
    # The last page is always read, because the pattern misses a header that continues in the next segment.
    for page in sorted(matched_pages | {pages.page_numbers[-1]}):
        start = pages.start_of(page) + _aligned_size(_read_number(segment, page * page_bytes + _REMAINING_AT))
        while start < pages.start_of(page + 1) and (size := _read_number(stream, start)) >= _RECORD_HEADER_BYTES:
            if size < page_bytes // 2 and _CREATE_TABLESPACE.startswith(stream[start : start + size][_KIND]):
                data = stream[start : start + size]
                if len(data) < size:
                    data += read_next()[_LONG_HEADER_BYTES : _LONG_HEADER_BYTES + size - len(data)]
                # PostgreSQL does not replay a record that a crash has cut off.
                if data[_KIND] == _CREATE_TABLESPACE and data[_CHECKSUM] == _checksum(data):
                    record = TablespaceRecord(data, tuple(map(pages.offset_of, range(start, start + size))))
                    if record.location:
                        yield record
            start += _aligned_size(size)


def redirect_tablespaces(directory: Path, segment_bytes: int) -> list[str]:
    """Make the WAL in a directory create its tablespaces in pg_tblspc, and return their original locations."""
    versions = defaultdict[int, list[Path]](list)  # a segment in which a timeline ended has one file for each timeline
    for file in sorted(directory.iterdir()):
        if SEGMENT_NAME.fullmatch(file.name):
            versions[parse_segment_name(file.name, segment_bytes)[1]].append(file)

    def read_segment(begins: int) -> bytes:
        return versions[begins][-1].read_bytes() if begins in versions else b""

    locations = []
    for begins in sorted(versions):
        for record in list(find_tablespaces(read_segment(begins), partial(read_segment, begins + segment_bytes))):
            _overwrite_record(versions, begins, segment_bytes, record)
            locations.append(record.location)
    return locations


def is_used_by_other_server(record: TablespaceRecord, data_directory: Path) -> bool:
    """Return whether the directory in a CREATE TABLESPACE record is in use by another server on this machine."""
    location = Path(record.location)
    is_own = (data_directory / "pg_tblspc" / str(record.oid)).resolve() == location.resolve()
    return not is_own and any(location.glob("PG_*"))


def _overwrite_record(
    versions: Mapping[int, Sequence[Path]], begins: int, segment_bytes: int, record: TablespaceRecord
) -> None:
    """Blank the location in a CREATE TABLESPACE record, in every segment file that contains the record.

    The file of a timeline that ended before the record has zeros there, and is not changed.
    """
    changes = defaultdict[Path, list[tuple[int, int, int]]](list)
    for offset, old, new in zip(record.offsets, record.data, record.without_location(), strict=True):
        for file in versions[begins + offset - offset % segment_bytes]:
            changes[file].append((offset % segment_bytes, old, new))
    for file, edits in changes.items():
        with file.open("r+b") as handle:
            if all(os.pread(handle.fileno(), 1, offset) == bytes([old]) for offset, old, _ in edits):
                for offset, _, new in edits:
                    os.pwrite(handle.fileno(), bytes([new]), offset)


@dataclass(frozen=True, slots=True)
class _Pages:
    """Converts between offsets in a segment and positions in its stream of records, which has no page headers."""

    page_bytes: int
    segment_bytes: int

    @property
    def page_numbers(self) -> range:
        return range(self.segment_bytes // self.page_bytes)

    def start_of(self, page: int) -> int:
        return max(0, page * (self.page_bytes - _PAGE_HEADER_BYTES) - (_LONG_HEADER_BYTES - _PAGE_HEADER_BYTES))

    def page_of(self, position: int) -> int:
        return (position + _LONG_HEADER_BYTES - _PAGE_HEADER_BYTES) // (self.page_bytes - _PAGE_HEADER_BYTES)

    def offset_of(self, position: int) -> int:
        if (beyond := position - self.start_of(len(self.page_numbers))) >= 0:
            return self.segment_bytes + _LONG_HEADER_BYTES + beyond
        return position + _LONG_HEADER_BYTES + self.page_of(position) * _PAGE_HEADER_BYTES


def _checksum(record: bytes) -> bytes:
    return struct.pack("<I", google_crc32c.value(record[_RECORD_HEADER_BYTES:] + record[: _CHECKSUM.start]))


def _read_number(data: bytes, offset: int) -> int:
    return int.from_bytes(data[offset : offset + 4], "little")


def _aligned_size(size: int) -> int:
    return size + -size % _ALIGNMENT
