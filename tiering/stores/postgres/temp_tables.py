"""Create temporary tables that last until the caller's transaction ends."""

from __future__ import annotations

from collections.abc import Sequence

from psycopg2 import sql
from psycopg2.extensions import connection as Connection

from tiering.stores.postgres.connection import column_list, execute_format, identifier


def create_temp_table(connection: Connection, table: str, select: sql.Composable) -> None:
    """Create or replace a temporary table with the result of a query. The name must begin with `pg_temp.`."""
    assert table.startswith("pg_temp."), table
    create = "DROP TABLE IF EXISTS {0}; CREATE TEMP TABLE {0} ON COMMIT DROP AS {1}; ANALYZE {0}"
    execute_format(connection, create, table, select)


def create_empty_temp_table(connection: Connection, table: str, like: str, names: Sequence[str]) -> None:
    """Create or replace an empty temporary table with some columns of the table `like`."""
    select = sql.SQL("SELECT {} FROM {} LIMIT 0").format(column_list(names), identifier(like))
    create_temp_table(connection, table, select)
