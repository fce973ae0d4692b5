"""Named texts that all processes share: `tiering.note`. Functions join the caller's transaction."""

from __future__ import annotations

from psycopg2.extensions import connection as Connection

from tiering.stores.postgres.connection import execute, fetch_value

# Created on first use, because older installations do not have it.
_CREATE = "CREATE TABLE IF NOT EXISTS tiering.note (name text PRIMARY KEY, content text NOT NULL)"
_SAVE = "INSERT INTO tiering.note VALUES (%s, %s) ON CONFLICT (name) DO UPDATE SET content = excluded.content"


def read_note(connection: Connection, name: str) -> str:
    """Return a note, or an empty string."""
    if not fetch_value(connection, "SELECT to_regclass('tiering.note')"):
        return ""
    return str(fetch_value(connection, "SELECT content FROM tiering.note WHERE name = %s", (name,)) or "")


def put_note(connection: Connection, name: str, content: str) -> None:
    """Create or replace a note."""
    execute(connection, _CREATE)
    execute(connection, _SAVE, (name, content))
