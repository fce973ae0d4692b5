"""Decide whether new PostgreSQL WAL must be archived at once, or can wait because the server is idle.

WAL can wait if it contains only background activity, such as Tiering's own heartbeat writes. In case of doubt it is
archived at once. A change counts only when its transaction ends, because no restore could include it earlier.

Only the WAL's headers are read. Their layout is defined in xlog_internal.h and xlogrecord.h, and has not changed since
PostgreSQL 9.5.
"""

from __future__ import annotations

import struct
from collections.abc import Collection, Iterator
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta

IDLE_BYTES_MAX = 512 << 10
"""New WAL that exceeds this size is archived at once, without checking whether it is only idle activity."""

_PAGE_BYTES = 8192
_CONTEXT_PAGES = 8
_PAGE = struct.Struct("<2xH4xQI4x")  # flags, address, the rest of the previous record
_LONG_PAGE = 0x02
_LONG_PAGE_BYTES = 40
_RECORD = struct.Struct("<II8xBB6x")  # length, transaction, operation, resource manager
_XLOG = 0
_TRANSACTION = 1
_ROUTINE_XLOG = (0x10, 0x30, 0xA0, 0xB0, 0xE0)  # online checkpoints, the next OID and page images
_BLOCK_ID_MAX = 32
_HAS_IMAGE = 0x10
_HAS_HOLE = 0x01
_IS_COMPRESSED = 0x1C  # since PostgreSQL 15
_SHORT_DATA = 0xFF
_EPOCH = datetime(2000, 1, 1, tzinfo=UTC)


@dataclass(frozen=True, slots=True)
class IdleWriters:
    """The table and databases that are written to even when the installation is idle.

    Attributes:
        heartbeat_file: the database's OID and the file number of the heartbeat table.
        databases: the OID of the embedded Prefect server's database, which records its own heartbeats.
    """

    heartbeat_file: tuple[int, int] | None = None
    databases: Collection[int] = ()


@dataclass(frozen=True, slots=True)
class WalActivity:
    """Whether a range of WAL must be archived promptly, and when its first heartbeat was committed.

    `heartbeat_at` is measured by the server's clock.
    """

    is_urgent: bool
    heartbeat_at: datetime | None = None


def context_start(lsn: int) -> int:
    """Return the LSN, a few pages before `lsn`, from which to read WAL in order to recognise heartbeat commits.

    A heartbeat that commits after `lsn` may have written its row slightly earlier.
    """
    return max(0, lsn // _PAGE_BYTES - _CONTEXT_PAGES) * _PAGE_BYTES


def classify_wal(data: bytes, begins: int, since: int, writers: IdleWriters) -> WalActivity:
    """Decide whether new WAL must be archived promptly, or contains only idle activity such as heartbeats.

    Only the records that end after the LSN `since` count as new. `data` starts at the LSN `begins`, which should
    ideally be `context_start(since)`.
    """
    if begins + len(data) - since > IDLE_BYTES_MAX:
        return WalActivity(is_urgent=True)
    heartbeat_xids = set()
    idle_xids = set()
    heartbeat_at = None
    try:
        for record, is_new in _split_records(data, begins, since):
            _, xid, operation, manager = _RECORD.unpack_from(record)
            body = record[_RECORD.size :]
            if manager == _XLOG:
                # Such as the end of a backup, a restore point, a segment switch or a shutdown.
                if is_new and operation & 0xF0 not in _ROUTINE_XLOG:
                    return WalActivity(is_urgent=True)
            elif manager == _TRANSACTION:
                if is_new and xid in heartbeat_xids and body[0] == _SHORT_DATA:
                    heartbeat_at = heartbeat_at or _EPOCH + timedelta(microseconds=struct.unpack_from("<q", body, 2)[0])
                elif is_new and xid not in idle_xids:
                    return WalActivity(is_urgent=True)
            elif xid and (file := _first_file(body)):
                if file == writers.heartbeat_file:
                    heartbeat_xids.add(xid)
                elif file[0] in writers.databases:
                    idle_xids.add(xid)
    except ValueError, IndexError, OverflowError, struct.error:
        return WalActivity(is_urgent=True)
    return WalActivity(False, heartbeat_at)


def _split_records(data: bytes, begins: int, since: int) -> Iterator[tuple[bytes, bool]]:
    """Split raw WAL into complete records, and yield each with a flag that says whether it ends after `since`.

    Raise ValueError if a record after `since` cannot be parsed.
    """
    stream = bytearray()
    old_bytes = 0
    position = 0
    first_page = -begins % _PAGE_BYTES
    if begins + first_page > since:
        raise ValueError("no page starts before the new records")
    for offset in range(first_page, len(data), _PAGE_BYTES):
        flags, address, rest_bytes = _PAGE.unpack_from(data, offset)
        if address != begins + offset:
            raise ValueError("not a page header")
        if offset == first_page:
            position = _align(rest_bytes)
        header_bytes = _LONG_PAGE_BYTES if flags & _LONG_PAGE else _PAGE.size
        content = data[offset + header_bytes : offset + _PAGE_BYTES]
        old_bytes += min(len(content), max(0, since - address - header_bytes))
        stream += content
    if position > old_bytes:
        raise ValueError("a new record began before these pages")

    while position + _RECORD.size <= len(stream):
        length = _RECORD.unpack_from(stream, position)[0]
        if length < _RECORD.size:
            raise ValueError("not a record header")
        if position + length <= len(stream):
            yield bytes(stream[position : position + length]), position + length > old_bytes
        position += _align(length)


def _first_file(body: bytes) -> tuple[int, int] | None:
    """Return the database OID and the file number of the first block that a WAL record changes, if any."""
    if not body or body[0] > _BLOCK_ID_MAX:
        return None
    offset = 4
    if body[1] & _HAS_IMAGE:
        image_flags = body[offset + 4]
        offset += 7 if image_flags & _HAS_HOLE and image_flags & _IS_COMPRESSED else 5
    _, database, file_number = struct.unpack_from("<III", body, offset)
    return database, file_number


def _align(size: int) -> int:
    return size + -size % 8
