"""Read and remove the records of deleted rows whose moved rows still have to be deleted (`cascade` in the policy).

The functions run in the caller's transaction.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable
from dataclasses import dataclass
from datetime import datetime

from psycopg2.extensions import connection as Connection

from tiering.model import Column, Dataset
from tiering.stores.postgres.connection import execute, fetch
from tiering.stores.postgres.partitions import relation_exists


@dataclass(frozen=True, slots=True)
class Cascade:
    """The moved rows from `begin` to `end` that have `values` in some fields, and so refer to a deleted row."""

    number: int
    field_ids: list[int]
    values: list[str]
    begin: datetime
    end: datetime


def list_cascades(connection: Connection, dataset: Dataset) -> list[Cascade]:
    """List a dataset's cascades, oldest first."""
    if not relation_exists(connection, "tiering.key_cascade"):
        return []
    statement = "SELECT id, fields, value, begin_at, end_at FROM tiering.key_cascade WHERE dataset = %s ORDER BY id"
    return [Cascade(*row) for row in fetch(connection, statement, (dataset.name,))]


def list_awaited_columns(connection: Connection, dataset: Dataset, columns: Iterable[Column]) -> list[str]:
    """Name those of some columns by whose values a cascade has yet to find its rows."""
    field_ids = {field_id for cascade in list_cascades(connection, dataset) for field_id in cascade.field_ids}
    return [column.name for column in columns if column.field_id in field_ids]


def remove_cascades(connection: Connection, numbers: Collection[int]) -> None:
    """Remove the records of finished cascades."""
    execute(connection, "DELETE FROM tiering.key_cascade WHERE id = ANY(%s::bigint[])", (list(numbers),))
