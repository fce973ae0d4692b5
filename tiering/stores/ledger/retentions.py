"""Store each dataset's retention period in `tiering.retention`. The functions run in the caller's transaction."""

from __future__ import annotations

from psycopg2.extensions import connection as Connection

from tiering.model.recorded_retention import RecordedRetention
from tiering.policy.spans import parse_span
from tiering.stores.postgres.connection import execute, fetch_one


def read_retention(connection: Connection, dataset: str) -> RecordedRetention | None:
    """Read a dataset's recorded retention; None if there is no record yet."""
    statement = "SELECT usual, shorter, shortened_at FROM tiering.retention WHERE dataset = %s"
    row = fetch_one(connection, statement, (dataset,))
    if row is None:
        return None
    usual, shorter, shortened_at = row
    return RecordedRetention(usual and parse_span(usual), shorter and parse_span(shorter), shortened_at)


def put_retention(connection: Connection, dataset: str, known: RecordedRetention) -> None:
    """Record a dataset's retention."""
    execute(
        connection,
        """INSERT INTO tiering.retention VALUES (%s, %s, %s, %s) ON CONFLICT (dataset) DO UPDATE SET
               usual = excluded.usual, shorter = excluded.shorter, shortened_at = excluded.shortened_at""",
        (dataset, known.usual and str(known.usual), known.shorter and str(known.shorter), known.shortened_at),
    )
