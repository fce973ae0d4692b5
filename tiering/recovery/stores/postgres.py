"""Inspect a restored PostgreSQL database, for example to find out whether it is ready to accept commits.

Functions that take a connection run in the caller's transaction.
"""

from __future__ import annotations

from contextlib import closing

from psycopg2 import sql
from psycopg2.extensions import connection as Connection
from pydantic import SecretStr

from tiering import errors
from tiering.stores.postgres.connection import Postgres, fetch, fetch_value, identifier


def is_unavailable(url: SecretStr) -> bool:
    """Return whether PostgreSQL is down or still replaying WAL. A refused login does not count."""
    try:
        with (
            closing(Postgres(url, "PostgreSQL")) as database,
            database.transaction("inspect", "PostgreSQL", read_only=True),
        ):
            return False
    except errors.TieringError as exc:
        return isinstance(exc, errors.StoreUnavailable)


def trash_tables(connection: Connection) -> set[str]:
    """List the tables in the schema `tier_trash`, where Tiering keeps old copies for undo."""
    statement = "SELECT tablename FROM pg_tables WHERE schemaname = 'tier_trash'"
    return {f"tier_trash.{name}" for (name,) in fetch(connection, statement)}


def count_rows(connection: Connection, table: str, where: sql.Composable | None = None) -> int:
    """Count the rows of a table."""
    statement = sql.SQL("SELECT count(*) FROM {} WHERE {}").format(identifier(table), where or sql.SQL("true"))
    return int(fetch_value(connection, statement))


def absent_standbys(connection: Connection) -> str:
    """Return `synchronous_standby_names` if no standby is connected, so that every commit would wait."""
    # Only a receiver that reports a flush position counts. Without pg_read_all_stats, that and the state are hidden.
    statement = """SELECT current_setting('synchronous_standby_names')
                   WHERE NOT EXISTS (SELECT FROM pg_stat_replication WHERE flush_lsn IS NOT NULL OR state IS NULL)"""
    return str(fetch_value(connection, statement) or "")
