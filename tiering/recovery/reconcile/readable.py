"""Read a time range from all tiers as a query would, and count and checksum its rows. This module only reads."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from contextlib import ExitStack
from itertools import chain

import pyarrow as pa
from psycopg2 import sql
from psycopg2.extensions import connection as Connection

from tiering.lifecycle import compared_columns
from tiering.lifecycle.documents import (
    deduplicate_batches,
    hot_collection,
    read_file_batches,
    warm_collection,
    without_ids,
)
from tiering.lifecycle.lake import fingerprint_file
from tiering.lifecycle.schema import is_dropped, read_layout
from tiering.lifecycle.tables import ColdCopy, open_stored_unit
from tiering.model import Dataset, Fingerprint, Form, Tier, Unit
from tiering.stores.arrow.types import columns_in_file
from tiering.stores.bson.batches import hash_batches
from tiering.stores.key_set import KeySet
from tiering.stores.ledger.records import UnitRecord
from tiering.stores.ledger.superseded import list_superseded
from tiering.stores.opening import Stores
from tiering.stores.parquet.file import read_parquet_batches
from tiering.stores.postgres import partitions
from tiering.stores.postgres.connection import fetch_value, identifier
from tiering.stores.postgres.copy import read_batches
from tiering.stores.postgres.enum_columns import list_enum_columns
from tiering.stores.postgres.rows.children import hot_relation


def count_hot_rows(stores: Stores, dataset: Dataset, units: Sequence[Unit]) -> list[int]:
    """Count the rows of each time range in the hot tier, including those in holding tables."""
    if not units:
        return []
    if dataset.form is Form.DOCUMENTS:
        return [hot_collection(stores, dataset).count(unit) for unit in units]
    counts = []
    with stores.hot.transaction("count", dataset.name, read_only=True) as connection:
        relations = _list_hot_relations(stores, connection, dataset)
        for unit in units:
            where = partitions.unit_condition(unit, dataset)
            terms = [sql.SQL("(SELECT count(*) FROM {} WHERE {})").format(table, where) for table in relations]
            counts.append(fetch_value(connection, sql.SQL(" + ").join([sql.SQL("SELECT 0"), *terms])))
    return counts


def measure_range(stores: Stores, dataset: Dataset, unit: Unit, record: UnitRecord | None) -> Fingerprint:
    """Return the fingerprint of the newest version of each row in a time range. `record` is its moved copy."""
    if record and record.tier is Tier.EXPIRED:
        record = None
    if dataset.form is Form.DOCUMENTS:
        return _measure_documents(stores, dataset, unit, record)
    return _measure_rows(stores, dataset, unit, record)


def _measure_documents(stores: Stores, dataset: Dataset, unit: Unit, record: UnitRecord | None) -> Fingerprint:
    sources = [hot_collection(stores, dataset).read(unit)]
    if record:
        sources.append(warm_collection(stores, dataset).read(unit))
    if record and record.tier is Tier.COLD:
        with stores.warm.transaction("list superseded of", dataset.name, read_only=True) as connection:
            hidden_ids = {document.key for document in list_superseded(connection, dataset.name, unit.begin)}
        sources.append(without_ids(batch, hidden_ids) for batch in read_file_batches(stores, dataset, record))
    return hash_batches(deduplicate_batches(chain(*sources), stores.scratch_dir))


def _measure_rows(stores: Stores, dataset: Dataset, unit: Unit, record: UnitRecord | None) -> Fingerprint:
    columns = compared_columns(dataset, read_layout(stores, dataset).live)
    with ExitStack() as stack:
        moved_batches: Iterable[pa.RecordBatch] = ()
        copy = stack.enter_context(open_stored_unit(stores, dataset, record, columns)) if record else None
        if isinstance(copy, ColdCopy):
            columns = tuple(columns_in_file(copy.file, columns))
            moved_batches = read_parquet_batches(copy.file, columns)
        elif copy:
            # A renamed label changes the checksum of warm rows, but not the rows.
            enum_names = {name for name, *_ in list_enum_columns(copy.source, partitions.warm_parent(dataset.name))}
            columns = tuple(column for column in columns if column.name not in enum_names - set(dataset.key))
            moved_batches = read_batches(copy.source, copy.relation, columns)

        hot = stack.enter_context(stores.hot.transaction("read", unit.name, read_only=True))
        where = partitions.unit_condition(unit, dataset)
        relations = _list_hot_relations(stores, hot, dataset)
        hot_batches = chain.from_iterable(read_batches(hot, table, columns, where=where) for table in relations)
        batches: Iterable[pa.RecordBatch] = chain(hot_batches, moved_batches)
        if not dataset.append_only:
            batches = _without_replaced_rows(stores, dataset, hot_batches, moved_batches)
        return fingerprint_file(dataset, batches, columns)


def _list_hot_relations(stores: Stores, connection: Connection, dataset: Dataset) -> list[sql.Composable]:
    """List the tables that have a dataset's unmoved rows. An earlier table has the newer version of a row."""
    names = [partitions.late_partition(connection, dataset)] if dataset.parent else []
    names.append(partitions.sealed_parent(dataset.name))
    relations: list[sql.Composable] = [] if is_dropped(stores, dataset) else [hot_relation(connection, dataset)]
    return relations + [identifier(name) for name in names if partitions.relation_exists(connection, name)]


def _without_replaced_rows(
    stores: Stores, dataset: Dataset, hot_batches: Iterable[pa.RecordBatch], moved_batches: Iterable[pa.RecordBatch]
) -> Iterator[pa.RecordBatch]:
    hot_keys = KeySet(stores.scratch_dir)
    for batch in hot_batches:
        keys = _encode_keys(dataset, batch)
        yield _without_keys(batch, keys, hot_keys)
        hot_keys.update(keys)
    for batch in moved_batches:
        yield _without_keys(batch, _encode_keys(dataset, batch), hot_keys) if hot_keys else batch


def _encode_keys(dataset: Dataset, batch: pa.RecordBatch) -> list[bytes]:
    columns = []
    for name in dataset.key:
        column = batch[name]
        if pa.types.is_timestamp(column.type) or pa.types.is_date(column.type):  # Python's types end at the year 9999
            column = column.cast(pa.int64() if column.type.bit_width == 64 else pa.int32())
        columns.append(column.to_pylist())
    return [repr(key).encode() for key in zip(*columns, strict=True)]


def _without_keys(batch: pa.RecordBatch, keys: Sequence[bytes], unwanted: KeySet) -> pa.RecordBatch:
    found_keys = unwanted & keys
    return batch.filter([key not in found_keys for key in keys]) if found_keys else batch
