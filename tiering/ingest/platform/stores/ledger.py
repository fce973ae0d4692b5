"""What is known of a platform whose database is brought along: named values in tiering.adopted.

Functions join the caller's transaction.
"""

from __future__ import annotations

from typing import Any

from psycopg2.extensions import connection as Connection
from psycopg2.extras import Json

from tiering.stores.postgres.connection import execute, fetch


def read_adopted(connection: Connection, platform: str) -> dict[str, Any]:
    """Read all values of a platform by name."""
    return dict(fetch(connection, "SELECT name, value FROM tiering.adopted WHERE platform = %s", (platform,)))


def put_adopted(connection: Connection, platform: str, name: str, value: Any) -> None:
    """Keep a value, in the place of the one of that name."""
    statement = """INSERT INTO tiering.adopted (platform, name, value) VALUES (%s, %s, %s)
                   ON CONFLICT (platform, name) DO UPDATE SET value = excluded.value"""
    execute(connection, statement, (platform, name, Json(value)))


def remove_adopted(connection: Connection, platform: str, name: str) -> None:
    """Forget a value, if it is there."""
    execute(connection, "DELETE FROM tiering.adopted WHERE platform = %s AND name = %s", (platform, name))
