"""Read a Parquet row group in batches of limited size, however large the row group is."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from itertools import islice
from typing import IO, Any

import pyarrow as pa
import pyarrow.parquet as pq

from tiering.compat.long_values import iter_values
from tiering.stores.arrow.pages import iter_pages
from tiering.stores.arrow.sizes import BATCH_BYTES, split_batch

OVERSIZED_BYTES = 48 << 20
"""The amount of text above which a row group with several rows counts as oversized.

Such groups come from releases up to 0.3, which sized groups by the mean row size.
"""
_READ_ROWS = 16_384


def has_oversized_groups(metadata: pq.FileMetaData) -> bool:
    """Return whether a Parquet file has a row group so large that query engines need a lot of memory to read it."""
    return any(_oversized_chunks(metadata.row_group(number)) for number in range(metadata.num_row_groups))


def read_row_group(
    file: IO[bytes], parquet: pq.ParquetFile, number: int, names: Sequence[str]
) -> Iterator[pa.RecordBatch]:
    """Yield the named columns of one Parquet row group, in batches of limited size. `parquet` must be opened on `file`.

    Raises:
        CorruptCopy, OSError, ArrowException: the group is damaged.
    """
    chunks = _oversized_chunks(parquet.metadata.row_group(number))
    streams = {name: iter_values(file, iter_pages(file, chunks[name], "lake file")) for name in names if name in chunks}
    other_names = [name for name in names if name not in streams]
    for batch in parquet.iter_batches(_READ_ROWS, [number], other_names, use_threads=False):
        if streams:
            yield from _add_streamed_columns(batch, streams, pa.schema(map(parquet.schema_arrow.field, names)))
        else:
            yield from split_batch(batch)


def _oversized_chunks(group: pq.RowGroupMetaData) -> dict[str, Any]:
    """Return an oversized row group's text and binary column chunks by name; an empty dict for a normal group."""
    if group.num_rows < 2 or group.total_byte_size <= OVERSIZED_BYTES:
        return {}
    all_chunks = map(group.column, range(group.num_columns))
    chunks = {c.path_in_schema: c for c in all_chunks if (c.physical_type, c.compression) == ("BYTE_ARRAY", "ZSTD")}
    return chunks if sum(chunk.total_uncompressed_size for chunk in chunks.values()) > OVERSIZED_BYTES else {}


def _add_streamed_columns(
    batch: pa.RecordBatch, streams: Mapping[str, Iterator[bytes | None]], schema: pa.Schema
) -> Iterator[pa.RecordBatch]:
    """Add large text or binary columns, which are read value by value from `streams`, to the other columns in `batch`.

    The complete rows are yielded in batches of limited size.
    """
    begin = 0
    for rows in _gather_rows(islice(zip(*streams.values(), strict=True), batch.num_rows)):
        values = dict(zip(streams, zip(*rows, strict=True), strict=True))
        others = batch.slice(begin, len(rows))
        arrays = [_build_array(values[f.name], f.type) if f.name in values else others[f.name] for f in schema]
        yield pa.RecordBatch.from_arrays(arrays, schema=schema)
        begin += len(rows)


def _gather_rows(rows: Iterator[tuple[bytes | None, ...]]) -> Iterator[list[tuple[bytes | None, ...]]]:
    pending: list[tuple[bytes | None, ...]] = []
    pending_bytes = 0
    for row in rows:
        size = sum(len(value) for value in row if value)
        if pending and pending_bytes + size > BATCH_BYTES:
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
