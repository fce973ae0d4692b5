"""Read the oversized Parquet row groups of releases up to 0.3, which sized groups by the mean row size.

`tiering compact` rewrites such files, but locked and backed-up files can return.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from itertools import islice
from typing import Any

import pyarrow as pa
import pyarrow.parquet as pq

OVERSIZED_BYTES = 48 << 20
"""The amount of text above which a row group with several rows counts as oversized."""


def has_oversized_groups(metadata: pq.FileMetaData) -> bool:
    """Return whether a Parquet file has a row group so large that query engines need a lot of memory to read it."""
    return any(find_oversized_chunks(metadata.row_group(number)) for number in range(metadata.num_row_groups))


def find_oversized_chunks(group: pq.RowGroupMetaData) -> dict[str, Any]:
    """Return an oversized row group's text and binary column chunks by name; an empty dict for a normal group."""
    if group.num_rows < 2 or group.total_byte_size <= OVERSIZED_BYTES:
        return {}
    all_chunks = map(group.column, range(group.num_columns))
    chunks = {c.path_in_schema: c for c in all_chunks if (c.physical_type, c.compression) == ("BYTE_ARRAY", "ZSTD")}
    return chunks if sum(chunk.total_uncompressed_size for chunk in chunks.values()) > OVERSIZED_BYTES else {}


def add_streamed_columns(
    batch: pa.RecordBatch, streams: Mapping[str, Iterator[bytes | None]], schema: pa.Schema, batch_bytes: int
) -> Iterator[pa.RecordBatch]:
    """Add large text or binary columns, which are read value by value from `streams`, to the other columns in `batch`.

    The complete rows are yielded in batches of about `batch_bytes`.
    """
    begin = 0
    for rows in _gather_rows(islice(zip(*streams.values(), strict=True), batch.num_rows), batch_bytes):
        values = dict(zip(streams, zip(*rows, strict=True), strict=True))
        others = batch.slice(begin, len(rows))
        arrays = [_build_array(values[f.name], f.type) if f.name in values else others[f.name] for f in schema]
        yield pa.RecordBatch.from_arrays(arrays, schema=schema)
        begin += len(rows)


def _gather_rows(
    rows: Iterator[tuple[bytes | None, ...]], batch_bytes: int
) -> Iterator[list[tuple[bytes | None, ...]]]:
    pending: list[tuple[bytes | None, ...]] = []
    pending_bytes = 0
    for row in rows:
        size = sum(len(value) for value in row if value)
        if pending and pending_bytes + size > batch_bytes:
            yield pending
            pending = []
            pending_bytes = 0
        pending.append(row)
        pending_bytes += size
    if pending:
        yield pending


def _build_array(values: Sequence[bytes | None], kind: pa.DataType) -> pa.Array:
    if pa.types.is_dictionary(kind):
        return _build_array(values, kind.value_type).dictionary_encode()
    return pa.array(values, pa.binary()).cast(kind)
