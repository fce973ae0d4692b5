"""Validate the page headers of a Parquet file against size limits before the file is read.

Arrow allocates memory for whatever size and value count a page declares. Nothing is decompressed here.
Source: https://github.com/apache/parquet-format/blob/master/src/main/thrift/parquet.thrift (PageHeader), in the compact
protocol, https://github.com/apache/thrift/blob/master/doc/specs/thrift-compact-protocol.md
"""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path
from typing import IO, Any

import pyarrow.parquet as pq

from tiering.errors import CorruptCopy
from tiering.model.parquet_page import ParquetPage
from tiering.stores.hints import DAMAGED_FILE_HINT
from tiering.stores.limits import LOG_RATIO_MAX, decompressed_limit, over_limit_error

CONTAINER_SIZE_MAX = 100_000
"""Maximum row groups or columns in a file. Arrow allocates memory for each before reading it."""

GROUP_ROWS_MAX = 1 << 24
PAGE_BYTES_MAX = 65 << 20
"""The decompressed size up to which a Parquet page is accepted regardless of its compression ratio.

The size is enough for one value of 64 MiB.
"""
_HEADER_BYTES = (512, 1 << 16, 1 << 24)
_PLAIN_BYTES = 2
_STORED_BYTES = 3
_CHECKSUM = 4
_DATA = 5
_DICTIONARY = 7
_DATA_2 = 8
_VALUES = 1
_ENCODING = 2
_TRUE = 1
_FALSE = 2
_BYTE = 3
_INTEGERS = (4, 5, 6)
_DOUBLE = 7
_BINARY = 8
_STRUCT = 12


def open_parquet(source: Any, **options: Any) -> pq.ParquetFile:
    """Open a Parquet file, with page checksum verification and a limit on the entries that its footer may declare."""
    checks = {"thrift_container_size_limit": CONTAINER_SIZE_MAX, "page_checksum_verification": True}
    return pq.ParquetFile(source, pre_buffer=False, **checks, **options)


def check_pages(file: Any, metadata: pq.FileMetaData, subject: str) -> None:
    """Check that a Parquet file's page headers agree with its footer and stay within the size limits.

    The file must not have nested columns. Raise CorruptCopy if a check fails.
    """
    if isinstance(file, Path):
        with file.open("rb") as stream:
            check_pages(stream, metadata, subject)
        return
    rows = sum(metadata.row_group(number).num_rows for number in range(metadata.num_row_groups))
    if rows != metadata.num_rows:
        raise CorruptCopy(
            "read parquet",
            subject,
            f"the file's footer declares {metadata.num_rows:,} rows, but its row groups have {rows:,}",
            DAMAGED_FILE_HINT,
        )
    for number in range(metadata.num_row_groups):
        group = metadata.row_group(number)
        if not 0 <= group.num_rows <= GROUP_ROWS_MAX:
            raise over_limit_error("read parquet", subject, "rows in a row group", group.num_rows, GROUP_ROWS_MAX)
        for index in range(group.num_columns):
            column = group.column(index)
            if column.num_values != group.num_rows:
                raise over_limit_error("read parquet", subject, "values in a column", column.num_values, group.num_rows)
            for _ in iter_pages(file, column, subject):
                pass


def iter_pages(file: IO[bytes], chunk: pq.ColumnChunkMetaData, subject: str) -> Iterator[ParquetPage]:
    """Yield a column chunk's pages. Raise CorruptCopy if they contradict its metadata or exceed the limits."""
    offset = min(filter(None, (chunk.dictionary_page_offset, chunk.data_page_offset)), default=0)
    end = offset + chunk.total_compressed_size
    rows = chunk.num_values
    values_seen = 0
    while offset < end and values_seen < rows:
        page, header_bytes = _read_page_header(file, offset, subject)
        stored_bytes = _integer_field(page, _STORED_BYTES)
        plain_bytes = _integer_field(page, _PLAIN_BYTES)
        if stored_bytes < 0 or plain_bytes < 0 or offset + header_bytes + stored_bytes > end:
            raise CorruptCopy(
                "read parquet", subject, f"a page of {stored_bytes:,} bytes does not fit its column", DAMAGED_FILE_HINT
            )
        if plain_bytes > (limit := decompressed_limit(stored_bytes, LOG_RATIO_MAX, PAGE_BYTES_MAX)):
            raise over_limit_error("read parquet", subject, "bytes in a page", plain_bytes, limit)
        content = page.get(_DATA) or page.get(_DATA_2) or page.get(_DICTIONARY)
        values = _integer_field(content, _VALUES)
        encoding = _integer_field(content, _ENCODING)
        values_seen += values if _DICTIONARY not in page else 0
        if not 0 <= values <= rows or values_seen > rows:
            raise over_limit_error("read parquet", subject, "values in a column", max(values, values_seen), rows)
        checksum = _integer_field(page, _CHECKSUM) % (1 << 32) if _CHECKSUM in page else None
        yield ParquetPage(
            offset + header_bytes, stored_bytes, plain_bytes, values, encoding, _DICTIONARY in page, checksum
        )
        offset += header_bytes + stored_bytes
    if values_seen != rows:
        raise CorruptCopy(
            "read parquet", subject, f"a column has {values_seen:,} of {rows:,} values", DAMAGED_FILE_HINT
        )


def _integer_field(fields: Any, number: int) -> int:
    """Return a required integer field of a page header, or -1 if it is missing."""
    value = fields.get(number) if isinstance(fields, dict) else None
    return value if isinstance(value, int) else -1


def _read_page_header(file: IO[bytes], offset: int, subject: str) -> tuple[dict[int, Any], int]:
    """Parse the page header at an offset; return its fields by number, and its length."""
    for size in _HEADER_BYTES:  # large headers hold the minimum and maximum of long strings
        file.seek(offset)
        data = file.read(size)
        try:
            return _parse_struct(data, 0)
        except IndexError:
            if len(data) < size:
                break
        except ValueError, RecursionError:
            break
    raise CorruptCopy(
        "read parquet", subject, f"the file has no valid page header at byte {offset:,}", DAMAGED_FILE_HINT
    )


def _parse_struct(data: bytes, offset: int) -> tuple[dict[int, Any], int]:
    fields: dict[int, Any] = {}
    number = 0
    while head := data[offset]:
        offset += 1
        kind = head & 15
        if head >> 4:
            number += head >> 4
        else:
            number, offset = _parse_zigzag(data, offset)
        if kind in _INTEGERS:
            fields[number], offset = _parse_zigzag(data, offset)
        elif kind == _STRUCT:
            fields[number], offset = _parse_struct(data, offset)
        elif kind == _BINARY:
            size, offset = _parse_varint(data, offset)
            offset += size
        elif kind in (_BYTE, _DOUBLE):
            offset += 1 if kind == _BYTE else 8
        elif kind not in (_TRUE, _FALSE):
            raise ValueError("unexpected field type in a page header")
    return fields, offset + 1


def _parse_zigzag(data: bytes, offset: int) -> tuple[int, int]:
    number, offset = _parse_varint(data, offset)
    return (number >> 1) ^ -(number & 1), offset


def _parse_varint(data: bytes, offset: int) -> tuple[int, int]:
    number = shift = 0
    while shift < 64:
        byte = data[offset]
        offset += 1
        number |= (byte & 0x7F) << shift
        if byte < 0x80:
            return number, offset
        shift += 7
    raise ValueError("unterminated varint")
