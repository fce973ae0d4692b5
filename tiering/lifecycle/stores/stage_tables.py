"""Reserve, identify and drop the PostgreSQL staging tables in which new copies of moved rows are built.

Functions that take a connection join the caller's transaction.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import AbstractContextManager

from psycopg2.extensions import connection as Connection

from tiering.stores.advisory_locks import Lock
from tiering.stores.postgres import owner_partitions, partitions
from tiering.stores.postgres.connection import Postgres, fetch_value
from tiering.stores.postgres.locks import lock_briefly


def hold_stage_table(database: Postgres, table: str, subject: str) -> AbstractContextManager[Callable[[], bool]]:
    """Reserve a staging table's name until the `with` block or the process ends. Raise LeaseHeld if it is already
    reserved.
    """
    return database.hold_session_lock(Lock.STAGE_TABLE.format(table), "stage", subject)


def is_held(connection: Connection, table: str) -> bool:
    """Return whether a process has reserved a staging table. If not, no process can reserve it until the transaction
    ends.
    """
    statement = "SELECT NOT pg_try_advisory_xact_lock_shared(hashtextextended(%s, 0))"
    return bool(fetch_value(connection, statement, (Lock.STAGE_TABLE.format(table),)))


def read_stamp(connection: Connection, table: str, like: str) -> object:
    """Lock a staging table against DDL, and return a value that changes if it is replaced or the table `like` is
    altered.
    """
    if not partitions.relation_exists(connection, table):
        return None
    partitions.lock_table(connection, table, "ACCESS SHARE")
    table_id = fetch_value(connection, "SELECT %s::regclass::oid", (partitions.regclass(table),))
    return table_id, partitions.numbered_columns(connection, like)


def limit_piece_bytes(connection: Connection, piece_bytes: int) -> int:
    """Return `piece_bytes`, capped by the PostgreSQL setting `tiering.piece_bytes` if that is set."""
    statement = "SELECT least(%s, pg_size_bytes(nullif(current_setting('tiering.piece_bytes', true), '')))"
    return int(fetch_value(connection, statement, (piece_bytes,)))


def drop_stage_table(connection: Connection, table: str) -> None:
    """Drop a staging table, if it exists."""
    # Dropping a foreign key also locks the application's table that it references, so the wait must be short.
    if referenced_tables := owner_partitions.referenced_tables(connection, table):
        lock_briefly(connection, table, *referenced_tables)
    partitions.drop(connection, table)
