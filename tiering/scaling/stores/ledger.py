"""Short texts that one run leaves for the next, on whichever worker that runs. None of them is needed to be right."""

from __future__ import annotations

from tiering.stores.postgres.connection import Postgres, execute, fetch

# Made when it is needed: installations are older than it.
_TABLE = "CREATE TABLE IF NOT EXISTS tiering.note (name text PRIMARY KEY, content text NOT NULL)"


def keep_note(database: Postgres, name: str, content: str) -> None:
    """Put a text in the place of the last one of its name."""
    with database.transaction("note", name) as connection:
        execute(connection, _TABLE)
        statement = (
            "INSERT INTO tiering.note VALUES (%s, %s) ON CONFLICT (name) DO UPDATE SET content = excluded.content"
        )
        execute(connection, statement, (name, content))


def recall_note(database: Postgres, name: str) -> str:
    """Read a text; empty if there is none."""
    with database.transaction("read", name, read_only=True) as connection:
        if not fetch(connection, "SELECT to_regclass('tiering.note')")[0][0]:
            return ""
        rows = fetch(connection, "SELECT content FROM tiering.note WHERE name = %s", (name,))
    return str(rows[0][0]) if rows else ""
