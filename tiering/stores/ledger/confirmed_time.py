"""Store the latest time that is known to have come, in `tiering.adopted`. The functions run in the caller's
transaction.
"""

from __future__ import annotations

from dataclasses import dataclass
from datetime import datetime

from psycopg2.extensions import connection as Connection

from tiering.stores.ledger.adopted import put_adopted_value
from tiering.stores.postgres.connection import fetch

_KEY = ("confirmed time, version 1", "")


@dataclass(frozen=True, slots=True)
class ClockReading:
    """The time of the database server, and the confirmed time that was last recorded, if any."""

    server_now: datetime
    recorded_at: datetime | None


def read_clock(connection: Connection) -> ClockReading:
    """Read the server's clock and the recorded time."""
    statement = "SELECT clock_timestamp(), (SELECT value FROM tiering.adopted WHERE platform = %s AND name = %s)"
    [(server_now, text)] = fetch(connection, statement, _KEY)
    return ClockReading(server_now, datetime.fromisoformat(text) if text else None)


def put_confirmed_time(connection: Connection, at: datetime) -> None:
    """Record that the time `at` has come."""
    put_adopted_value(connection, *_KEY, at.isoformat())
