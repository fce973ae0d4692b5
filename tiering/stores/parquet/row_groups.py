"""Read a Parquet row group in batches of limited size, however large the row group is."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import IO

import pyarrow as pa
import pyarrow.parquet as pq

from tiering.stores.arrow.pages import iter_pages
from tiering.stores.arrow.sizes import BATCH_BYTES, split_batch
from tiering.upgrade.readers.long_values import iter_values
from tiering.upgrade.readers.oversized_groups import add_streamed_columns, find_oversized_chunks

_READ_ROWS = 16_384


def read_row_group(
    file: IO[bytes], parquet: pq.ParquetFile, number: int, names: Sequence[str]
) -> Iterator[pa.RecordBatch]:
    """Yield the named columns of one Parquet row group, in batches of limited size. `parquet` must be opened on `file`.

    Raises:
        CorruptCopy, OSError, ArrowException: the group is damaged.
    """
    chunks = find_oversized_chunks(parquet.metadata.row_group(number))
    streams = {name: iter_values(file, iter_pages(file, chunks[name], "lake file")) for name in names if name in chunks}
    other_names = [name for name in names if name not in streams]
    for batch in parquet.iter_batches(_READ_ROWS, [number], other_names, use_threads=False):
        if streams:
            yield from add_streamed_columns(
                batch, streams, pa.schema(map(parquet.schema_arrow.field, names)), BATCH_BYTES
            )
        else:
            yield from split_batch(batch)
