"""Read and remove the records of deleted rows whose moved rows still have to be deleted (`cascade` in the policy).

The functions run in the caller's transaction.
"""

from __future__ import annotations

from collections.abc import Collection
from dataclasses import dataclass
from datetime import datetime

from psycopg2.extensions import connection as Connection

from tiering.model import Dataset
from tiering.stores.postgres.connection import execute, fetch
from tiering.stores.postgres.partitions import regclass, relation_exists


@dataclass(frozen=True, slots=True)
class Cascade:
    """The moved rows from `begin` to `end` that have `values` in `columns`, and so refer to a deleted row."""

    number: int
    columns: list[str]
    values: list[str]
    begin: datetime
    end: datetime


def list_cascades(connection: Connection, dataset: Dataset) -> list[Cascade]:
    """List a dataset's cascades, oldest first, with the present names of the columns."""
    if not relation_exists(connection, "tiering.key_cascade"):
        return []
    statement = """SELECT id, coalesce((SELECT columns FROM tiering.list_keys(dataset, to_regclass(%s)) k
                                        WHERE k.guard = c.guard LIMIT 1), columns), value, begin_at, end_at
                   FROM tiering.key_cascade c WHERE dataset = %s ORDER BY id"""
    return [Cascade(*row) for row in fetch(connection, statement, (regclass(dataset.hot_table), dataset.name))]


def remove_cascades(connection: Connection, numbers: Collection[int]) -> None:
    """Remove the records of finished cascades."""
    execute(connection, "DELETE FROM tiering.key_cascade WHERE id = ANY(%s::bigint[])", (list(numbers),))
