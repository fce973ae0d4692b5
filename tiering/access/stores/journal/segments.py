"""Define the format of the files (segments) in the client's journal of buffered writes, and repair damaged files.

A segment starts with FORMAT. A record is a header (marker, payload length, payload checksum, record number, header
checksum) followed by the payload. A process that is killed while writing leaves a torn record: a partial header, or a
valid header with a short payload. Anything else that does not parse is damage, and may have held an acknowledged
record. The marker locates the next record after it.
"""

from __future__ import annotations

import os
import shutil
import struct
import zlib
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

from tiering.process.files import replace_file
from tiering.upgrade.readers import client_journal

FORMAT = b"tiering journal 3\n"

_MARKER = b"\xf5rec"  # 0xF5 never occurs in UTF-8
_HEAD = struct.Struct(">4sIIQ")
_SUM = struct.Struct(">I")
HEAD_BYTES = _HEAD.size + _SUM.size
_SEARCHED_TIMES = 16


@dataclass(frozen=True, slots=True)
class JournalSegment:
    """The parsed contents of one segment file of the write journal.

    Attributes:
        records: The intact records as (number, payload) pairs, in order.
        torn_at: The offset of a last record that was only partly written, if there is one.
        damaged: The offsets at which damaged data starts.
    """

    records: list[tuple[int, bytes]]
    torn_at: int | None
    damaged: list[int]


def pack_record(number: int, payload: bytes) -> bytes:
    """Serialize a record."""
    head = _HEAD.pack(_MARKER, len(payload), zlib.crc32(payload), number)
    return head + _SUM.pack(zlib.crc32(head)) + payload


def has_known_format(path: Path) -> bool:
    """Return whether a segment can be read. A file that ends within the format line counts as empty."""
    with path.open("rb") as file:
        line = file.read(len(FORMAT))
    return any(known.startswith(line) for known in (FORMAT, *client_journal.READABLE_FORMATS))


def read_segment(data: bytes) -> JournalSegment:
    """Parse a segment."""
    records: list[tuple[int, bytes]] = []
    damaged: list[int] = []
    offset = len(FORMAT)
    search = _RecordSearch(data, _SEARCHED_TIMES * len(data))
    if len(data) < offset:
        return JournalSegment([], 0 if data else None, [])
    while offset < len(data):
        record = _record_at(data, offset)
        if record is None:
            next_offset = search.next_record(offset + 1)
            # A crash can tear only the last record. If an intact one follows, this is damage.
            if next_offset is None and _is_torn(data, offset):
                return JournalSegment(records, offset, damaged)
            damaged.append(offset)
            if next_offset is None:
                break
            offset = next_offset
            continue
        records.append(record)
        offset += HEAD_BYTES + len(record[1])
    return JournalSegment(records, None, damaged)


def _head_at(data: bytes, offset: int) -> tuple[int, int, int] | None:
    """Return a header's length, checksum and record number; None if it is invalid."""
    head = data[offset : offset + _HEAD.size]
    if len(data) < offset + HEAD_BYTES or _SUM.unpack_from(data, offset + _HEAD.size)[0] != zlib.crc32(head):
        return None
    marker, length, checksum, number = _HEAD.unpack(head)
    return (length, checksum, number) if marker == _MARKER else None


def _record_at(data: bytes, offset: int) -> tuple[int, bytes] | None:
    head = _head_at(data, offset)
    if head is None:
        return None
    length, checksum, number = head
    payload = data[offset + HEAD_BYTES : offset + HEAD_BYTES + length]
    return (number, payload) if len(payload) == length and zlib.crc32(payload) == checksum else None


@dataclass(slots=True)
class _RecordSearch:
    """Searches for intact records after damage, checksumming at most `left` bytes in total.

    Without a limit the search would be quadratic, since each of a million headers could claim the rest of the segment.
    """

    data: bytes
    left: int

    def next_record(self, offset: int) -> int | None:
        while self.left > 0 and (offset := self.data.find(_MARKER, offset)) >= 0:
            if (head := _head_at(self.data, offset)) is not None:
                self.left -= min(head[0], len(self.data) - offset)
                if _record_at(self.data, offset) is not None:
                    return offset
            offset += 1
        return None


def _is_torn(data: bytes, offset: int) -> bool:
    if len(data) - offset < HEAD_BYTES:
        return data[offset : offset + len(_MARKER)] == _MARKER[: len(data) - offset]
    head = _head_at(data, offset)
    return head is not None and offset + HEAD_BYTES + head[0] > len(data)


def repair(path: Path, records: Sequence[tuple[int, bytes]]) -> Path:
    """Replace a damaged segment with its intact records, and return the path where the original is kept."""
    backup_path = path.with_suffix(f".{zlib.crc32(path.read_bytes()):08x}.damaged")
    with replace_file(path, path.with_suffix(".mended")) as file:
        file.write(FORMAT + b"".join(pack_record(*record) for record in records))
        file.flush()  # a later write would change the modification time again
        with suppress(FileExistsError):  # from an interrupted repair; the name includes the content's checksum
            os.link(path, backup_path)
        shutil.copystat(path, file.name)  # `decode_record` needs the modification time
    return backup_path
