"""Read and write named JSON values in the table `tiering.adopted`.

The table holds the state of `tiering adopt`. Caches of other features use it too, under a `platform` name of their own.
The functions run in the caller's transaction.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import cache
from typing import Any, TypeVar

from psycopg2.extensions import connection as Connection
from psycopg2.extras import Json
from pydantic import TypeAdapter

from tiering.stores.postgres.connection import execute, fetch_value

Record = TypeVar("Record")
_adapter_of: Callable[[type], TypeAdapter[Any]] = cache(TypeAdapter)


def read_adopted_value(connection: Connection, platform: str, name: str) -> Any:
    """Return the value stored under `name` for an adopted platform, or None if there is none."""
    statement = "SELECT value FROM tiering.adopted WHERE platform = %s AND name = %s"
    return fetch_value(connection, statement, (platform, name))


def put_adopted_value(connection: Connection, platform: str, name: str, value: Any) -> None:
    """Store or replace a JSON-serialisable value under `name` for an adopted platform."""
    statement = """INSERT INTO tiering.adopted (platform, name, value) VALUES (%s, %s, %s)
                   ON CONFLICT (platform, name) DO UPDATE SET value = excluded.value"""
    execute(connection, statement, (platform, name, Json(value)))


def read_adopted_record(connection: Connection, platform: str, name: str, record_class: type[Record]) -> Record | None:
    """Return the stored value as an instance of the dataclass `record_class`, or None if there is none."""
    value = read_adopted_value(connection, platform, name)
    return _adapter_of(record_class).validate_python(value) if value else None


def put_adopted_record(connection: Connection, platform: str, name: str, record: object) -> None:
    """Store or replace an instance of a dataclass, as JSON."""
    put_adopted_value(connection, platform, name, _adapter_of(type(record)).dump_python(record, mode="json"))


def delete_adopted_value(connection: Connection, platform: str, name: str) -> None:
    """Delete a value, if it exists."""
    execute(connection, "DELETE FROM tiering.adopted WHERE platform = %s AND name = %s", (platform, name))
