"""Store named text values in the table `tiering.note`, where all processes can read them.

The functions run in the caller's transaction.
"""

from __future__ import annotations

from psycopg2.extensions import connection as Connection

from tiering.stores.postgres.connection import execute, fetch, fetch_value

# Created on first use.
_CREATE = "CREATE TABLE IF NOT EXISTS tiering.note (name text PRIMARY KEY, content text NOT NULL)"
_SAVE = "INSERT INTO tiering.note VALUES (%s, %s) ON CONFLICT (name) DO UPDATE SET content = excluded.content"


def read_note(connection: Connection, name: str) -> str:
    """Return the text stored under `name` in the table `tiering.note`, or an empty string if there is none."""
    if not fetch_value(connection, "SELECT to_regclass('tiering.note')"):
        return ""
    return str(fetch_value(connection, "SELECT content FROM tiering.note WHERE name = %s", (name,)) or "")


def list_notes(connection: Connection, prefix: str) -> dict[str, str]:
    """Return the texts whose names begin with `prefix`, by the rest of their names."""
    if not fetch_value(connection, "SELECT to_regclass('tiering.note')"):
        return {}
    rows = fetch(connection, "SELECT name, content FROM tiering.note WHERE starts_with(name, %s)", (prefix,))
    return {name.removeprefix(prefix): content for name, content in rows}


def put_note(connection: Connection, name: str, content: str) -> None:
    """Store a text under `name` in the table `tiering.note`, replacing any previous text."""
    execute(connection, _CREATE)
    execute(connection, _SAVE, (name, content))
