"""Interpret the batches of a lake file, which has either a table's rows or documents."""

from __future__ import annotations

from collections.abc import Iterable

import numpy as np
import pyarrow as pa

from tiering.model import FINGERPRINT_VERSION, Column, Dataset, Fingerprint, Form
from tiering.stores.bson.batches import RawBatch, hash_batches
from tiering.stores.bson.columns import RAW_COLUMN
from tiering.stores.postgres import fingerprint as pghash


def as_raw_batch(column: pa.Array) -> RawBatch:
    """View a lake file's raw BSON column as a batch, without copying."""
    _, offsets, data = column.buffers()
    ends = np.frombuffer(offsets, np.int32)[column.offset : column.offset + len(column) + 1].astype(np.int64)
    return RawBatch(memoryview(data), ends)


def fingerprint_file(
    dataset: Dataset, batches: Iterable[pa.RecordBatch], columns: tuple[Column, ...], version: int = FINGERPRINT_VERSION
) -> Fingerprint:
    """Fingerprint the batches of a lake file: its raw documents or, for a table, the given columns in `version`."""
    if dataset.form is Form.DOCUMENTS:
        return hash_batches(as_raw_batch(batch.column(RAW_COLUMN)) for batch in batches)
    return pghash.fingerprint_batches(batches, columns, dataset.key, version)
