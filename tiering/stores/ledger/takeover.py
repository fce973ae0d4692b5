"""Lock one time range of a dataset against moves, and edit its metadata outside the normal steps of a move.

This is needed to delete rows, erase personal data, undo a move, move rows back to the hot tier, and correct the
metadata after a restore. The functions run in the caller's transaction.
"""

from __future__ import annotations

import json
from collections.abc import Collection, Sequence
from dataclasses import astuple
from datetime import datetime

from psycopg2.extensions import connection as Connection

from tiering import errors
from tiering.model import State, Tier, Unit
from tiering.model.versions import Cause, Change
from tiering.stores.advisory_locks import LEASE_SPACE
from tiering.stores.ledger.move_details import (
    CorrectionDetails,
    DetailsRecord,
    DocumentDetails,
    MoveDetails,
    UpdateDetails,
)
from tiering.stores.ledger.records import OPEN_STATES, MoveKind, MoveRecord, UnitRecord
from tiering.stores.ledger.units import read_unit
from tiering.stores.ledger.versions import append_version, next_mark_number
from tiering.stores.postgres.connection import execute, fetch, fetch_one, fetch_value

_OPEN = [str(state) for state in OPEN_STATES]

_LASTING_DETAILS = [
    *("partition", "partition_definition"),
    *("delete", "selected", "tier", "time_format", "time_zone", "updated_field_ids", "update_digest"),
    "suppressed_triggers",
]
"""The details that are kept when a move is restarted, because the move could not determine them again.

They describe a partition that was already detached, or the rows that a delete saved for undo.
"""


def take_unit(connection: Connection, unit: Unit, operation: str) -> int | None:
    """Prevent a time range from moving until the transaction ends, and return the ID of its unfinished move, if any.

    Raise LeaseHeld if another run is working on that move.
    """
    move_id = block_moves(connection, unit, operation)
    if move_id:
        take_leases(connection, unit, [move_id], operation)
    return move_id


def block_moves(connection: Connection, unit: Unit, operation: str) -> int | None:
    """Prevent new moves of a time range until the transaction ends, and return the ID of its unfinished move, if any.

    An unfinished move is locked so that it cannot advance. If there is none, a dummy move is inserted and deleted
    again, which makes other runs wait on the unique index of unfinished moves. Such a run then checks whether its plan
    is still valid.
    """
    placeholder = fetch_one(
        connection,
        """INSERT INTO tiering.move (dataset, begin_at, end_at, generation, kind, transition, state)
           VALUES (%s, %s, %s, 1, 'merge', 'merge', 'PLANNED') ON CONFLICT DO NOTHING RETURNING move_id""",
        (unit.dataset, unit.begin, unit.end),
    )
    if placeholder:
        execute(connection, "DELETE FROM tiering.move WHERE move_id = %s", placeholder)
        return None
    statement = "SELECT move_id FROM tiering.move WHERE dataset = %s AND begin_at = %s AND state = ANY(%s) FOR UPDATE"
    move_id = fetch_value(connection, statement, (unit.dataset, unit.begin, _OPEN))
    # The move that blocked the insert has committed since, so this transaction holds no lock on the unit.
    if move_id is None:
        raise errors.CommitConflict(
            operation,
            unit.name,
            "a move of this time range finished while the command was running",
            "Run the command again.",
        )
    return int(move_id)


def take_leases(connection: Connection, unit: Unit, move_ids: Sequence[int], operation: str = "undo") -> None:
    """Lock the given moves until the transaction ends. Raise LeaseHeld if another run is working on any of them."""
    statement = "SELECT bool_and(pg_try_advisory_xact_lock(%s, id)) FROM unnest(%s::int[]) AS id"
    # For an empty list, `bool_and` returns NULL, which is not a failure.
    if fetch_value(connection, statement, (LEASE_SPACE, list(move_ids))) is False:
        raise errors.LeaseHeld(
            operation, unit.name, "another run is moving this time range", "Try again when that run has finished."
        )


def lock_for_untier(connection: Connection, unit: Unit) -> UnitRecord | None:
    """Prevent moves, deletes and erasures from changing a time range until the transaction ends, and return its
    record.
    """
    if block_moves(connection, unit, "untier"):
        raise errors.LeaseHeld(
            "untier",
            unit.name,
            "another run is deleting rows from this time range",
            "Run the command again when that run has finished.",
        )
    return lock_unit_record(connection, unit)


def lock_unit_record(connection: Connection, unit: Unit) -> UnitRecord | None:
    """Lock and return the record of where a time range is stored, or return None if the range is still in the hot
    tier.
    """
    statement = "SELECT FROM tiering.unit WHERE dataset = %s AND begin_at = %s FOR UPDATE"
    execute(connection, statement, (unit.dataset, unit.begin))
    return read_unit(connection, unit)


def _take_moves(
    connection: Connection, condition: str, arguments: Sequence[object], operation: str, hint: str
) -> list[int]:
    """Lock the moves that match an SQL condition, and return their IDs. Raise LeaseHeld if one is being worked on."""
    statement = f"SELECT move_id, lease_owner FROM tiering.move WHERE {condition} ORDER BY move_id"
    owners = dict(fetch(connection, statement, arguments))
    for move_id, owner in owners.items():
        if not fetch_value(connection, "SELECT pg_try_advisory_xact_lock(%s, %s)", (LEASE_SPACE, move_id)):
            raise errors.LeaseHeld(
                operation, f"move {move_id}", f"the move is in progress, and its lock is held by {owner}", hint
            )
    return list(owners)


def reset_move(connection: Connection, move_id: int, quarantine_problem: str | None = None) -> None:
    """Reset an unfinished move so that it validates and copies its rows again.

    The caller's transaction must hold the move's lease.
    """
    # The new epoch fences a run that has lost its lease's connection but is still working.
    statement = """UPDATE tiering.move SET lease_epoch = lease_epoch + 1, details = details - 'checked',
                          state = CASE WHEN state IN ('COPIED', 'VERIFIED') THEN 'SEALED' ELSE state END,
                          problem = CASE WHEN %(problem)s IS NULL THEN problem
                                         WHEN state = 'QUARANTINED' THEN %(problem)s ELSE '' END
                   WHERE move_id = %(move_id)s"""
    execute(connection, statement, {"move_id": move_id, "problem": quarantine_problem})


def reset_for_erasure(connection: Connection, dataset: str, begin: datetime) -> None:
    """Lock and reset a time range's unfinished move, because its copy still contains the erased person's rows.

    Raise LeaseHeld if another run is working on the move.
    """
    begun = "dataset = %s AND begin_at = %s AND state IN ('SEALED', 'COPIED', 'VERIFIED', 'QUARANTINED')"
    for move_id in _take_moves(connection, begun, (dataset, begin), "erase", "Try again when that move has finished."):
        reset_move(connection, move_id, "stopped by an erasure: release it")


def restart_moves(connection: Connection, datasets: Collection[str]) -> None:
    """Restart the unfinished moves of these datasets from their first step, after a restore or a failover.

    The copies that the moves made or verified may no longer exist. For the same reason, committed moves that have not
    yet removed their source documents will no longer do so. Moves that failed a check stay blocked.

    Raises:
        LeaseHeld: Another run is still working on one of the moves.
    """
    wanted = "dataset = ANY(%s) AND (state = ANY(%s) OR details->>'unsettled' = 'true')"
    arguments = (list(datasets), _OPEN)
    _take_moves(
        connection,
        wanted,
        arguments,
        "reconcile",
        "Run the command again when the current step of that move has ended.",
    )
    execute(
        connection,
        f"""UPDATE tiering.move SET lease_epoch = lease_epoch + 1, changed_at = clock_timestamp(),
                state = CASE WHEN state IN ('SEALED', 'COPIED', 'VERIFIED') THEN 'PLANNED' ELSE state END,
                details = CASE state WHEN 'COMMITTED' THEN details - 'unsettled'
                                     WHEN 'QUARANTINED' THEN details - 'checked' || '{{"quarantined_at": "PLANNED"}}'
                                     ELSE (SELECT coalesce(jsonb_object_agg(key, value), '{{}}')
                                           FROM jsonb_each(details) WHERE key = ANY(%s)) END
            WHERE {wanted}""",
        (_LASTING_DETAILS, *arguments),
    )


def new_move_id(connection: Connection) -> int:
    """Allocate a move id for use as a unique name or number. Ids are never reused, even after a restore."""
    return int(fetch_value(connection, "SELECT nextval(pg_get_serial_sequence('tiering.move', 'move_id'))"))


def insert_move(
    connection: Connection, unit: Unit, kind: MoveKind, state: State, source: str, details: DetailsRecord
) -> MoveRecord:
    """Record a move that a user's command requested, rather than the scheduler. Call `block_moves` first."""
    move_id = fetch_value(
        connection,
        """INSERT INTO tiering.move (dataset, begin_at, end_at, generation, kind, transition, state, source, details)
           VALUES (%s, %s, %s, %s, %s, %s, %s, %s, %s) RETURNING move_id""",
        (*astuple(unit), kind, kind.transition, state, source, json.dumps(details.to_json())),
    )
    return MoveRecord(move_id, unit, kind, state, source, "", MoveDetails() | details, 0, 0, 0, 0, {}, "", "", 0)


def mark_undone(connection: Connection, move_ids: Sequence[int], generation: int) -> None:
    """Mark moves as undone, and record the version number (`generation`) that their time range has afterwards.

    An unfinished move is closed without being committed.
    """
    details = MoveDetails(undone_generation=generation) | DocumentDetails(has_unretired_source=None)
    execute(
        connection,
        """UPDATE tiering.move SET details = details || %s::jsonb, lease_epoch = lease_epoch + 1,
                  state = CASE WHEN state = ANY(%s) THEN 'RECLAIMED' ELSE state END, changed_at = clock_timestamp()
           WHERE move_id = ANY(%s)""",
        (json.dumps(details.to_json()), _OPEN, list(move_ids)),
    )
    # A cancelled delete may already have removed rows, which only its trash has.
    statement = """UPDATE tiering.trash t SET keep_until = NULL FROM tiering.move m
                   WHERE m.move_id = t.move_id AND m.move_id = ANY(%s) AND m.transition <> 'delete'"""
    execute(connection, statement, (list(move_ids),))


def mark_moves_undone(connection: Connection, unit: Unit) -> None:
    """Mark all moves of a time range as undone, except for those of `tiering delete` and `tiering untier`.

    If the time range leaves the hot tier again, its tables get the same names as before.
    """
    statement = """SELECT move_id FROM tiering.move WHERE dataset = %s AND begin_at = %s
                   AND transition NOT IN ('delete', 'untier') AND NOT details ? 'undone'"""
    mark_undone(connection, [move_id for (move_id,) in fetch(connection, statement, (unit.dataset, unit.begin))], 1)


def mark_rows_restored(connection: Connection, move: MoveRecord, row_count: int) -> None:
    """Record that an undo has restored the rows that were deleted from a time range, so their saved copy can be
    removed.
    """
    details = json.dumps(CorrectionDetails(is_undone=True, restored_count=row_count).to_json())
    statement = """WITH restored AS (UPDATE tiering.move SET details = details || %s::jsonb
                       WHERE dataset = %s AND begin_at = %s AND details->'delete' = to_jsonb(%s::bigint)
                       RETURNING move_id)
                   UPDATE tiering.trash SET keep_until = NULL
                   WHERE reclaimed_at IS NULL AND move_id IN (TABLE restored)"""
    execute(connection, statement, (details, move.unit.dataset, move.unit.begin, move.correction.number))
    if move.kind is MoveKind.DELETE and move.details.superseded:
        lock_unit_record(connection, move.unit)
        # The hot database has the rows by now, so it has them with every later mark.
        change = Change(Cause.UNDO_DELETE, move.move_id, hot_mark=next_mark_number(connection))
        append_version(connection, move.unit, change)


def mark_rows_skipped(connection: Connection, move: MoveRecord, skipped_count: int) -> None:
    """Record how many rows of a time range the undo of an update had to skip."""
    details = json.dumps(UpdateDetails(skipped_count=skipped_count).to_json())
    statement = """UPDATE tiering.move SET details = details || %s::jsonb
                   WHERE dataset = %s AND begin_at = %s AND details->'delete' = to_jsonb(%s::bigint)"""
    execute(connection, statement, (details, move.unit.dataset, move.unit.begin, move.correction.number))


def forget_open_move(connection: Connection, unit: Unit) -> None:
    """Delete the record of a time range's unfinished move, because the move's plan is out of date.

    An unfinished delete may already have saved rows for undo. Those are unlinked from the move, and the cleanup job
    removes them later.
    """
    statement = """WITH forgotten AS (DELETE FROM tiering.move WHERE dataset = %s AND begin_at = %s AND state = ANY(%s)
                                      RETURNING move_id)
                   UPDATE tiering.trash SET move_id = 0 WHERE move_id IN (TABLE forgotten)"""
    execute(connection, statement, (unit.dataset, unit.begin, _OPEN))


def forget_unit(connection: Connection, unit: Unit, change: Change) -> None:
    """Delete the record of a moved time range that is now hot or empty, and append that version."""
    statement = "DELETE FROM tiering.unit WHERE dataset = %s AND begin_at = %s"
    if execute(connection, statement, (unit.dataset, unit.begin)):
        append_version(connection, unit, change, is_forgotten=True)


def delete_unit(connection: Connection, unit: Unit, change: Change) -> None:
    """Delete the record of an empty time range, together with any unfinished move of it, which could never finish."""
    forget_open_move(connection, unit)
    forget_unit(connection, unit, change)


def recount_unit(connection: Connection, unit: Unit, row_count: int, change: Change) -> None:
    """Update the number of documents in a warm time range. If the number is 0, delete the range's record."""
    if row_count == 0:
        delete_unit(connection, unit, change)
    else:
        set_document_count(connection, unit, row_count, change)


def set_document_count(connection: Connection, unit: Unit, row_count: int, change: Change) -> None:
    """Update the number of documents in a warm time range, and clear its recorded checksum, which is now out of
    date.
    """
    before = lock_unit_record(connection, unit)
    if before is None or before.tier is not Tier.WARM:
        return
    execute(
        connection,
        """UPDATE tiering.unit SET row_count = %s, fingerprint = NULL, changed_at = clock_timestamp(),
                  size_bytes = size_bytes * %s / greatest(row_count, 1)
           WHERE dataset = %s AND begin_at = %s""",
        (row_count, row_count, unit.dataset, unit.begin),
    )
    if row_count != before.row_count:
        append_version(connection, unit, change)
