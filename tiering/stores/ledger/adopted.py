"""Store named JSON values in the PostgreSQL table `tiering.adopted`, grouped by the column `platform`.

`tiering adopt`, which migrates an existing application's data into Tiering, keeps its state in this table. Other
features use the table as a cache, each with its own value of `platform`. The functions run in the caller's transaction.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import cache
from typing import Any

from psycopg2.extensions import connection as Connection
from psycopg2.extras import Json
from pydantic import TypeAdapter

from tiering.stores.postgres.connection import execute, fetch_value

_adapter_of: Callable[[type], TypeAdapter[Any]] = cache(TypeAdapter)


def read_adopted_value(connection: Connection, platform: str, name: str) -> Any:
    """Return the JSON value stored under `platform` and `name` in the table `tiering.adopted`, or None."""
    statement = "SELECT value FROM tiering.adopted WHERE platform = %s AND name = %s"
    return fetch_value(connection, statement, (platform, name))


def put_adopted_value(connection: Connection, platform: str, name: str, value: Any) -> None:
    """Store a JSON value under `platform` and `name` in the table `tiering.adopted`, replacing any previous value."""
    statement = """INSERT INTO tiering.adopted (platform, name, value) VALUES (%s, %s, %s)
                   ON CONFLICT (platform, name) DO UPDATE SET value = excluded.value"""
    execute(connection, statement, (platform, name, Json(value)))


def read_adopted_record[Record](
    connection: Connection, platform: str, name: str, record_class: type[Record]
) -> Record | None:
    """Return the stored value as an instance of the dataclass `record_class`, or None if there is none."""
    value = read_adopted_value(connection, platform, name)
    return _adapter_of(record_class).validate_python(value) if value else None


def put_adopted_record(connection: Connection, platform: str, name: str, record: object) -> None:
    """Store or replace an instance of a dataclass, as JSON."""
    put_adopted_value(connection, platform, name, _adapter_of(type(record)).dump_python(record, mode="json"))


def delete_adopted_value(connection: Connection, platform: str, name: str) -> None:
    """Delete a value, if it exists."""
    execute(connection, "DELETE FROM tiering.adopted WHERE platform = %s AND name = %s", (platform, name))
