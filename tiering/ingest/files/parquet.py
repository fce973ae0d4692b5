"""Read a Parquet file as text, without losing digits."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pyarrow as pa
import pyarrow.compute as pc
from pyarrow import parquet

from tiering.ingest.files.sheet import BATCH_ROWS, Batch, Sheet, mapped


def parquet_sheet(path: Path) -> Sheet:
    """Open a Parquet file. Its row numbers, starting at 1, serve as line numbers."""
    names = [str(name) for name in parquet.read_schema(path).names]

    def batches(_skipped: int, _width: int) -> Iterator[Batch]:
        row = 1
        with mapped(path), parquet.ParquetFile(path) as file:
            for batch in file.iter_batches(BATCH_ROWS):
                arrays = [_text(column, name) for column, name in zip(batch.columns, names, strict=True)]
                lines = pa.array(range(row, row + batch.num_rows), pa.int64())
                yield lines, pa.RecordBatch.from_arrays(arrays, names=[str(n) for n in range(len(names))])
                row += batch.num_rows

    return Sheet(path.name, path, "Parquet", "", (tuple(names),), batches)


def _text(array: pa.Array, name: str) -> pa.Array:
    kind = array.type
    if pa.types.is_dictionary(kind):
        array = array.dictionary_decode()
        kind = array.type
    if pa.types.is_timestamp(kind):
        if kind.tz and kind.tz not in ("UTC", "+00:00"):
            return pc.strftime(array.cast(pa.timestamp("us", kind.tz)), "%Y-%m-%d %H:%M:%S%z")  # keeps the local date
        text = array.cast(pa.timestamp("us")).cast(pa.string())  # fails rather than truncate nanoseconds
        return pc.binary_join_element_wise(text, "Z", "") if kind.tz else text
    if pa.types.is_nested(kind) or pa.types.is_binary(kind) or pa.types.is_large_binary(kind):
        # The column may be unused, so do not fail here. The placeholder shows its type in any later error.
        return pa.array([f"({kind})"] * len(array), pa.string())
    return array.cast(pa.string())
