"""Record which documents in Parquet files are out of date (superseded).

A document is superseded if it was changed or deleted during its move, or written again with a time in another time
range. `lifecycle/documents/` finds such documents and removes them from the files. The functions run in the caller's
transaction.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass
from datetime import datetime

from psycopg2.extensions import connection as Connection
from psycopg2.extras import execute_values

from tiering.model import Unit
from tiering.stores.bson.keys import id_key
from tiering.stores.postgres.connection import execute, fetch


@dataclass(frozen=True, slots=True)
class SupersededDocument:
    """An outdated document in a Parquet file, identified by the file's time range and the document's normalized
    `_id`.
    """

    begin: datetime
    end: datetime
    key: bytes


def put_superseded(connection: Connection, unit: Unit, keys: Iterable[bytes]) -> None:
    """Record that these documents in a time range's Parquet file are out of date. Repeating the call is safe."""
    rows = [(unit.dataset, unit.begin, unit.end, key) for key in keys]
    with connection.cursor() as cursor:
        statement = "INSERT INTO tiering.superseded (dataset, begin_at, end_at, id) VALUES %s ON CONFLICT DO NOTHING"
        execute_values(cursor, statement, rows)


def list_superseded(connection: Connection, dataset: str, begin: datetime | None = None) -> list[SupersededDocument]:
    """List the outdated documents in a dataset's Parquet files. With `begin`, list only those of that time range."""
    rows = fetch(
        connection,
        """SELECT begin_at, end_at, id FROM tiering.superseded WHERE dataset = %(dataset)s
             AND (%(begin)s::timestamptz IS NULL OR begin_at = %(begin)s) ORDER BY begin_at""",
        {"dataset": dataset, "begin": begin},
    )
    return [SupersededDocument(first, last, id_key(bytes(key))) for first, last, key in rows]


def clear_superseded(connection: Connection, unit: Unit) -> None:
    """Delete the list of outdated documents in a time range's Parquet file.

    Call this in the transaction that replaces or removes the file.
    """
    statement = "DELETE FROM tiering.superseded WHERE dataset = %s AND begin_at = %s"
    execute(connection, statement, (unit.dataset, unit.begin))
