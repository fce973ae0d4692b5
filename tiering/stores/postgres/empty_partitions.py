"""List, mark and drop partitions that were created in advance but never received rows.

`lifecycle/sweep/` decides which partitions to drop.
"""

from __future__ import annotations

from collections.abc import Collection
from datetime import datetime

from psycopg2 import sql
from psycopg2.extensions import connection as Connection

from tiering.stores.postgres.connection import execute, execute_format, fetch, identifier
from tiering.stores.postgres.partitions import regclass

NOTE = "without a row at "
"""The start of the table comment with which Tiering notes when it saw that a partition was empty."""


def list_empty(connection: Connection, parent: str) -> dict[str, datetime | None]:
    """Map each of a table's physically empty partitions to the time at which it was noted as empty, or to None."""
    rows = fetch(
        connection,
        """SELECT n.nspname || '.' || c.relname, obj_description(c.oid, 'pg_class')
           FROM pg_inherits i JOIN pg_class c ON c.oid = i.inhrelid JOIN pg_namespace n ON n.oid = c.relnamespace
           WHERE i.inhparent = to_regclass(%s) AND c.relkind = 'r' AND pg_relation_size(c.oid) = 0""",
        (regclass(parent),),
    )
    return {
        name: datetime.fromisoformat(note.removeprefix(NOTE)) if note and note.startswith(NOTE) else None
        for name, note in rows
    }


def mark_empty(connection: Connection, tables: Collection[str], now: datetime) -> None:
    """Record in each table's comment that the table was empty at the time `now`."""
    note = sql.Literal(f"{NOTE}{now.isoformat()}")
    notes = [sql.SQL("COMMENT ON TABLE {} IS {}").format(identifier(table), note) for table in tables]
    execute(connection, sql.SQL("; ").join(notes))


def drop_empty(connection: Connection, parent: str, tables: Collection[str]) -> list[str]:
    """Drop those of the given partitions that are still empty, and return them.

    Locks the parent first, to prevent attaching and detaching. That also blocks readers and writers, so drop only a few
    at a time.
    """
    lock = sql.SQL("LOCK TABLE {} IN ACCESS EXCLUSIVE MODE")
    execute(connection, lock.format(sql.SQL("ONLY {}").format(identifier(parent))))
    if empty_tables := _still_empty(connection, parent, tables):
        execute(connection, lock.format(sql.SQL(", ").join(map(identifier, empty_tables))))
    # Check again: until that lock, a row could be inserted directly into a partition.
    if empty_tables := _still_empty(connection, parent, empty_tables):
        execute_format(connection, "DROP TABLE {}", sql.SQL(", ").join(map(identifier, empty_tables)))
    return empty_tables


def _still_empty(connection: Connection, parent: str, tables: Collection[str]) -> list[str]:
    return sorted(set(tables) & list_empty(connection, parent).keys())
