"""Read-only queries for the counts, sizes and times of moves and moved data, for monitoring and reports."""

from __future__ import annotations

from datetime import datetime
from typing import Any

from psycopg2.extensions import connection as Connection

from tiering.model import Transition
from tiering.stores.postgres.connection import Postgres, fetch, fetch_value

_UNITS = """
SELECT tier, storage_class, is_compressed, array_send(array_agg(begin_at)), array_send(array_agg(end_at)),
       array_send(array_agg(row_count)), array_send(array_agg(size_bytes))
FROM tiering.unit WHERE dataset = %s GROUP BY 1, 2, 3"""

_WHEN_HOT = """
SELECT count(*), coalesce(sum(row_count), 0)::bigint, coalesce(sum(bytes_before), 0)::bigint
FROM (SELECT row_count, bytes_before FROM tiering.move
      WHERE dataset = %s AND transition = 'hot-to-warm' AND row_count > 0 AND bytes_before > 0
      ORDER BY begin_at DESC LIMIT 30) recent"""

_LAST_RUNS = """
SELECT DISTINCT ON (begin_at) begin_at, lease_owner FROM tiering.move
WHERE dataset = %s AND lease_owner <> '' ORDER BY begin_at, move_id DESC"""

# The sweep sets `changed_at` again, so the start of a reclaimed move stands in for its commit.
_COMMITTED_MOVES = """(
SELECT transition, begin_at, CASE state WHEN 'COMMITTED' THEN changed_at ELSE planned_at END AS at
FROM tiering.move WHERE dataset = %s AND state IN ('COMMITTED', 'RECLAIMED')) committed"""


def quarantine_counts(connection: Connection) -> dict[str, int]:
    """Count, per dataset, the time ranges whose move is blocked (quarantined) after a failed check."""
    return dict(fetch(connection, "SELECT dataset, count(*) FROM tiering.move WHERE state = 'QUARANTINED' GROUP BY 1"))


def last_runs(connection: Connection, dataset: str) -> dict[datetime, str]:
    """Return the name of the run that last worked on each of a dataset's time ranges, keyed by the range's start."""
    return dict(fetch(connection, _LAST_RUNS, (dataset,)))


def last_moved_at(connection: Connection, dataset: str) -> datetime | None:
    """Return when a dataset's policy last moved any of its rows."""
    statement = f"SELECT max(at) FROM {_COMMITTED_MOVES} WHERE transition NOT IN ('delete', 'untier')"
    at: datetime | None = fetch_value(connection, statement, (dataset,))
    return at


def move_times(connection: Connection, dataset: str, since: datetime) -> dict[Transition, dict[datetime, datetime]]:
    """Return when each type of move was last completed for each time range, as `{type: {range start: time}}`.

    Moves before `since` are omitted.
    """
    statement = f"SELECT transition, begin_at, max(at) FROM {_COMMITTED_MOVES} WHERE at >= %s GROUP BY 1, 2"
    times: dict[Transition, dict[datetime, datetime]] = {}
    for transition, begin, at in fetch(connection, statement, (dataset, since)):
        times.setdefault(Transition(transition), {})[begin] = at
    return times


def units_by_tier(database: Postgres) -> dict[str, int]:
    """Count the moved time ranges (units) in each tier."""
    with database.transaction("query", "the ledger", read_only=True) as connection:
        return dict(fetch(connection, "SELECT tier, count(*) FROM tiering.unit GROUP BY tier ORDER BY tier"))


def sum_bytes_by_class(connection: Connection) -> dict[tuple[str, str], int]:
    """Return the bytes stored on S3 for each (dataset, storage class).

    This counts the cold tier, and any other files that are no longer in the STANDARD class.
    """
    rows = fetch(
        connection,
        """SELECT dataset, storage_class, sum(size_bytes)::bigint FROM tiering.unit
           WHERE tier = 'cold' OR tier <> 'expired' AND storage_class <> 'STANDARD' GROUP BY 1, 2""",
    )
    return {(dataset, storage_class): size_bytes for dataset, storage_class, size_bytes in rows}


def read_unit_arrays(connection: Connection, dataset: str) -> list[tuple[Any, ...]]:
    """Read a dataset's moved time ranges, grouped by tier, storage class and whether they are compressed.

    Each row has those three values, followed by four arrays in PostgreSQL's binary format: the starts, ends, row counts
    and sizes of the time ranges.
    """
    return fetch(connection, _UNITS, (dataset,))


def sum_hot_sizes(connection: Connection, dataset: str) -> tuple[int, int, int]:
    """Sum up the newest 30 time ranges that left the hot tier, as (number of ranges, rows, bytes in the hot tier)."""
    return fetch(connection, _WHEN_HOT, (dataset,))[0]


def read_move_progress(connection: Connection) -> object:
    """Return a value that changes with every step of any move."""
    return fetch(connection, "SELECT count(*), max(changed_at) FROM tiering.move")


def list_committed_since(connection: Connection, since: datetime) -> list[int]:
    """List the IDs of the moves that were committed at or after `since`, and whose old copies are not yet cleaned
    up.
    """
    statement = "SELECT move_id FROM tiering.move WHERE changed_at >= %s AND state = 'COMMITTED' ORDER BY move_id"
    return [move_id for (move_id,) in fetch(connection, statement, (since,))]


def sum_swept_since(connection: Connection, since: datetime) -> tuple[int, int]:
    """Return the number and total size in bytes of the old copies that were permanently deleted at or after `since`."""
    statement = "SELECT count(*), coalesce(sum(size_bytes), 0) FROM tiering.trash WHERE reclaimed_at >= %s"
    [(copy_count, size_bytes)] = fetch(connection, statement, (since,))
    return int(copy_count), int(size_bytes)


def sum_moved_rows(connection: Connection, since: datetime, except_datasets: list[str]) -> int:
    """Count the rows that moves to other tiers may have removed from a database since the time `since`.

    Every move that has made progress since that time is counted. Changes of S3 storage class are not counted.
    """
    # A unit's rows leave only once, however many transitions they have passed.
    statement = """
        WITH by_transition AS (
            SELECT dataset, begin_at, sum(row_count) AS row_count FROM tiering.move
            WHERE (changed_at >= %s OR details ->> 'unsettled' = 'true')
              AND transition <> 'archive' AND dataset <> ALL(%s)
            GROUP BY dataset, begin_at, transition)
        SELECT coalesce(sum(row_count), 0)
        FROM (SELECT max(row_count) AS row_count FROM by_transition GROUP BY dataset, begin_at) units"""
    return int(fetch_value(connection, statement, (since, except_datasets)))


def sum_removed_object_bytes(connection: Connection, since: datetime) -> int:
    """Return the total size in bytes of the S3 files that were marked for deletion, or deleted, at or after `since`."""
    statement = """SELECT coalesce(sum(size_bytes), 0) FROM tiering.trash
                   WHERE store IN ('lake', 'files') AND coalesce(reclaimed_at, trashed_at) >= %s"""
    return int(fetch_value(connection, statement, (since,)))


def sum_read_copy_rows(connection: Connection) -> int:
    """Count the rows in all temporary warm copies of cold data. Return 0 if the record of them is missing or
    unreadable.
    """
    is_readable = """SELECT FROM pg_class c JOIN pg_namespace n ON n.oid = relnamespace
                     WHERE (nspname, relname) = ('tiering', 'rehydrated')
                       AND has_schema_privilege(n.oid, 'USAGE') AND has_table_privilege(c.oid, 'SELECT')"""
    if not fetch(connection, is_readable):
        return 0
    return int(fetch_value(connection, "SELECT coalesce(sum(row_count), 0) FROM tiering.rehydrated"))
