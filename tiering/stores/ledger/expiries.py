"""Queries for detecting that an unusual amount of data has expired, and for keeping that data longer for undo.

An expiry removes rows that are past their retention period. The functions run in the caller's transaction.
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
    """List (time, number of time ranges, number of rows) for each run that expired data since `since`, oldest first.

    Expiries that an operator accepted or undid are left out. So are expiries of rows that were written into an already
    expired time range.
    """
    return fetch(
        connection,
        f"""SELECT {_EXPIRED_AT}, count(*), sum(row_count)::bigint FROM tiering.move
            WHERE {_EXPIRIES} AND NOT {_IS_OPEN} AND {_EXPIRED_AT} >= %(since)s
              AND details->'before'->>'tier' IS DISTINCT FROM 'expired' GROUP BY 1 ORDER BY 1""",
        {"dataset": dataset, "since": since},
    )


def update_open_expiries(connection: Connection, dataset: str, details: ExpiryDetails) -> None:
    """Merge `details` into the records of all unfinished moves that expire data of this dataset."""
    statement = f"UPDATE tiering.move SET details = details || %(details)s::jsonb WHERE {_EXPIRIES} AND {_IS_OPEN}"
    execute(connection, statement, {"dataset": dataset, "details": json.dumps(details.to_json())})


def note_overdue_arrival(connection: Connection, dataset: str, begins: Sequence[datetime], at: datetime) -> None:
    """Record that rows are already past their retention period while they are being moved out of the hot tier.

    The time `at` is saved in the unfinished moves of the time ranges that start at `begins`.
    """
    # The stored details are the right operand, so a time that was recorded earlier is kept.
    statement = f"""UPDATE tiering.move SET details = %s::jsonb || details
                    WHERE dataset = %s AND begin_at = ANY(%s) AND {_IS_OPEN}"""
    execute(connection, statement, (json.dumps(ExpiryDetails(overdue_at=at).to_json()), dataset, list(begins)))


def overdue_arrivals(connection: Connection, dataset: str, begins: Sequence[datetime]) -> dict[datetime, datetime]:
    """Return when the rows of each time range were last found to be past their retention on leaving the hot tier.

    The result is keyed by the start of the time range, and omits ranges for which this never happened.
    """
    statement = """SELECT begin_at, max((details->>'overdue_at')::timestamptz) FROM tiering.move
                   WHERE dataset = %s AND begin_at = ANY(%s) AND details ? 'overdue_at' GROUP BY 1"""
    return dict(fetch(connection, statement, (dataset, list(begins))))


def keep_trash(connection: Connection, dataset: str, since: datetime, until: datetime) -> None:
    """Keep the data that expired at or after `since` until `until`, so that the expiry can still be undone.

    Data that already has a `keep_until` time is not changed.
    """
    execute(
        connection,
        f"""UPDATE tiering.trash SET keep_until = %(until)s WHERE reclaimed_at IS NULL AND keep_until IS NULL
              AND move_id IN (SELECT move_id FROM tiering.move WHERE {_EXPIRIES} AND {_EXPIRED_AT} >= %(since)s)""",
        {"dataset": dataset, "since": since, "until": until},
    )


def accept_expiries(connection: Connection, dataset: str) -> int:
    """Confirm that all of a dataset's expiries so far were intended, so that the expired data is no longer kept longer.

    Return the number of time ranges whose data was being kept.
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
    """Count, per dataset, the time ranges whose expired rows are kept longer because the expiry looked like a
    mistake.
    """
    statement = """SELECT dataset, count(DISTINCT begin_at) FROM tiering.trash
                   WHERE reclaimed_at IS NULL AND move_id > 0 AND keep_until > clock_timestamp() GROUP BY 1"""
    return dict(fetch(connection, statement))


def last_discard_move_id(connection: Connection, dataset: str) -> int:
    """Return the ID of the last move with which `tiering discard` removed rows, ignoring undone moves. Return 0 if
    none.
    """
    statement = """SELECT coalesce(max(move_id), 0) FROM tiering.move
                   WHERE dataset = %s AND details ? 'is_discard' AND NOT details ? 'undone'"""
    return int(fetch_value(connection, statement, (dataset,)))
