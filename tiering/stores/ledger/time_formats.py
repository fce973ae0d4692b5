"""Record which time format and time zone were used to read the timestamps of moved MongoDB documents.

Functions join the caller's transaction.
"""

from __future__ import annotations

from typing import Any

from psycopg2.extensions import connection as Connection

from tiering.model import Unit
from tiering.model.document_time import TimeField
from tiering.stores.postgres.connection import execute, fetch_one
from tiering.stores.postgres.partitions import relation_exists

_HAS_COPY = """(
    EXISTS (SELECT FROM tiering.unit u WHERE (u.dataset, u.begin_at) = (f.dataset, f.begin_at) AND tier <> 'expired')
    OR EXISTS (SELECT FROM tiering.move m WHERE (m.dataset, m.begin_at) = (f.dataset, f.begin_at)
               AND state NOT IN ('COMMITTED', 'RECLAIMED'))
    OR EXISTS (SELECT FROM tiering.trash t WHERE (t.dataset, t.begin_at) = (f.dataset, f.begin_at)
               AND reclaimed_at IS NULL))"""

CONFLICT = f"""
    SELECT format, zone, min(begin_at), count(*) FROM tiering.time_format f
    WHERE dataset = {{}} AND NOT (format = {{}} AND zone IN ('', {{}})) AND {_HAS_COPY}
    GROUP BY 1, 2 ORDER BY 2 DESC LIMIT 1"""
"""A query that finds moved documents whose times were read with a different format or time zone.

Its parameters are a dataset, a format and a zone. The result row contains the other format and zone, the start of the
first affected time range, and the number of affected time ranges.
"""


def put_format(connection: Connection, unit: Unit, field: TimeField) -> None:
    """Record that the moved documents of a time range need this format and zone for their timestamps to be read."""
    statement = "INSERT INTO tiering.time_format VALUES (%s, %s, %s, %s) ON CONFLICT DO NOTHING"
    execute(connection, statement, (unit.dataset, unit.begin, str(field.format), field.zone))


def find_conflict(connection: Connection, dataset: str, field: TimeField) -> tuple[Any, ...] | None:
    """Check the policy's time field against the formats that were used for a dataset's moved documents.

    Return the row of the `CONFLICT` query, or None if `field` can read the times of every copy.
    """
    if not relation_exists(connection, "tiering.time_format"):  # a standby's or restored ledger of an earlier version
        return None
    return fetch_one(connection, CONFLICT.format("%s", "%s", "%s"), (dataset, str(field.format), field.zone))


def forget_unused(connection: Connection, dataset: str) -> None:
    """Delete the recorded time formats of time ranges that no longer have documents outside the hot collection."""
    execute(connection, f"DELETE FROM tiering.time_format f WHERE dataset = %s AND NOT {_HAS_COPY}", (dataset,))
