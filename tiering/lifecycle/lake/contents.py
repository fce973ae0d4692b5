"""Convert and checksum Arrow batches from a Parquet file, which holds either table rows or MongoDB documents."""

from __future__ import annotations

from collections.abc import Iterable

import numpy as np
import pyarrow as pa

from tiering.model import FINGERPRINT_VERSION, Column, Dataset, Fingerprint, Form
from tiering.stores.bson.batches import RawBatch, hash_batches
from tiering.stores.bson.columns import RAW_COLUMN
from tiering.stores.postgres import fingerprint as pghash


def as_raw_batch(column: pa.Array) -> RawBatch:
    """Wrap the raw BSON column of a Parquet file as a batch of documents, without copying the data."""
    _, offsets, data = column.buffers()
    ends = np.frombuffer(offsets, np.int32)[column.offset : column.offset + len(column) + 1].astype(np.int64)
    return RawBatch(memoryview(data), ends)


def fingerprint_file(
    dataset: Dataset, batches: Iterable[pa.RecordBatch], columns: tuple[Column, ...], version: int = FINGERPRINT_VERSION
) -> Fingerprint:
    """Compute the checksum of a Parquet file's batches: of the raw BSON for documents, or of `columns` for table
    rows.
    """
    if dataset.form is Form.DOCUMENTS:
        return hash_batches(as_raw_batch(batch.column(RAW_COLUMN)) for batch in batches)
    return pghash.fingerprint_batches(batches, columns, dataset.key, version)
