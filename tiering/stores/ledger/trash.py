"""Change the ledger's trash, for the sweep and for an undo. Functions join the caller's transaction.

Both lock the rows of the copies that they work on, so a copy is either destroyed or taken back, never both.
"""

from __future__ import annotations

import json
from collections.abc import Sequence
from dataclasses import astuple
from datetime import datetime

from psycopg2.extensions import connection as Connection

from tiering import errors
from tiering.model import State, Transition, Unit
from tiering.stores.ledger.move_details import MoveDetails
from tiering.stores.ledger.records import OPEN_STATES, MoveRecord, TrashRecord
from tiering.stores.ledger.units import LEASE_SPACE, TRASH_COLUMNS, audit
from tiering.stores.postgres.connection import execute, fetch, fetch_one, fetch_value

GIVE_BACK = "give-back"
"""The audit action with which an undo announces that rows are in the hot tier again, before it hides them elsewhere."""


def server_time(connection: Connection) -> datetime:
    """Read the server's clock, which no `--at` can move."""
    now: datetime = fetch_value(connection, "SELECT clock_timestamp()")
    return now


def lock_items(connection: Connection, items: Sequence[TrashRecord]) -> list[TrashRecord]:
    """Lock trash rows until the transaction ends, and return those that still wait unchanged."""
    rows = fetch(
        connection,
        f"""SELECT {TRASH_COLUMNS} FROM tiering.trash WHERE trash_id = ANY(%s) AND reclaimed_at IS NULL
            ORDER BY trash_id FOR UPDATE""",
        ([item.trash_id for item in items],),
    )
    wanted = set(items)
    return [item for row in rows if (item := TrashRecord(*row)) in wanted]


def lock_unit(connection: Connection, unit: Unit) -> list[TrashRecord]:
    """Lock and return the waiting trash of a unit."""
    rows = fetch(
        connection,
        f"""SELECT {TRASH_COLUMNS} FROM tiering.trash WHERE dataset = %s AND begin_at = %s AND reclaimed_at IS NULL
            ORDER BY trash_id FOR UPDATE""",
        (unit.dataset, unit.begin),
    )
    return [TrashRecord(*row) for row in rows]


def field_ids(connection: Connection, item: TrashRecord) -> dict[str, int]:
    """Return column name → field id as they were when a table was trashed; empty if that was not recorded."""
    statement = "SELECT field_ids FROM tiering.trash WHERE trash_id = %s"
    return dict(fetch_value(connection, statement, (item.trash_id,)) or {})


def reclaim(connection: Connection, item: TrashRecord, actor: str) -> None:
    """Record that a locked copy has been destroyed."""
    statement = "UPDATE tiering.trash SET reclaimed_at = clock_timestamp() WHERE trash_id = %s"
    execute(connection, statement, (item.trash_id,))
    details = {"store": item.store, "location": item.location, "bytes": item.size_bytes}
    audit(connection, actor, "reclaim", item.dataset, item.begin, details)


def take_back(connection: Connection, items: Sequence[TrashRecord]) -> None:
    """Remove copies from the trash, because they are in use again."""
    execute(connection, "DELETE FROM tiering.trash WHERE trash_id = ANY(%s)", ([item.trash_id for item in items],))


def newest_like(connection: Connection, dataset: str, pattern: str, since: datetime) -> str | None:
    """Return the location of the newest waiting documents that match a regular expression, and lock out the sweep."""
    location: str | None = fetch_value(
        connection,
        """SELECT location FROM tiering.trash
           WHERE reclaimed_at IS NULL AND trashed_at >= %s AND dataset = %s AND store = 'documents' AND location ~ %s
           ORDER BY trashed_at DESC, trash_id DESC LIMIT 1 FOR SHARE SKIP LOCKED""",
        (since, dataset, pattern),
    )
    return location


def is_waiting(connection: Connection, store: str, location: str) -> bool:
    """Return whether a move has put a location in the trash, and it is still there."""
    statement = (
        "SELECT 1 FROM tiering.trash WHERE store = %s AND location = %s AND move_id > 0 AND reclaimed_at IS NULL"
    )
    return fetch_one(connection, statement, (store, location)) is not None


def count_in(connection: Connection, collection: str) -> int:
    """Count the waiting rows that name a collection (as `side:name`) or a range of it."""
    statement = """SELECT count(*) FROM tiering.trash
                   WHERE reclaimed_at IS NULL AND store = 'documents' AND split_part(location, '@', 1) = %s"""
    return int(fetch_value(connection, statement, (collection,)))


def close_moves(connection: Connection) -> None:
    """Advance the moves whose superseded copies are all gone to RECLAIMED."""
    execute(
        connection,
        """UPDATE tiering.move m SET state = 'RECLAIMED', changed_at = clock_timestamp()
           WHERE state = 'COMMITTED' AND details->>'unsettled' IS NULL AND NOT EXISTS
             (SELECT 1 FROM tiering.trash t WHERE t.move_id = m.move_id AND t.reclaimed_at IS NULL)""",
    )


def block_moves(connection: Connection, unit: Unit, operation: str) -> int | None:
    """Keep schedulers from opening a move of the unit until the transaction ends. Return the id of its open move.

    An open move cannot advance meanwhile. Otherwise a row that is inserted and deleted again makes a scheduler wait on
    the unique index of open moves; afterwards it checks whether its plan still fits the unit.
    """
    placeholder = fetch_one(
        connection,
        """INSERT INTO tiering.move (dataset, begin_at, end_at, generation, transition, state)
           VALUES (%s, %s, %s, 1, 'merge', 'PLANNED') ON CONFLICT DO NOTHING RETURNING move_id""",
        (unit.dataset, unit.begin, unit.end),
    )
    if placeholder:
        execute(connection, "DELETE FROM tiering.move WHERE move_id = %s", placeholder)
        return None
    statement = "SELECT move_id FROM tiering.move WHERE dataset = %s AND begin_at = %s AND state = ANY(%s) FOR UPDATE"
    move_id = fetch_value(connection, statement, (unit.dataset, unit.begin, [str(state) for state in OPEN_STATES]))
    if move_id is None:
        raise errors.CommitConflict(operation, unit.name, "a move has just finished", "Run it again.")
    return int(move_id)


def insert_move(
    connection: Connection, unit: Unit, transition: Transition, state: State, source: str, details: MoveDetails
) -> MoveRecord:
    """Record a move that was requested instead of planned. The caller has called `block_moves`."""
    move_id = fetch_value(
        connection,
        """INSERT INTO tiering.move (dataset, begin_at, end_at, generation, transition, state, source, details)
           VALUES (%s, %s, %s, %s, %s, %s, %s, %s) RETURNING move_id""",
        (*astuple(unit), transition, state, source, json.dumps(details.to_json())),
    )
    return MoveRecord(move_id, unit, transition, state, source, "", details, 0, 0, 0, 0, {}, "", "", 0)


def take_leases(connection: Connection, unit: Unit, move_ids: Sequence[int], operation: str = "undo") -> None:
    """Hold the leases of a unit's moves until the transaction ends; LeaseHeld if a run has one."""
    statement = "SELECT bool_and(pg_try_advisory_xact_lock(%s, id)) FROM unnest(%s::int[]) AS id"
    if fetch_value(connection, statement, (LEASE_SPACE, list(move_ids))) is False:
        raise errors.LeaseHeld(operation, unit.name, "a run is moving it", "Try again when that run has finished.")


def mark_undone(connection: Connection, move_ids: Sequence[int], generation: int) -> None:
    """Record that moves were undone, and the unit's generation afterwards. An open move ends without a commit."""
    details = MoveDetails(undone_generation=generation, has_unretired_source=None)
    execute(
        connection,
        """UPDATE tiering.move SET details = details || %s::jsonb, lease_epoch = lease_epoch + 1,
                  state = CASE WHEN state = ANY(%s) THEN 'RECLAIMED' ELSE state END, changed_at = clock_timestamp()
           WHERE move_id = ANY(%s)""",
        (json.dumps(details.to_json()), [str(state) for state in OPEN_STATES], list(move_ids)),
    )
    execute(connection, "UPDATE tiering.trash SET keep_until = NULL WHERE move_id = ANY(%s)", (list(move_ids),))


def cancel_move(connection: Connection, unit: Unit) -> None:
    """Forget a unit's open move, which was planned for another state of the unit.

    The move of a delete has trash before its commit. That is left to the sweep, like the trash of an unknown move.
    """
    statement = """WITH forgotten AS (DELETE FROM tiering.move WHERE dataset = %s AND begin_at = %s AND state = ANY(%s)
                                      RETURNING move_id)
                   UPDATE tiering.trash SET move_id = 0 WHERE move_id IN (TABLE forgotten)"""
    execute(connection, statement, (unit.dataset, unit.begin, [str(state) for state in OPEN_STATES]))


def forget_unit(connection: Connection, unit: Unit) -> None:
    """Remove the record of a unit that is hot again."""
    execute(connection, "DELETE FROM tiering.unit WHERE dataset = %s AND begin_at = %s", (unit.dataset, unit.begin))


def delete_unit(connection: Connection, unit: Unit) -> None:
    """Delete an empty unit from the ledger, with its open move, which could never finish."""
    cancel_move(connection, unit)
    forget_unit(connection, unit)


def recount_unit(connection: Connection, unit: Unit, row_count: int) -> None:
    """Set a warm unit's document count and clear its outdated fingerprint."""
    if row_count == 0:
        delete_unit(connection, unit)
        return
    execute(
        connection,
        """UPDATE tiering.unit SET row_count = %s, fingerprint = NULL, changed_at = clock_timestamp(),
                  size_bytes = size_bytes * %s / greatest(row_count, 1)
           WHERE dataset = %s AND begin_at = %s AND tier = 'warm'""",
        (row_count, row_count, unit.dataset, unit.begin),
    )


def has_open_erasure(connection: Connection) -> bool:
    """Return whether an erasure was begun and has not ended."""
    return bool(fetch_value(connection, "SELECT EXISTS (SELECT FROM tiering.erasure WHERE state = 'OPEN')"))


def audit_position(connection: Connection) -> int:
    """Return the id of the latest audit row, for `require_nothing_given_back`."""
    return int(fetch_value(connection, "SELECT coalesce(max(audit_id), 0) FROM tiering.audit"))


def require_nothing_given_back(connection: Connection, dataset: str, position: int) -> None:
    """Raise NotFound if an undo has given rows back since: a reader that reads the hot tier first may miss them."""
    statement = "SELECT 1 FROM tiering.audit WHERE audit_id > %s AND action = %s AND dataset = %s LIMIT 1"
    if fetch_one(connection, statement, (position, GIVE_BACK, dataset)):
        raise errors.NotFound("query", dataset, "rows returned to the hot tier while being read")
