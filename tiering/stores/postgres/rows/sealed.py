"""Our tables in the hot database that receive the rows. Functions join the caller's transaction."""

from __future__ import annotations

from collections.abc import Sequence

import psycopg2
from psycopg2 import sql
from psycopg2.extensions import connection as Connection

from tiering.model import Column, Dataset, Unit
from tiering.stores.postgres import partitions
from tiering.stores.postgres.connection import column_list, execute, execute_format, fetch_value
from tiering.stores.postgres.locks import lock_exclusively
from tiering.stores.postgres.rows.children import foreign_key

_DELETABLE = "ALTER TABLE {} REPLICA IDENTITY FULL"
"""Without it, a publication FOR ALL TABLES forbids DELETE from a table that has no primary key."""

_WITHHELD = "Rows that their table refuses. See `tiering withheld --help`."


def create_companions(connection: Connection, dataset: Dataset, columns: Sequence[Column]) -> list[str]:
    """Create the sealed parent, and a child's late table, unless they exist. Return their names.

    They have none of the owner's defaults, constraints or indexes, so they depend on no sequence or function.
    """
    columns_sql = sql.SQL(", ").join(
        sql.SQL("{} {}" if c.nullable else "{} {} NOT NULL").format(sql.Identifier(c.name), sql.SQL(c.pg_type))
        for c in columns
    )
    sealed_table, late_table = partitions.sealed_parent(dataset.name), partitions.late_partition(connection, dataset)
    if not partitions.relation_exists(connection, sealed_table):
        time = sql.Identifier(dataset.time_column)
        execute_format(connection, "CREATE TABLE {} ({}) PARTITION BY RANGE ({})", sealed_table, columns_sql, time)
        partitions.copy_collations(connection, sealed_table, dataset.table)
    if dataset.parent and not partitions.relation_exists(connection, late_table):
        key = column_list(list(dict.fromkeys((dataset.time_column, *dataset.key))))
        execute_format(connection, "CREATE TABLE {} (LIKE {})", late_table, sealed_table)
        index_kind = sql.SQL("INDEX" if dataset.append_only else "UNIQUE INDEX")
        execute_format(connection, "CREATE {} ON {} ({})", index_kind, late_table, key)
        execute_format(
            connection, "CREATE INDEX ON {} ({})", late_table, column_list(foreign_key(connection, dataset).columns)
        )
        execute_format(connection, _DELETABLE, late_table)
    return [sealed_table, late_table] if dataset.parent else [sealed_table]


def create_sealed(connection: Connection, dataset: Dataset, unit: Unit) -> str:
    """Create a unit's sealed table and return its name. It is writable, has no index, and is visible to readers."""
    table, parent = partitions.hot_partition(unit), partitions.sealed_parent(dataset.name)
    lock_exclusively(connection, parent)
    partitions.create_partition(connection, table, parent, unit, dataset)
    execute_format(connection, _DELETABLE, table)
    return table


def allow_writes(connection: Connection, table: str) -> None:
    """Allow writes to a sealed table again."""
    execute_format(connection, "DROP TRIGGER IF EXISTS sealed_rows ON {}", table)
    if is_withheld(connection, table):  # any other comment keeps a conversion from being applied twice
        execute_format(connection, "COMMENT ON TABLE {} IS NULL", table)
    execute_format(connection, _DELETABLE, table)


def mark_withheld(connection: Connection, table: str) -> None:
    """Record, until `allow_writes`, that every row of a sealed table was refused, and not merely never tried."""
    execute_format(connection, "COMMENT ON TABLE {} IS {}", table, sql.Literal(_WITHHELD))


def is_withheld(connection: Connection, table: str) -> bool:
    """Return whether a table has the mark of `mark_withheld`."""
    return partitions.read_comment(connection, table) == _WITHHELD


def add_primary_key(connection: Connection, table: str, dataset: Dataset) -> bool:
    """Give a table the dataset's key, unless it has it. Return False if there is none, or the rows violate it."""
    if dataset.append_only:
        return False
    if partitions.unique_key_covers(connection, table, dataset.key):
        return True
    index = sql.Identifier(fetch_value(connection, "SELECT 'key_' || replace(gen_random_uuid()::text, '-', '')"))
    execute(connection, "SAVEPOINT add_key")
    try:
        # In two steps, because only the short second one blocks readers.
        execute_format(connection, "CREATE UNIQUE INDEX {} ON {} ({})", index, table, column_list(dataset.key))
        execute_format(connection, "ALTER TABLE {} ADD PRIMARY KEY USING INDEX {}", table, index)
    except psycopg2.IntegrityError:
        execute(connection, "ROLLBACK TO SAVEPOINT add_key")
        return False
    return True


def drop_if_empty(connection: Connection, dataset: Dataset, table: str) -> bool:
    """Drop a sealed table that has no rows, and return whether it did."""
    if partitions.has_rows(connection, table):
        return False
    lock_exclusively(connection, partitions.sealed_parent(dataset.name), table)
    if is_empty := not partitions.has_rows(connection, table):
        partitions.drop(connection, table)
    return is_empty
