"""Read and lock the legal holds in the table `tiering.hold`. The functions run in the caller's transaction."""

from __future__ import annotations

from datetime import datetime

from psycopg2.extensions import connection as Connection

from tiering.model.holds import Hold
from tiering.stores.postgres.connection import execute, fetch
from tiering.upgrade.readers.ledgers import HOLD_END


def lock_holds(connection: Connection) -> None:
    """Prevent legal holds from being placed or lifted until the transaction ends."""
    execute(connection, "LOCK TABLE tiering.hold IN SHARE MODE")


def list_holds(connection: Connection) -> list[Hold]:
    """List the active legal holds of all datasets."""
    statement = f"""SELECT dataset, begin_at, reason, placed_by, {HOLD_END} FROM tiering.hold
                    WHERE released_at IS NULL ORDER BY dataset, begin_at NULLS FIRST"""
    return [Hold(*row) for row in fetch(connection, statement)]


def set_hold_end(connection: Connection, dataset: str, begin: datetime, end: datetime) -> None:
    """Fill in the end time of an active legal hold that was recorded with only a start time."""
    statement = """UPDATE tiering.hold SET end_at = %s
                   WHERE dataset = %s AND begin_at = %s AND end_at IS NULL AND released_at IS NULL"""
    execute(connection, statement, (end, dataset, begin))


def read_unit_ends(connection: Connection, dataset: str) -> dict[datetime, datetime]:
    """Map the start of each time range that has ever been moved to the latest end time recorded for that range."""
    statement = """SELECT begin_at, max(end_at) FROM (
                       SELECT begin_at, end_at FROM tiering.unit WHERE dataset = %(dataset)s
                       UNION ALL SELECT begin_at, end_at FROM tiering.move WHERE dataset = %(dataset)s) units
                   GROUP BY begin_at"""
    return dict(fetch(connection, statement, {"dataset": dataset}))
