"""Ledger queries for detecting unusual expiries of data, and for keeping the expired rows in the trash.

An expiry deletes rows that are past their retention. Functions join the caller's transaction.
"""

from __future__ import annotations

import json
from collections.abc import Sequence
from datetime import datetime

from psycopg2.extensions import connection as Connection

from tiering.stores.ledger.move_details import ExpiryDetails
from tiering.stores.postgres.connection import execute, fetch, fetch_value

_EXPIRIES = "dataset = %(dataset)s AND transition = 'expire' AND NOT details ?| array['undone', 'accepted']"
_EXPIRED_AT = "coalesce((details->>'expired_at')::timestamptz, planned_at)"
_IS_OPEN = "state NOT IN ('COMMITTED', 'RECLAIMED')"


def list_recent_runs(connection: Connection, dataset: str, since: datetime) -> list[tuple[datetime, int, int]]:
    """List (time, unit count, row count) for each run that expired data at or after `since`, oldest first.

    Expiries of late rows are excluded, as are expiries that were accepted or undone.
    """
    return fetch(
        connection,
        f"""SELECT {_EXPIRED_AT}, count(*), sum(row_count)::bigint FROM tiering.move
            WHERE {_EXPIRIES} AND NOT {_IS_OPEN} AND {_EXPIRED_AT} >= %(since)s
              AND details->'before'->>'tier' IS DISTINCT FROM 'expired' GROUP BY 1 ORDER BY 1""",
        {"dataset": dataset, "since": since},
    )


def update_open_expiries(connection: Connection, dataset: str, details: ExpiryDetails) -> None:
    """Add details to the dataset's open expiries."""
    statement = f"UPDATE tiering.move SET details = details || %(details)s::jsonb WHERE {_EXPIRIES} AND {_IS_OPEN}"
    execute(connection, statement, {"dataset": dataset, "details": json.dumps(details.to_json())})


def note_overdue_arrival(connection: Connection, dataset: str, begins: Sequence[datetime], at: datetime) -> None:
    """Record in these units' unfinished moves that the rows leaving the hot tier are already past retention."""
    # The stored details are the right operand, so a time that was recorded earlier is kept.
    statement = f"""UPDATE tiering.move SET details = %s::jsonb || details
                    WHERE dataset = %s AND begin_at = ANY(%s) AND {_IS_OPEN}"""
    execute(connection, statement, (json.dumps(ExpiryDetails(overdue_at=at).to_json()), dataset, list(begins)))


def overdue_arrivals(connection: Connection, dataset: str, begins: Sequence[datetime]) -> dict[datetime, datetime]:
    """Return the latest time that `note_overdue_arrival` recorded for each of these units that has one."""
    statement = """SELECT begin_at, max((details->>'overdue_at')::timestamptz) FROM tiering.move
                   WHERE dataset = %s AND begin_at = ANY(%s) AND details ? 'overdue_at' GROUP BY 1"""
    return dict(fetch(connection, statement, (dataset, list(begins))))


def keep_trash(connection: Connection, dataset: str, since: datetime, until: datetime) -> None:
    """Keep the data that expired at or after `since` in the trash until `until`.

    Trash that already has a `keep_until` time is not changed.
    """
    execute(
        connection,
        f"""UPDATE tiering.trash SET keep_until = %(until)s WHERE reclaimed_at IS NULL AND keep_until IS NULL
              AND move_id IN (SELECT move_id FROM tiering.move WHERE {_EXPIRIES} AND {_EXPIRED_AT} >= %(since)s)""",
        {"dataset": dataset, "since": since, "until": until},
    )


def accept_expiries(connection: Connection, dataset: str) -> int:
    """Mark all of a dataset's expiries so far as intended, and stop keeping their trash for longer.

    Return the number of units whose trash was being kept.
    """
    statement = f"""UPDATE tiering.move SET details = details - 'keep_until' - 'unusual' || '{{"accepted": true}}'
                    WHERE {_EXPIRIES}"""
    execute(connection, statement, {"dataset": dataset})
    # Trash without a move, such as that of a reconciliation, is not from an expiry and stays kept.
    statement = """UPDATE tiering.trash SET keep_until = NULL
                   WHERE dataset = %s AND move_id > 0 AND keep_until IS NOT NULL AND reclaimed_at IS NULL
                   RETURNING begin_at"""
    return len(set(fetch(connection, statement, (dataset,))))


def count_kept_units(connection: Connection) -> dict[str, int]:
    """Count each dataset's units whose trash is being kept after an unusual expiry."""
    statement = """SELECT dataset, count(DISTINCT begin_at) FROM tiering.trash
                   WHERE reclaimed_at IS NULL AND move_id > 0 AND keep_until > clock_timestamp() GROUP BY 1"""
    return dict(fetch(connection, statement))


def last_discard_move_id(connection: Connection, dataset: str) -> int:
    """Return the id of the last expiry by `tiering discard` that was not undone; 0 if there is none."""
    statement = """SELECT coalesce(max(move_id), 0) FROM tiering.move
                   WHERE dataset = %s AND details ? 'is_discard' AND NOT details ? 'undone'"""
    return int(fetch_value(connection, statement, (dataset,)))
