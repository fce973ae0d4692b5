"""Let an application's migration drop a PostgreSQL enum type that Tiering's own tables and views also use.

PostgreSQL refuses to drop a type that is in use. This module implements `tiering enum-migration begin` and `end`, which
are run before and after the migration. Each command changes a database in a single transaction, so it can safely be
killed and repeated.
"""

from __future__ import annotations

from dataclasses import replace

from psycopg2.extensions import connection as Connection

from tiering.lifecycle import install
from tiering.lifecycle.schema.columns import read_layout
from tiering.lifecycle.schema.guards import guard_column_types
from tiering.lifecycle.schema.live_view import suspend_view
from tiering.lifecycle.tables.saved_file import unpack_saved_file
from tiering.model import Dataset
from tiering.model.columns import without_schema
from tiering.stores.advisory_locks import Lock
from tiering.stores.ledger.columns import known_columns, put_columns, tagged_columns
from tiering.stores.ledger.table_evidence import read_state
from tiering.stores.opening import Stores
from tiering.stores.postgres import enum_columns, partitions
from tiering.stores.postgres.connection import LOCK_TIMEOUT_MS, take_advisory_lock
from tiering.stores.postgres.hypertables.compressed_copy import expand_copy


def begin_migration(stores: Stores) -> list[str]:
    """Change the enum columns of Tiering's tables to text, and stop table moves. Return the affected datasets."""
    stores.ownership.require("begin a migration")
    datasets = _list_installed_tables(stores)
    changed_names = set()
    with stores.warm.transaction("read", "columns", read_only=True) as ledger:
        known = {dataset.name: known_columns(ledger, dataset.name)[1] for dataset in datasets}
        states = {dataset.name: read_state(ledger, dataset.name)[1] for dataset in datasets}
    for database in install.list_databases(stores):
        with database.transaction("begin a migration of", database.name, lock_timeout_ms=LOCK_TIMEOUT_MS) as connection:
            take_advisory_lock(connection, Lock.INSTALL)
            tables = enum_columns.list_detached_tables(connection)
            for table in tables:
                if enum_columns.list_enum_columns(connection, table):
                    expand_copy(connection, table)
                    unpack_saved_file(stores, connection, table)
            recorded_names = dict[str, str]()
            for dataset in datasets:
                companions = _list_companions(connection, dataset)
                tables += companions
                if columns := enum_columns.list_enum_columns(connection, companions[0]):
                    names = tagged_columns(connection, companions[0])
                    types = {names.get(column.field_id): column.pg_type for column in known[dataset.name]}
                    recorded_names |= {enum: types.get(name, enum).removesuffix("[]") for name, enum, _ in columns}
                    suspend_view(connection, dataset)
                    changed_names.add(dataset.name)
            enum_columns.change_to_text(connection, tables, recorded_names)
            for dataset in datasets:
                guard_column_types(connection, dataset, states[dataset.name])
    return sorted(changed_names)


def end_migration(stores: Stores) -> list[str]:
    """Restore the application's current types in Tiering's tables and views, and resume moves. Return the datasets.

    Raises:
        IncompatibleColumns: the migration has ended, but moved rows need a conversion, as for a removed label.
    """
    stores.ownership.require("end a migration")
    datasets = _list_installed_tables(stores)
    unfit_enums = set[str]()
    for database in install.list_databases(stores):
        with database.transaction("check enums in", database.name, read_only=True) as connection:
            unfit_enums |= enum_columns.find_unfit_enums(connection)
    for dataset in datasets:
        _record_as_text(stores, dataset, unfit_enums)
    for database in install.list_databases(stores):
        with database.transaction("end the migration of", database.name, lock_timeout_ms=LOCK_TIMEOUT_MS) as connection:
            take_advisory_lock(connection, Lock.INSTALL)
            enum_columns.change_back(connection, unfit_enums)
    for dataset in datasets:
        install.install_dataset(stores, dataset)
    for dataset in datasets:
        read_layout(stores, dataset).require_compatible()
    return [dataset.name for dataset in datasets]


def _record_as_text(stores: Stores, dataset: Dataset, enums: set[str]) -> None:
    """Record that the columns with these enum types stay `text` from now on, as they already are in Parquet files."""
    with stores.warm.transaction("record columns of", dataset.name) as ledger:
        take_advisory_lock(ledger, Lock.COLUMNS.format(dataset.name))
        source, columns = known_columns(ledger, dataset.name)
        for column in columns:
            enum = column.pg_type.removesuffix("[]")
            if enum in enums or without_schema(enum) in enums:
                pg_type = "text[]" if column.pg_type.endswith("[]") else "text"
                put_columns(ledger, dataset.name, source, [replace(column, pg_type=pg_type)])


def _list_installed_tables(stores: Stores) -> list[Dataset]:
    datasets = [dataset for dataset in stores.policies.datasets if dataset.is_tiered]
    with stores.warm.transaction("list", "warm tables", read_only=True) as connection:
        datasets = [d for d in datasets if partitions.relation_exists(connection, partitions.warm_parent(d.name))]
        # Without recorded columns, the dataset was never installed and a table of that name is the owner's.
        return [d for d in datasets if known_columns(connection, d.name)[1]]


def _list_companions(connection: Connection, dataset: Dataset) -> list[str]:
    name = dataset.name
    tables = [partitions.sealed_parent(name), partitions.warm_parent(name), partitions.compressed_parent(name)]
    if dataset.parent:
        tables.append(partitions.late_partition(connection, dataset))
    return partitions.existing_relations(connection, tables)
