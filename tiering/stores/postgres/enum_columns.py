"""Temporarily change the enum columns of Tiering's tables to text, so that the application can drop the enums.

The table `tiering.text_column` lists a database's changed columns, and exists only until they are changed back.
Functions join the caller's transaction.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence

import psycopg2
from psycopg2 import sql
from psycopg2.extensions import connection as Connection

from tiering.stores.postgres import partitions
from tiering.stores.postgres.connection import execute, execute_format, fetch, fetch_value

END_HINT = "Run `tiering enum-migration end` once the application has migrated."

_ENUM_COLUMNS = """SELECT attname, e.oid::regtype::text, atttypid = e.typarray
                   FROM pg_attribute JOIN pg_type t ON t.oid = atttypid JOIN pg_type e ON e.oid IN (t.oid, t.typelem)
                   WHERE attrelid = to_regclass(%s) AND e.typtype = 'e' ORDER BY attnum"""
# A detached partition still has the owner's CHECK constraints and partial indexes, which may name labels.
_DROP_LABEL_USERS = """
    WITH tree AS (SELECT %(table)s::regclass::oid UNION SELECT relid FROM pg_partition_tree(%(table)s::regclass)),
         users AS (SELECT classid, objid FROM pg_depend JOIN pg_type e ON refobjid IN (e.oid, e.typarray)
                   WHERE refclassid = 'pg_type'::regclass AND typtype = 'e')
    SELECT format('ALTER TABLE %%s DROP CONSTRAINT %%I', conrelid::regclass, conname) FROM pg_constraint
    WHERE (tableoid, oid) IN (TABLE users) AND conrelid IN (TABLE tree) AND coninhcount = 0
    UNION ALL
    SELECT format('DROP INDEX %%s', indexrelid::regclass) FROM pg_index JOIN pg_class c ON c.oid = indexrelid
    WHERE (c.tableoid, c.oid) IN (TABLE users) AND indrelid IN (TABLE tree) AND NOT relispartition"""


def list_enum_columns(connection: Connection, table: str) -> list[tuple[str, str, bool]]:
    """List (column name, enum type, whether it is an array) for each of a table's enum columns."""
    return fetch(connection, _ENUM_COLUMNS, (partitions.regclass(table),))


def list_detached_tables(connection: Connection) -> list[str]:
    """List Tiering's detached tables: old copies kept for undo, and copies that are still being built."""
    statement = """SELECT schemaname || '.' || tablename FROM pg_tables
                   WHERE schemaname IN ('tier_trash', 'tiering_stage') ORDER BY 1"""
    return [name for (name,) in fetch(connection, statement)]


def is_migrating(connection: Connection) -> bool:
    """Return whether Tiering's enum columns are temporarily changed to text, so that the application can migrate its
    enums.
    """
    return partitions.relation_exists(connection, "tiering.text_column")


def change_to_text(connection: Connection, tables: Sequence[str], recorded_names: Mapping[str, str]) -> None:
    """Change the tables' enum columns to text, and record their types. This rewrites the tables.

    `recorded_names` maps each renamed enum to its earlier name.
    """
    create = """CREATE TABLE IF NOT EXISTS tiering.text_column (
                    relation text, name text, pg_type text NOT NULL, PRIMARY KEY (relation, name))"""
    execute(connection, create)
    for table in tables:
        if columns := list_enum_columns(connection, table):
            for (drop,) in fetch(connection, _DROP_LABEL_USERS, {"table": partitions.regclass(table)}):
                execute(connection, drop)
        for name, enum, is_array in columns:
            suffix = "[]" if is_array else ""
            record = (table, name, recorded_names.get(enum, enum) + suffix)
            execute(connection, "INSERT INTO tiering.text_column VALUES (%s, %s, %s)", record)
            _change_type(connection, table, name, "text" + suffix)


def find_unfit_enums(connection: Connection) -> set[str]:
    """Return the enums to which Tiering's temporary text columns cannot be changed back.

    Such an enum no longer exists, or lacks a label that a row uses. Old copies that are only kept for undo are ignored.
    """
    columns = [column for column in _list_text_columns(connection) if not column[0].startswith("tier_trash.")]
    return {column[2].removesuffix("[]") for column in columns if not _can_cast(connection, *column)}


def change_back(connection: Connection, unfit_enums: Collection[str]) -> None:
    """Change each text column back to the type that now has its enum's name.

    A column remains text if its enum is in `unfit_enums`, or if its values cannot be cast.
    """
    for table, name, pg_type in _list_text_columns(connection):
        if pg_type.removesuffix("[]") not in unfit_enums and _can_cast(connection, table, name, pg_type):
            _change_type(connection, table, name, pg_type)
    execute(connection, "DROP TABLE IF EXISTS tiering.text_column")


def _list_text_columns(connection: Connection) -> list[tuple[str, str, str]]:
    columns = fetch(connection, "TABLE tiering.text_column ORDER BY 1, 2") if is_migrating(connection) else []
    return [column for column in columns if partitions.relation_exists(connection, column[0])]


def _can_cast(connection: Connection, table: str, column: str, pg_type: str) -> bool:
    if not fetch_value(connection, "SELECT to_regtype(%s)", (pg_type,)):
        return False
    statement = "SAVEPOINT try_cast; SELECT count({}::{}) FROM {}; RELEASE try_cast"
    try:
        execute_format(connection, statement, sql.Identifier(column), sql.SQL(pg_type), table)
    except psycopg2.DataError:
        execute(connection, "ROLLBACK TO try_cast")
        return False
    return True


def _change_type(connection: Connection, table: str, column: str, pg_type: str) -> None:
    statement = "ALTER TABLE {0} ALTER {1} DROP DEFAULT, ALTER {1} TYPE {2} USING {1}::{2}"
    execute_format(connection, statement, table, sql.Identifier(column), sql.SQL(pg_type))
