"""Infer the key and time settings under which a dataset's rows were moved. Releases before 0.4.0 did not save them.

The policy may have been edited since the rows were moved. If the moved data does not reveal a setting, such as the time
zone or the parent table, its current value is assumed. The next installation saves the result.

This module only reads. It is not a numbered step, because a standby and the Python client need the answer too.
"""

from __future__ import annotations

import logging
from collections.abc import Mapping, Sequence
from dataclasses import replace

from psycopg2.extensions import connection as Connection

from tiering import errors
from tiering.model import Dataset, Form, LakeColumn, StorageClass, Tier
from tiering.model.definition import Definition, PinnedColumn
from tiering.stores.bson.columns import TIME_FIELD_ID
from tiering.stores.ledger.columns import find_table_by_identity, known_columns, tagged_columns, without_timeline
from tiering.stores.ledger.definitions import count_dependent_units
from tiering.stores.ledger.object_checks import LiveObject
from tiering.stores.ledger.records import UnitRecord
from tiering.stores.opening import Stores
from tiering.stores.postgres import partitions
from tiering.stores.postgres.rows.catalog import read_primary_key

log = logging.getLogger(__name__)


def infer_definition(stores: Stores, dataset: Dataset, present: Definition, names: Mapping[str, str]) -> Definition:
    """Return the definition under which the rows of a dataset without a saved one were moved, or else `present`.

    `names` maps the columns' rename-proof identifiers to their current names.
    """
    if dataset.form is Form.TABLE:
        return _recover_table(stores, dataset, present, names)
    return _recover_documents(stores, dataset, present) if dataset.form is Form.DOCUMENTS else present


def _recover_table(stores: Stores, dataset: Dataset, present: Definition, names: Mapping[str, str]) -> Definition:
    """Infer the source table, key and time column with which a PostgreSQL dataset's rows were moved."""
    with stores.warm.transaction("read the columns of", dataset.name, read_only=True) as connection:
        if not partitions.relation_exists(connection, "tiering.lake_column"):
            return present
        source, lake_columns = known_columns(connection, dataset.name)
        key = _read_pinned_columns(connection, partitions.warm_parent(dataset.name), source, lake_columns, is_key=True)
        has_moved = bool(count_dependent_units(connection, dataset.name, in_lake=False, all_trash=False))
    if not lake_columns or dataset.parent:  # a child's time is checked with its parent's
        return present

    with stores.hot.transaction("inspect", dataset.name, read_only=True) as connection:
        table = find_table_by_identity(connection, source)
        time_columns = _read_pinned_columns(
            connection, partitions.sealed_parent(dataset.name), source, lake_columns, is_key=False
        )

    definition = replace(present, time_column=time_columns[0] if time_columns else present.time_column)
    if table:
        definition = replace(definition, source=table, source_identity=without_timeline(source))
    if dataset.append_only:
        return replace(definition, key=key)
    # The warm table has the key of the first installation, but the rows may have moved under the policy's key.
    # A lake file's fingerprint depends on the key, and so shows which one was used.
    is_other_key = tuple(names.get(column.identity, column.name) for column in key) != dataset.key
    if key and is_other_key and (not has_moved or _has_other_fingerprint(stores, dataset)):
        if dataset.table_key and key[-1] == definition.time_column:
            key = key[:-1]
        definition = replace(definition, key=key)
    return definition


def _read_pinned_columns(
    connection: Connection, table: str, source: str, lake_columns: Sequence[LakeColumn], *, is_key: bool
) -> tuple[PinnedColumn, ...]:
    """Return the hot columns that form the primary key (if `is_key`) or partition key of one of Tiering's tables."""
    if is_key:
        names = read_primary_key(connection, table)
    else:
        names = list(filter(None, [partitions.partition_column(connection, table)]))
    names_by_id = tagged_columns(connection, table)
    table_identity = without_timeline(source)
    columns = {
        names_by_id.get(column.field_id, column.name): PinnedColumn(column.name, f"{table_identity}/{column.attnum}")
        for column in lake_columns
    }
    return tuple(columns.get(name, PinnedColumn(name)) for name in names)


def _readable_units(stores: Stores, dataset: Dataset) -> list[UnitRecord]:
    records = stores.ledger.units(dataset.name)
    return [
        record
        for record in records
        if record.tier is Tier.COLD and record.storage_class is not StorageClass.DEEP_ARCHIVE
    ]


def _has_other_fingerprint(stores: Stores, dataset: Dataset) -> bool:
    """Return whether the checksum of the dataset's smallest Parquet file was computed with a different key than the
    policy's.
    """
    # Deferred: planning must not import Arrow.
    from tiering.lifecycle.integrity import open_checked
    from tiering.lifecycle.schema import read_layout, recorded_fingerprint
    from tiering.stores.arrow.types import columns_in_file
    from tiering.stores.parquet.file import read_parquet_batches
    from tiering.stores.postgres.fingerprint import fingerprint_batches

    records = [record for record in _readable_units(stores, dataset) if record.fingerprint and record.row_count]
    record = min(records, key=lambda record: record.size_bytes, default=None)
    if record is None or record.fingerprint is None:
        return False
    with open_checked(stores, LiveObject.of_unit(record)) as file:
        file_columns = columns_in_file(file, read_layout(stores, dataset).stored)
        expected, columns = recorded_fingerprint(file, record.fingerprint, file_columns)
        if not set(dataset.key) <= {column.name for column in columns}:
            return True
        actual = fingerprint_batches(read_parquet_batches(file, columns), columns, dataset.key, expected.version)
    return bool(expected.differences(actual))


def _recover_documents(stores: Stores, dataset: Dataset, present: Definition) -> Definition:
    """Infer the settings under which a MongoDB dataset was moved, by reading the time field from its newest Parquet
    file.
    """
    with stores.warm.transaction("read the columns of", dataset.name, read_only=True) as connection:
        if not partitions.relation_exists(connection, "tiering.lake_column"):
            return present
        if not count_dependent_units(connection, dataset.name, in_lake=False, all_trash=False):
            return present
    for record in _readable_units(stores, dataset)[-1:]:
        from tiering.lifecycle.integrity import open_checked
        from tiering.stores.arrow.types import read_file_fields  # planning must not import Arrow

        try:
            with open_checked(stores, LiveObject.of_unit(record)) as file:
                name = read_file_fields(file)[TIME_FIELD_ID].name
            return present if name == dataset.time_column else replace(present, time_column=PinnedColumn(name))
        except errors.TieringError as exc:  # hot and warm documents do not need the lake
            log.info("definition not checked dataset=%s cause=%s", dataset.name, exc.cause)
    return present
