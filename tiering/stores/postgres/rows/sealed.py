"""Manage the holding tables that receive rows while they are moved out of the application's tables in batches.

There are two kinds of holding table. A *sealed* table holds the rows of one time range while that range is being moved.
A *late* table holds the rows of a child table whose parent rows have been moved, until the child rows are moved too.
Functions that take a connection run in the caller's transaction.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence

import psycopg2
from psycopg2 import sql
from psycopg2.extensions import connection as Connection

from tiering.model import Column, Dataset, Unit
from tiering.stores.postgres import partitions
from tiering.stores.postgres.connection import (
    LOCK_TIMEOUT_MS,
    Postgres,
    column_list,
    execute,
    execute_format,
    fetch,
    fetch_value,
    identifier,
)
from tiering.stores.postgres.locks import lock_exclusively
from tiering.stores.postgres.owner_partitions import fence_version
from tiering.stores.postgres.pieces import split_relation
from tiering.stores.postgres.rows.children import foreign_key

_DELETABLE = "ALTER TABLE {} REPLICA IDENTITY FULL"
"""SQL that permits DELETE on a table without a primary key, which a publication FOR ALL TABLES would forbid."""

_NEVER_ANALYZE = "autovacuum_analyze_threshold=2147483647"
"""A storage parameter that keeps autovacuum from analyzing a table. It also marks the tables that Tiering has set."""

_ALL_ROWS = sql.SQL("true")

_WITHHELD = "Rows that their table refuses. See `tiering withheld --help`."


def create_companions(connection: Connection, dataset: Dataset, columns: Sequence[Column]) -> list[str]:
    """Create the tables that hold a dataset's rows during moves, unless they exist, and return their names.

    These are the partitioned table `hot.<dataset>_sealed` and, for a child dataset, `hot.<dataset>_late`. They get none
    of the application's defaults, constraints or indexes, so they do not depend on its sequences or functions.
    """
    columns_sql = sql.SQL(", ").join(
        sql.SQL("{} {}" if c.nullable else "{} {} NOT NULL").format(sql.Identifier(c.name), sql.SQL(c.pg_type))
        for c in columns
    )
    sealed_table = partitions.sealed_parent(dataset.name)
    if not partitions.relation_exists(connection, sealed_table):
        time = sql.Identifier(dataset.time_column)
        execute_format(connection, "CREATE TABLE {} ({}) PARTITION BY RANGE ({})", sealed_table, columns_sql, time)
        partitions.copy_collations(connection, sealed_table, dataset.table)
    if not dataset.parent:
        return [sealed_table]
    late_table = partitions.late_partition(connection, dataset)
    if not partitions.relation_exists(connection, late_table):
        key = column_list(list(dict.fromkeys((dataset.time_column, *dataset.key))))
        execute_format(connection, "CREATE TABLE {} (LIKE {})", late_table, sealed_table)
        index_kind = sql.SQL("INDEX" if dataset.append_only else "UNIQUE INDEX")
        execute_format(connection, "CREATE {} ON {} ({})", index_kind, late_table, key)
        execute_format(
            connection, "CREATE INDEX ON {} ({})", late_table, column_list(foreign_key(connection, dataset).columns)
        )
        execute_format(connection, _DELETABLE, late_table)
    return [sealed_table, late_table]


def create_sealed(connection: Connection, dataset: Dataset, unit: Unit, *, postpones_autovacuum: bool = False) -> str:
    """Create the holding table for a time range's rows during their move, and return its name.

    The table starts out writable and without indexes, and its rows are visible to queries.
    `postpones_autovacuum` keeps autovacuum from processing the new rows, which is wasted work if the table is dropped
    soon. Autovacuum is not disabled, because it must still remove deleted rows, such as those of an erasure.
    """
    table = partitions.hot_partition(unit)
    parent = partitions.sealed_parent(dataset.name)
    lock_exclusively(connection, parent)
    partitions.create_partition(connection, table, parent, unit, dataset)
    statement = _DELETABLE
    if postpones_autovacuum:
        statement += f""", SET (autovacuum_vacuum_insert_threshold = -1,
                                toast.autovacuum_vacuum_insert_threshold = -1, {_NEVER_ANALYZE})"""
    execute_format(connection, statement, table)
    return table


def resume_autovacuum(connection: Connection, dataset: Dataset, table: str = "") -> None:
    """Revert `postpones_autovacuum` on a dataset's holding tables and warm partitions, or only on `table`."""
    query = """SELECT nspname || '.' || relname FROM pg_inherits JOIN pg_class c ON c.oid = inhrelid
               JOIN pg_namespace n ON n.oid = relnamespace
               WHERE inhparent IN (to_regclass(%s), to_regclass(%s)) AND %s = ANY(reloptions)"""
    parents = partitions.sealed_parent(dataset.name), partitions.warm_parent(dataset.name)
    statement = """SET LOCAL lock_timeout = {}; ALTER TABLE IF EXISTS {} RESET (autovacuum_vacuum_insert_threshold,
                       toast.autovacuum_vacuum_insert_threshold, autovacuum_analyze_threshold)"""
    for (name,) in fetch(connection, query, (*map(partitions.regclass, parents), _NEVER_ANALYZE)):
        if not table or name == table:
            execute_format(connection, statement, sql.Literal(LOCK_TIMEOUT_MS), name)


def seal_late_table(connection: Connection, child: Dataset, unit: Unit) -> str:
    """Transfer a time range's child rows from the child's waiting table to a new table for their move. Return its name.

    The application's tables are not touched.
    """
    table = create_sealed(connection, child, unit)
    late_table = partitions.late_partition(connection, child)
    columns = column_list([name for name, _, _ in partitions.described_columns(connection, late_table)])
    statement = "WITH taken AS (DELETE FROM {} WHERE {} RETURNING *) INSERT INTO {} ({}) TABLE taken"
    execute_format(connection, statement, late_table, partitions.unit_condition(unit, child), table, columns)
    return table


def allow_writes(connection: Connection, table: str) -> None:
    """Allow writes again to a table that was made read-only for a move."""
    execute_format(connection, "DROP TRIGGER IF EXISTS sealed_rows ON {}", table)
    # Any other table comment must stay, because it keeps a conversion from being applied twice.
    if is_withheld(connection, table):
        execute_format(connection, "COMMENT ON TABLE {} IS NULL", table)
    execute_format(connection, _DELETABLE, table)


def mark_withheld(connection: Connection, table: str) -> None:
    """Mark a holding table, in its comment, as containing only rows that the application's table refused to take back.

    The comment distinguishes these rows from rows that were never tried. `allow_writes` removes it.
    """
    execute_format(connection, "COMMENT ON TABLE {} IS {}", table, sql.Literal(_WITHHELD))


def is_withheld(connection: Connection, table: str) -> bool:
    """Return whether a table is marked as containing only rows that the application's table refused to take back."""
    return partitions.read_comment(connection, table) == _WITHHELD


def add_primary_key(connection: Connection, table: str, dataset: Dataset) -> bool:
    """Add the dataset's key as a table's primary key, unless a unique index already enforces it.

    Return False if the dataset has no key (it is append-only), or if the rows violate the key.
    """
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


def count_rows(
    database: Postgres,
    dataset: Dataset,
    table: str,
    where: sql.Composable = _ALL_ROWS,
    wait: Callable[[], None] = lambda: None,
) -> int:
    """Count a table's rows that match `where`, using a separate short transaction for each range of pages.

    `wait` is called before each range. In `where`, the table's alias is the dataset's name.
    """
    split = split_relation(database, identifier(table), table)
    select = sql.SQL("SELECT count(*) FROM {} {} WHERE {} AND ").format(
        identifier(table), sql.Identifier(dataset.name), where
    )
    row_count = 0
    for piece in split.pieces:
        wait()
        with database.transaction("count rows of", table) as connection:
            split.prefer_range_scan(connection)
            row_count += fetch_value(connection, select + piece.condition)
    return row_count


def drop_drained_table(database: Postgres, dataset: Dataset, table: str) -> bool:
    """Drop a large holding table if all its rows have been removed, and return whether it was dropped.

    Scanning many empty pages takes long. Unlike `drop_if_empty`, this function does that before it takes the lock that
    blocks readers.
    """
    with database.transaction("drop", table, lock_timeout_ms=LOCK_TIMEOUT_MS) as connection:
        partitions.block_writes(connection, table)
        version = fence_version(connection, table)
    is_empty = not count_rows(database, dataset, table)
    with database.transaction("drop", table, lock_timeout_ms=LOCK_TIMEOUT_MS) as connection:
        partitions.lock_table(connection, table, "SHARE UPDATE EXCLUSIVE")  # makes autovacuum yield
        lock_exclusively(connection, partitions.sealed_parent(dataset.name), table)
        # The count is still valid only if the write fence has not been lifted since.
        if is_empty and fence_version(connection, table) == version:
            partitions.drop(connection, table)
            return True
        allow_writes(connection, table)
        return False


def drop_if_empty(connection: Connection, dataset: Dataset, table: str) -> bool:
    """Drop a move's holding table if it has no rows, and return whether it was dropped."""
    if partitions.has_rows(connection, table):
        return False
    lock_exclusively(connection, partitions.sealed_parent(dataset.name), table)
    # A row may have been inserted before the lock was granted.
    if is_empty := not partitions.has_rows(connection, table):
        partitions.drop(connection, table)
    return is_empty
