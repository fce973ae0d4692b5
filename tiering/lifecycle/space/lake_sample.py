"""Estimate how large rows will be on S3, by writing a sample to Parquet in memory. This module is slow to import."""

from __future__ import annotations

import io
from collections.abc import Iterable, Sequence
from contextlib import closing

import pyarrow as pa

from tiering.lifecycle.plan.columns import plan_columns
from tiering.lifecycle.plan.space import RowSizes
from tiering.lifecycle.stores.table_space import TableSample
from tiering.model import Column, Dataset
from tiering.model.document_time import time_field
from tiering.stores.bson.columns import document_columns
from tiering.stores.bson.typed import to_lake_batch
from tiering.stores.mongo.documents import MongoDatabase
from tiering.stores.parquet.file import write_parquet
from tiering.stores.postgres import copy as pgcopy
from tiering.stores.postgres import partitions
from tiering.stores.postgres.connection import LOCK_TIMEOUT_MS, Postgres, execute, map_errors

SAMPLE_BYTES = 16 << 20


def size_table_rows(database: Postgres, dataset: Dataset, sample: TableSample) -> RowSizes:
    """Return a table sample's row sizes, adding the size that its rows have in Parquet."""
    with closing(database.connect("sample")) as connection, map_errors("sample", sample.table):
        execute(connection, "SET lock_timeout = %s", (LOCK_TIMEOUT_MS,))
        columns = plan_columns(partitions.described_columns(connection, sample.table))
        batches = pgcopy.read_batches(connection, sample.rows, columns, subject=sample.table)
        return RowSizes(sample.table_bytes, sample.key_bytes, *_measure_file(dataset, batches, columns))


def size_documents(server: MongoDatabase, collection: str, dataset: Dataset) -> RowSizes:
    """Estimate the Parquet size of documents from the first documents in the collection with a valid time."""
    documents = server.read_matching(collection, {"$nor": [time_field(dataset).undated_filter()]})
    batches = (to_lake_batch(batch, dataset)[0] for batch in documents)
    return RowSizes(0.0, 0.0, *_measure_file(dataset, batches, document_columns(dataset)))


def _measure_file(dataset: Dataset, batches: Iterable[pa.RecordBatch], columns: Sequence[Column]) -> tuple[float, int]:
    """Return a Parquet file's bytes per row, and its fixed overhead, which is measured on a file of one row."""
    sample: list[pa.RecordBatch] = []
    for batch in batches:
        sample.append(batch)
        if sum(part.nbytes for part in sample) >= SAMPLE_BYTES:
            break
    if (row_count := sum(map(len, sample))) < 2:
        return 0.0, 0
    names = [column.name for column in columns]  # a child's table lacks the time that it inherits
    order = [name for name in dataset.sort or dataset.key if name in names] or names[:1]
    all_bytes = write_parquet(sample, columns, order, io.BytesIO()).size_bytes
    first_bytes = write_parquet([sample[0].take([0])], columns, order, io.BytesIO()).size_bytes
    return max(1, all_bytes - first_bytes) / (row_count - 1), first_bytes
