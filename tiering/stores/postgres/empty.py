"""Partitions without a row: made ahead of rows that never came. List them, note when they were seen so, drop them.

Does not: decide which may go (`lifecycle/sweep.py`).
"""

from __future__ import annotations

from collections.abc import Collection
from datetime import datetime

from psycopg2 import sql
from psycopg2.extensions import connection as Connection

from tiering.stores.postgres.connection import execute, fetch, identifier
from tiering.stores.postgres.partitions import regclass

NOTE = "without a row at "
"""Begins the comment on a partition that was seen so."""


def list_empty(connection: Connection, parent: str) -> dict[str, datetime | None]:
    """Return a table's partitions without a page → when that was noted, None if it was not."""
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


def note_empty(connection: Connection, tables: Collection[str], now: datetime) -> None:
    """Note on each table that it has no row now."""
    note = sql.Literal(f"{NOTE}{now.isoformat()}")
    notes = [sql.SQL("COMMENT ON TABLE {} IS {}").format(identifier(table), note) for table in tables]
    execute(connection, sql.SQL("; ").join(notes))


def drop_empty(connection: Connection, parent: str, tables: Collection[str]) -> list[str]:
    """Drop those of a table's partitions that still have no row, and name them.

    Locks the parent first: nobody attaches or detaches then. Whoever reads or writes it waits, so drop a few at a time.
    """
    lock = sql.SQL("LOCK TABLE {} IN ACCESS EXCLUSIVE MODE")
    execute(connection, lock.format(sql.SQL("ONLY {}").format(identifier(parent))))
    if empty := _still_empty(connection, parent, tables):
        execute(connection, lock.format(sql.SQL(", ").join(map(identifier, empty))))
    # Again: until that lock a row may come by a partition's own name.
    if empty := _still_empty(connection, parent, empty):
        execute(connection, sql.SQL("DROP TABLE {}").format(sql.SQL(", ").join(map(identifier, empty))))
    return empty


def _still_empty(connection: Connection, parent: str, tables: Collection[str]) -> list[str]:
    return sorted(set(tables) & list_empty(connection, parent).keys())
