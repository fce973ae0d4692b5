"""Account for the database disk space that moves reserve, use and free.

Functions join the caller's transaction.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from datetime import datetime

from psycopg2.extensions import connection as Connection

from tiering.model import Move, Plan, Unit
from tiering.stores.postgres.connection import execute, fetch, fetch_value

_RUNNING = "state IN ('PLANNED', 'SEALED', 'COPIED', 'VERIFIED')"
_IN_DATABASE = "reclaimed_at IS NULL AND store IN ('hot', 'warm', 'documents')"


def sum_extra_bytes(connection: Connection, copying: list[str], passing: list[str], since: datetime) -> int:
    """Return how much extra database disk space moves are using, in bytes.

    This is the sum of the space reserved by running moves, the old copies kept for undo, and the new warm copies.

    Args:
        connection: A connection to the metadata database.
        copying: The datasets whose rows are copied when they leave the hot tier. For other datasets, an old copy left
            by a move to S3 counts only with the space that decompression added.
        passing: The datasets whose warm data is about to be moved on to S3.
        since: For the other datasets, warm data only counts if it was written after this time.
    """
    statement = f"""
        SELECT coalesce(sum(size), 0) FROM (
            SELECT (details->>'reserved_bytes')::bigint FROM tiering.move WHERE {_RUNNING}
            UNION ALL SELECT CASE WHEN t.dataset = ANY(%(copying)s) OR transition IN ('merge', 'compress')
                                  THEN size_bytes
                                  WHEN transition = 'warm-to-cold' THEN greatest(0, size_bytes - bytes_before) END
                FROM tiering.trash t LEFT JOIN tiering.move USING (move_id) WHERE {_IN_DATABASE}
            UNION ALL SELECT size_bytes FROM tiering.unit WHERE tier = 'warm' AND dataset = ANY(%(copying)s)
                AND (dataset = ANY(%(passing)s) OR changed_at > %(since)s)
        ) copies (size)"""
    return int(fetch_value(connection, statement, {"copying": copying, "passing": passing, "since": since}))


def sum_read_copy_bytes(connection: Connection) -> int:
    """Return the total size in bytes of all temporary copies of cold data in the warm tier."""
    return int(fetch_value(connection, "SELECT coalesce(sum(size_bytes), 0) FROM tiering.rehydrated"))


def read_hot_row_bytes(connection: Connection, unit: Unit) -> float:
    """Return the average size of a time range's rows, including indexes, when they last left the hot tier.

    Return 0 if the size is unknown.
    """
    statement = """SELECT bytes_before::float8 / row_count FROM tiering.move
                   WHERE dataset = %s AND begin_at = %s AND transition = 'hot-to-warm' AND row_count > 0
                     AND NOT details ? 'chunks_stamp'
                   ORDER BY move_id DESC LIMIT 1"""
    return float(fetch_value(connection, statement, (unit.dataset, unit.begin)) or 0)


def list_begun_units(connection: Connection, dataset: str) -> set[datetime]:
    """Return the start of each time range whose unfinished move has passed its first step or has reserved disk
    space.
    """
    statement = f"""SELECT begin_at FROM tiering.move WHERE dataset = %s AND {_RUNNING}
                    AND (state <> 'PLANNED' OR details ? 'reserved_bytes')"""
    return {begin for (begin,) in fetch(connection, statement, (dataset,))}


def reserve_bytes(connection: Connection, sizes: Mapping[int, int]) -> None:
    """Reserve disk space for running moves until they end. `sizes` maps move ids to bytes."""
    statement = f"""UPDATE tiering.move SET details = details || jsonb_build_object('reserved_bytes', size)
                    FROM unnest(%s::bigint[], %s::bigint[]) reserved (id, size)
                    WHERE move_id = id AND {_RUNNING} AND NOT details ? 'reserved_bytes'"""
    execute(connection, statement, (list(sizes), list(sizes.values())))


def record_wait(connection: Connection, plan: Plan) -> datetime:
    """Record that a plan's moves must wait because the limit on disk space or WAL has been reached.

    Return the time since which the dataset's moves of this type have been waiting.
    """
    statement = """INSERT INTO tiering.budget_wait AS w VALUES (%s, %s, %s) ON CONFLICT (dataset, transition)
                   DO UPDATE SET since = least(w.since, excluded.since) RETURNING since"""
    since: datetime = fetch_value(connection, statement, (plan.dataset, plan.moves[0].transition, plan.now))
    return since


def end_wait(connection: Connection, dataset: str, moves: Iterable[Move]) -> None:
    """Record that a dataset's moves of these types are no longer waiting for disk space or WAL."""
    # The table is read first, so that a role whose moves never wait needs no privilege to delete from it.
    if not fetch(connection, "SELECT FROM tiering.budget_wait WHERE dataset = %s", (dataset,)):
        return
    statement = "DELETE FROM tiering.budget_wait WHERE dataset = %s AND transition = ANY(%s)"
    execute(connection, statement, (dataset, list({str(move.transition) for move in moves})))


def sum_trash_bytes(connection: Connection, dataset: str) -> int:
    """Return the size in bytes of a dataset's old copies that are kept for undo in PostgreSQL or MongoDB."""
    statement = f"SELECT coalesce(sum(size_bytes), 0) FROM tiering.trash WHERE dataset = %s AND {_IN_DATABASE}"
    return int(fetch_value(connection, statement, (dataset,)))


def sum_saved_bytes(connection: Connection, dataset: str) -> int:
    """Return how many bytes of database space have been saved by moving a dataset's rows.

    This is the size of the rows when they last left the hot tier, minus their current size in the warm tier.
    """
    statement = """
        SELECT coalesce(sum(bytes_before - CASE tier WHEN 'warm' THEN size_bytes ELSE 0 END), 0) FROM tiering.unit
        JOIN (SELECT DISTINCT ON (begin_at) begin_at, bytes_before FROM tiering.move
              WHERE dataset = %(dataset)s AND transition = 'hot-to-warm' ORDER BY begin_at DESC, move_id DESC
             ) moved USING (begin_at)
        WHERE dataset = %(dataset)s"""
    return int(fetch_value(connection, statement, {"dataset": dataset}))


def count_unswept_rows(connection: Connection, dataset: str) -> int:
    """Count the rows moved from hot to warm whose old copies are gone, but whose moves are not yet marked RECLAIMED.

    The current run of the cleanup job will mark those moves.
    """
    statement = """SELECT coalesce(sum(row_count), 0) FROM tiering.move m
                   WHERE dataset = %s AND state = 'COMMITTED' AND transition = 'hot-to-warm' AND NOT EXISTS
                     (SELECT FROM tiering.trash t WHERE t.move_id = m.move_id AND reclaimed_at IS NULL)"""
    return int(fetch_value(connection, statement, (dataset,)))


def read_shrunk_bytes(connection: Connection, dataset: str) -> int:
    """Return the total bytes of disk space that `tiering shrink` has freed for a dataset."""
    statement = "SELECT size_bytes FROM tiering.returned_space WHERE dataset = %s"
    return int(fetch_value(connection, statement, (dataset,)) or 0)


def add_shrunk_bytes(connection: Connection, dataset: str, size_bytes: int) -> None:
    """Add `size_bytes` to the total disk space that `tiering shrink` has freed for a dataset."""
    statement = """INSERT INTO tiering.returned_space AS r VALUES (%s, %s)
                   ON CONFLICT (dataset) DO UPDATE SET size_bytes = r.size_bytes + excluded.size_bytes"""
    execute(connection, statement, (dataset, size_bytes))


def waits_for_budget(connection: Connection, datasets: Sequence[str]) -> bool:
    """Return whether a move of one of these datasets waits for disk space or WAL."""
    return bool(fetch(connection, "SELECT FROM tiering.budget_wait WHERE dataset = ANY(%s)", (list(datasets),)))
