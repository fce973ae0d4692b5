"""Validate the page headers of a Parquet file against size limits before the file is read.

Arrow allocates memory for whatever size and value count a page declares. Nothing is decompressed here.
Source: https://github.com/apache/parquet-format/blob/master/src/main/thrift/parquet.thrift (PageHeader), in the compact
protocol, https://github.com/apache/thrift/blob/master/doc/specs/thrift-compact-protocol.md
"""

from __future__ import annotations

from pathlib import Path
from typing import IO, Any

import pyarrow.parquet as pq

from tiering.errors import CorruptCopy
from tiering.stores.limits import LOG_RATIO_MAX, over_limit, plain_limit

CONTAINER_SIZE_MAX = 100_000
"""Maximum row groups or columns in a file. Arrow allocates memory for each before reading it."""

GROUP_ROWS_MAX = 1 << 24
PAGE_BYTES_MAX = 32 << 20
"""Decompressed size allowed at any compression ratio. Pages are split at 1 MB, but a single value may be larger."""
_HEADER_BYTES = (512, 1 << 16, 1 << 24)
_PLAIN_BYTES, _STORED_BYTES = 2, 3
_DATA, _DICTIONARY, _DATA_2 = 5, 7, 8
_VALUES = 1
_TRUE, _FALSE, _BYTE, _INTEGERS, _DOUBLE, _BINARY, _STRUCT = 1, 2, 3, (4, 5, 6), 7, 8, 12


def open_parquet(source: Any, **options: Any) -> pq.ParquetFile:
    """Open a file or path, limiting the number of entries that its footer may declare. Page checksums are verified."""
    checks = {"thrift_container_size_limit": CONTAINER_SIZE_MAX, "page_checksum_verification": True}
    return pq.ParquetFile(source, pre_buffer=False, **checks, **options)


def check_pages(file: Any, metadata: pq.FileMetaData, subject: str) -> None:
    """Raise CorruptCopy unless the pages of a file (or path) with flat columns match its footer and the limits."""
    if isinstance(file, Path):
        with file.open("rb") as opened:
            check_pages(opened, metadata, subject)
        return
    rows = sum(metadata.row_group(number).num_rows for number in range(metadata.num_row_groups))
    if rows != metadata.num_rows:
        raise CorruptCopy(
            "read parquet", subject, f"it declares {metadata.num_rows:,} rows, but its row groups have {rows:,}"
        )
    for number in range(metadata.num_row_groups):
        group = metadata.row_group(number)
        if not 0 <= group.num_rows <= GROUP_ROWS_MAX:
            raise over_limit("read parquet", subject, "rows in a row group", group.num_rows, GROUP_ROWS_MAX)
        for place in range(group.num_columns):
            column = group.column(place)
            if column.num_values != group.num_rows:
                raise over_limit("read parquet", subject, "values in a column", column.num_values, group.num_rows)
            begins = [at for at in (column.dictionary_page_offset, column.data_page_offset) if at]
            _check_column(file, min(begins, default=0), column.total_compressed_size, group.num_rows, subject)


def _check_column(file: IO[bytes], at: int, size: int, rows: int, subject: str) -> None:
    end, found = at + size, 0
    while at < end and found < rows:
        page, header_bytes = _header_at(file, at, subject)
        stored, plain = _number(page, _STORED_BYTES), _number(page, _PLAIN_BYTES)
        if stored < 0 or plain < 0 or at + header_bytes + stored > end:
            raise CorruptCopy("read parquet", subject, f"a page of {stored:,} bytes does not fit its column")
        if plain > (most := plain_limit(stored, LOG_RATIO_MAX, PAGE_BYTES_MAX)):
            raise over_limit("read parquet", subject, "bytes in a page", plain, most)
        values = _number(page.get(_DATA) or page.get(_DATA_2) or page.get(_DICTIONARY), _VALUES)
        found += values if _DICTIONARY not in page else 0
        if not 0 <= values <= rows or found > rows:
            raise over_limit("read parquet", subject, "values in a column", max(values, found), rows)
        at += header_bytes + stored
    if found != rows:
        raise CorruptCopy("read parquet", subject, f"a column has {found:,} of {rows:,} values")


def _number(fields: Any, number: int) -> int:
    """Return a required integer field of a page header, or -1 if it is missing."""
    found = fields.get(number) if isinstance(fields, dict) else None
    return found if isinstance(found, int) else -1


def _header_at(file: IO[bytes], at: int, subject: str) -> tuple[dict[int, Any], int]:
    """Parse the page header at an offset; return its fields by number, and its length."""
    for size in _HEADER_BYTES:  # large headers hold the minimum and maximum of long strings
        file.seek(at)
        data = file.read(size)
        try:
            return _struct(data, 0)
        except IndexError:
            if len(data) < size:
                break
        except (ValueError, RecursionError):
            break
    raise CorruptCopy("read parquet", subject, f"no valid page header at byte {at:,}")


def _struct(data: bytes, at: int) -> tuple[dict[int, Any], int]:
    fields: dict[int, Any] = {}
    number = 0
    while head := data[at]:
        at += 1
        kind = head & 15
        if head >> 4:
            number += head >> 4
        else:
            number, at = _integer(data, at)
        if kind in _INTEGERS:
            fields[number], at = _integer(data, at)
        elif kind == _STRUCT:
            fields[number], at = _struct(data, at)
        elif kind == _BINARY:
            size, at = _varint(data, at)
            at += size
        elif kind in (_BYTE, _DOUBLE):
            at += 1 if kind == _BYTE else 8
        elif kind not in (_TRUE, _FALSE):
            raise ValueError("unexpected field type in a page header")
    return fields, at + 1


def _integer(data: bytes, at: int) -> tuple[int, int]:
    number, at = _varint(data, at)
    return (number >> 1) ^ -(number & 1), at


def _varint(data: bytes, at: int) -> tuple[int, int]:
    number = shift = 0
    while shift < 64:
        byte = data[at]
        at += 1
        number |= (byte & 0x7F) << shift
        if byte < 0x80:
            return number, at
        shift += 7
    raise ValueError("unterminated varint")
