"""Update the records of the old copies of data that Tiering keeps so that a change can be undone (the trash).

The cleanup job destroys such copies, and `tiering undo` restores them. Both lock a copy's record first, so a copy is
never both destroyed and restored. The functions run in the caller's transaction.
"""

from __future__ import annotations

from collections.abc import Sequence
from datetime import datetime, timedelta

from psycopg2.extensions import connection as Connection

from tiering.model import Transition, Unit
from tiering.stores.ledger.records import TrashRecord, TrashStore
from tiering.stores.ledger.units import TRASH_COLUMNS, append_audit
from tiering.stores.postgres.connection import execute, fetch, fetch_one, fetch_value

NO_MOVE = 0
"""The `move_id` that is recorded for an old copy of data if no known move replaced the copy."""


def server_time(connection: Connection) -> datetime:
    """Return the database server's current time, which the `--at` option does not affect."""
    now: datetime = fetch_value(connection, "SELECT clock_timestamp()")
    return now


def lock_items(connection: Connection, items: Sequence[TrashRecord]) -> list[TrashRecord]:
    """Lock the records of old copies kept for undo, and return those that are unchanged and not yet deleted.

    The locks last until the transaction ends.
    """
    # Rows are locked in id order, here and in `lock_unit_trash`, so that the sweep and an undo cannot deadlock on them.
    rows = fetch(
        connection,
        f"""SELECT {TRASH_COLUMNS} FROM tiering.trash WHERE trash_id = ANY(%s) AND reclaimed_at IS NULL
            ORDER BY trash_id FOR UPDATE""",
        ([item.trash_id for item in items],),
    )
    # Whole records are compared: a location that was trashed again keeps its id, but has a new undo window.
    expected_items = set(items)
    return [item for row in rows if (item := TrashRecord.from_row(row)) in expected_items]


def lock_unit_trash(connection: Connection, unit: Unit) -> list[TrashRecord]:
    """Lock and return the records of a time range's old copies that are still kept for undo."""
    rows = fetch(
        connection,
        f"""SELECT {TRASH_COLUMNS} FROM tiering.trash WHERE dataset = %s AND begin_at = %s AND reclaimed_at IS NULL
            ORDER BY trash_id FOR UPDATE""",
        (unit.dataset, unit.begin),
    )
    return [TrashRecord.from_row(row) for row in rows]


def field_ids(connection: Connection, item: TrashRecord) -> dict[str, int]:
    """Map the column names of a table that is kept for undo to their field IDs. Empty if they were not recorded."""
    statement = "SELECT field_ids FROM tiering.trash WHERE trash_id = %s"
    return dict(fetch_value(connection, statement, (item.trash_id,)) or {})


def mark_reclaimed(connection: Connection, item: TrashRecord, actor: str) -> None:
    """Record, also in the audit trail, that an old copy has been permanently deleted. Its record must be locked."""
    statement = "UPDATE tiering.trash SET reclaimed_at = clock_timestamp() WHERE trash_id = %s"
    execute(connection, statement, (item.trash_id,))
    details = {"store": item.store, "location": item.location, "bytes": item.size_bytes}
    append_audit(connection, actor, "reclaim", item.dataset, item.begin, details)


def set_reclaimed(connection: Connection, store: TrashStore, location: str, *, is_gone: bool) -> None:
    """Record whether an old copy that was kept for undo has been permanently deleted."""
    statement = """UPDATE tiering.trash SET reclaimed_at = CASE WHEN %s THEN clock_timestamp() END
                   WHERE store = %s AND location = %s AND (reclaimed_at IS NULL) = %s"""
    execute(connection, statement, (is_gone, store, location, is_gone))


def set_size(connection: Connection, store: TrashStore, location: str, size_bytes: int) -> None:
    """Update the recorded size of an old copy kept for undo, after more rows have been added to it."""
    statement = "UPDATE tiering.trash SET size_bytes = %s WHERE store = %s AND location = %s"
    execute(connection, statement, (size_bytes, store, location))


def put_in_trash(
    connection: Connection,
    unit: Unit,
    store: TrashStore,
    location: str,
    size_bytes: int,
    now: datetime,
    kept: timedelta,
) -> None:
    """Record data as an old copy that the cleanup job may delete after the period `kept`.

    If the copy was recorded as already deleted, it is marked as existing again.
    """
    execute(
        connection,
        """INSERT INTO tiering.trash (move_id, dataset, begin_at, store, location, size_bytes, trashed_at, keep_until)
           VALUES (%s, %s, %s, %s, %s, %s, %s, clock_timestamp() + %s) ON CONFLICT (store, location) DO UPDATE SET
               move_id = excluded.move_id, reclaimed_at = NULL, keep_until = excluded.keep_until""",
        (NO_MOVE, unit.dataset, unit.begin, store, location, size_bytes, now, kept),
    )


def forget_trash(connection: Connection, store: TrashStore, location: str) -> None:
    """Remove a copy from the list of old copies awaiting deletion (the trash), because it is the valid copy again."""
    execute(connection, "DELETE FROM tiering.trash WHERE store = %s AND location = %s", (store, location))


def remove_from_trash(connection: Connection, items: Sequence[TrashRecord]) -> None:
    """Remove copies from the list of old copies awaiting deletion (the trash), because they are in use again."""
    execute(connection, "DELETE FROM tiering.trash WHERE trash_id = ANY(%s)", ([item.trash_id for item in items],))


def lock_newest_matching(connection: Connection, dataset: str, pattern: str, since: datetime) -> str | None:
    """Return the location of the newest old copy kept for undo in MongoDB that matches a regular expression, or None.

    Only copies that were set aside at or after `since` and still exist are considered. The record is locked so that the
    cleanup job cannot delete the copy.
    """
    location: str | None = fetch_value(
        connection,
        """SELECT location FROM tiering.trash
           WHERE reclaimed_at IS NULL AND trashed_at >= %s AND dataset = %s AND store = 'documents' AND location ~ %s
           ORDER BY trashed_at DESC, trash_id DESC LIMIT 1 FOR SHARE SKIP LOCKED""",
        (since, dataset, pattern),
    )
    return location


def is_in_trash(connection: Connection, store: TrashStore, location: str) -> bool:
    """Return whether the data at this location is an old copy that a move replaced, and that has not been deleted
    yet.
    """
    statement = (
        "SELECT 1 FROM tiering.trash WHERE store = %s AND location = %s AND move_id > 0 AND reclaimed_at IS NULL"
    )
    return fetch_one(connection, statement, (store, location)) is not None


def find_superseded_file(connection: Connection, unit: Unit, location: str) -> TrashRecord | None:
    """Return the record of a time range's replaced Parquet file, if the file is still kept for undo.

    Return None if rows of the time range have since been deleted, updated or converted.
    """
    row = fetch_one(
        connection,
        f"""SELECT {TRASH_COLUMNS} FROM tiering.trash t
            WHERE store = 'lake' AND location = %s AND dataset = %s AND begin_at = %s AND reclaimed_at IS NULL
              AND NOT EXISTS (SELECT FROM tiering.move m WHERE (m.dataset, m.begin_at) = (t.dataset, t.begin_at)
                  AND m.move_id >= t.move_id AND m.transition = %s AND m.state IN ('COMMITTED', 'RECLAIMED'))""",
        (location, unit.dataset, unit.begin, Transition.CORRECTION.value),
    )
    return TrashRecord.from_row(row) if row else None


def count_collection_items(connection: Connection, collection: str) -> int:
    """Count the old copies kept for undo that are stored in a MongoDB collection, given as `hot:name` or
    `warm:name`.
    """
    statement = """SELECT count(*) FROM tiering.trash
                   WHERE reclaimed_at IS NULL AND store = 'documents' AND split_part(location, '@', 1) = %s"""
    return int(fetch_value(connection, statement, (collection,)))


def close_moves(connection: Connection) -> None:
    """Set each committed move to its final state, RECLAIMED, once all of its old copies have been deleted."""
    # A move whose source still has its documents stays COMMITTED, so that a later run finds it and retires them.
    execute(
        connection,
        """UPDATE tiering.move m SET state = 'RECLAIMED', changed_at = clock_timestamp()
           WHERE state = 'COMMITTED' AND details->>'unsettled' IS NULL AND NOT EXISTS
             (SELECT 1 FROM tiering.trash t WHERE t.move_id = m.move_id AND t.reclaimed_at IS NULL)""",
    )


def has_open_erasure(connection: Connection) -> bool:
    """Return whether an erasure of personal data has been started but not finished."""
    return bool(fetch_value(connection, "SELECT EXISTS (SELECT FROM tiering.erasure WHERE state = 'OPEN')"))


def read_creation_times(connection: Connection, locations: Sequence[str]) -> dict[str, datetime]:
    """Return when the first move to each location was planned. A copy that no known move has written is left out."""
    statement = "SELECT target, min(planned_at) FROM tiering.move WHERE target = ANY(%s) GROUP BY target"
    return dict(fetch(connection, statement, (list(locations),)))
