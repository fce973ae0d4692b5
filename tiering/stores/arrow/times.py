"""A dataset's time column in Arrow, whatever its type (model/table_time.py)."""

from __future__ import annotations

import pyarrow as pa
import pyarrow.compute as pc

from tiering.model import Dataset
from tiering.model.document_time import MICROS_PER
from tiering.model.table_time import is_epoch


def row_times(batch: pa.RecordBatch, dataset: Dataset) -> pa.Array:
    """Return the times of a lake file's rows, as they compare with the bounds of units."""
    values = batch.column(dataset.time_column)
    if is_epoch(dataset):
        micros = pc.multiply(values, pa.scalar(MICROS_PER[dataset.time_format], pa.int64()))
        values = micros if pa.types.is_integer(micros.type) else pc.round(micros).cast(pa.int64())
    return values.cast(pa.timestamp("us", "UTC"))
