"""The files of a journal: how records stand in them, and what is made of a damaged one.

A segment begins with FORMAT. A record is a head (marker, length and checksum of the payload, number, checksum of the
head) and its payload. A process that is killed while it writes leaves a beginning of what it meant to write: a whole
head that promises more than there is, or less than a head. Everything else that does not fit is damage: a record that
was acknowledged may be in it. The marker finds the next record behind it.
Does not: know who writes, or what is in a record.
"""

from __future__ import annotations

import os
import struct
import zlib
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

FORMAT = b"tiering journal 2\n"
_MARKER = b"\xf5rec"  # no byte of UTF-8 text begins so
_HEAD = struct.Struct(">4sIIQ")
_SUM = struct.Struct(">I")
HEAD_BYTES = _HEAD.size + _SUM.size
_SEARCHED_TIMES = 16


@dataclass(frozen=True, slots=True)
class Segment:
    """What is in a segment.

    Attributes:
        records: whole ones, with their numbers, in order.
        torn_at: where the beginning of an unfinished last record is; None: there is none.
        damaged: where bytes begin that are neither.
    """

    records: list[tuple[int, bytes]]
    torn_at: int | None
    damaged: list[int]


def pack_record(number: int, payload: bytes) -> bytes:
    """Make a record."""
    head = _HEAD.pack(_MARKER, len(payload), zlib.crc32(payload), number)
    return head + _SUM.pack(zlib.crc32(head)) + payload


def is_ours(path: Path) -> bool:
    """Tell whether a segment has our format; one that ends within its first line holds nothing yet."""
    with path.open("rb") as file:
        return FORMAT.startswith(file.read(len(FORMAT)))


def read_segment(data: bytes) -> Segment:
    """Read a segment of our format."""
    records: list[tuple[int, bytes]] = []
    damaged: list[int] = []
    at, search = len(FORMAT), _Search(data, _SEARCHED_TIMES * len(data))
    if len(data) < at:
        return Segment([], 0 if data else None, [])
    while at < len(data):
        record = _record_at(data, at)
        if record is None:
            following = search.next_record(at + 1)
            if following is None and _is_torn(data, at):
                return Segment(records, at, damaged)
            damaged.append(at)
            if following is None:
                break
            at = following
            continue
        records.append(record)
        at += HEAD_BYTES + len(record[1])
    return Segment(records, None, damaged)


def _head_at(data: bytes, at: int) -> tuple[int, int, int] | None:
    """Read the length, checksum and number in a head; None where there is no whole one."""
    head = data[at : at + _HEAD.size]
    if len(data) < at + HEAD_BYTES or _SUM.unpack_from(data, at + _HEAD.size)[0] != zlib.crc32(head):
        return None
    marker, length, checksum, number = _HEAD.unpack(head)
    return (length, checksum, number) if marker == _MARKER else None


def _record_at(data: bytes, at: int) -> tuple[int, bytes] | None:
    head = _head_at(data, at)
    if head is None:
        return None
    length, checksum, number = head
    payload = data[at + HEAD_BYTES : at + HEAD_BYTES + length]
    return (number, payload) if len(payload) == length and zlib.crc32(payload) == checksum else None


@dataclass(slots=True)
class _Search:
    """Looks for whole records behind damage, and gives up when it has checked so many bytes.

    Why: each of a million heads may state that the rest of the segment is its own.
    """

    data: bytes
    left: int

    def next_record(self, at: int) -> int | None:
        while self.left > 0 and (at := self.data.find(_MARKER, at)) >= 0:
            if (head := _head_at(self.data, at)) is not None:
                self.left -= min(head[0], len(self.data) - at)
                if _record_at(self.data, at) is not None:
                    return at
            at += 1
        return None


def _is_torn(data: bytes, at: int) -> bool:
    if len(data) - at < HEAD_BYTES:
        return data[at : at + len(_MARKER)] == _MARKER[: len(data) - at]
    head = _head_at(data, at)
    return head is not None and at + HEAD_BYTES + head[0] > len(data)


def repair(path: Path, records: Sequence[tuple[int, bytes]]) -> Path:
    """Put a segment of its whole records in the place of a damaged one; return where that is kept."""
    kept, fresh = path.with_suffix(f".{zlib.crc32(path.read_bytes()):08x}.damaged"), path.with_suffix(".mended")
    with fresh.open("wb") as file:
        file.write(FORMAT + b"".join(pack_record(*record) for record in records))
        file.flush()
        os.fsync(file.fileno())
    with suppress(FileExistsError):  # an earlier repair was killed here: the name is made of the content's checksum
        os.link(path, kept)
    os.replace(fresh, path)
    return kept
