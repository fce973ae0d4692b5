"""Read and write Tiering's main metadata tables (the ledger).

These tables record where each time range of a dataset (a unit) is stored, and the state of each move between tiers.

A move's state is changed by a single UPDATE, which matches only if the move is still in the expected state and the
caller still holds the move's lease (`lease_epoch`). A repeated or outdated change therefore has no effect, and is
detected. Functions that take a connection run in the caller's transaction.
"""

from __future__ import annotations

import contextlib
import json
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import astuple
from datetime import datetime
from typing import Any, Unpack

from psycopg2.extensions import connection as Connection

from tiering import errors
from tiering.model import Move, Plan, Policies, State, StorageClass, Tier, Transition, Unit
from tiering.model.buckets import is_object_url
from tiering.model.holds import Hold
from tiering.model.versions import Cause, Change
from tiering.stores.advisory_locks import LEASE_SPACE, Lock
from tiering.stores.ledger.holds import list_holds
from tiering.stores.ledger.kept_ranges import require_not_kept
from tiering.stores.ledger.move_details import MoveDetails
from tiering.stores.ledger.records import (
    OPEN_STATES,
    MoveKind,
    MoveRecord,
    MoveUpdate,
    TrashRecord,
    TrashStore,
    UnitRecord,
    fingerprint_from_json,
    fingerprint_to_json,
)
from tiering.stores.ledger.version import is_current
from tiering.stores.ledger.versions import append_version
from tiering.stores.postgres.connection import (
    Postgres,
    execute,
    fetch,
    fetch_one,
    fetch_value,
    take_advisory_lock,
)
from tiering.upgrade.readers.ledgers import MOVE_KIND

Leases = dict[int, MoveRecord | errors.LeaseHeld | errors.NotFound]
"""The result of locking several moves: for each move ID, the locked move or the error that prevented the lock."""

_MOVE_COLUMNS = """move_id, dataset, begin_at, end_at, generation, kind, state, source, target, details,
    row_count, bytes_before, bytes_after, checkpoints_passed, stage_seconds, problem, forced_because, lease_epoch"""
TRASH_COLUMNS = "trash_id, move_id, dataset, begin_at, store, location, size_bytes, trashed_at, keep_until"

_UNEXPLAINED = Change(Cause.REPLACE)

# Calling an enum is slow enough to show when listing thousands of units.
_TIERS = {str(tier): tier for tier in Tier}
_CLASSES = {str(name): name for name in StorageClass}


def _move_from_row(row: Sequence[Any]) -> MoveRecord:
    unit = Unit(row[1], row[2], row[3], row[4])
    details = MoveDetails.from_json(row[9])
    return MoveRecord(row[0], unit, MoveKind(row[5]), State(row[6]), row[7], row[8], details, *row[10:])


def _readable_move_columns(connection: Connection) -> str:
    """Return the SQL for a move's columns, also on a standby or a client that may not migrate the ledger."""
    return _MOVE_COLUMNS if is_current(connection) else _MOVE_COLUMNS.replace("kind", MOVE_KIND)


class Ledger:
    """Reads and writes Tiering's metadata: moves, moved time ranges, old copies kept for undo, and legal holds.

    The tables are in the warm PostgreSQL database. The class is thread-safe.
    """

    def __init__(self, database: Postgres) -> None:
        self.database = database

    # -- moves ---------------------------------------------------------------------------------------------

    def open_moves(self, plan: Plan, policies: Policies) -> list[int]:
        """Record a plan's moves in the state PLANNED, and return their IDs in the order of the plan.

        Repeated and concurrent calls are safe. A time range has at most one unfinished move, so a second caller gets
        the ID of the existing move. If another run has already completed the move, that move's ID is returned, and
        running it changes nothing.
        """
        dataset = policies.dataset(plan.dataset)
        with self.database.transaction("record moves of", plan.dataset) as connection:
            require_not_kept(connection, plan, dataset.root.name if dataset else plan.dataset)
            return [self.open_move(connection, move, policies.version) for move in plan.moves]

    def open_move(self, connection: Connection, move: Move, policy_version: str) -> int:
        """Record one move as PLANNED in the caller's transaction, and return its ID or that of the existing move."""
        unit = move.unit
        new_row = fetch_one(
            connection,
            """INSERT INTO tiering.move (dataset, begin_at, end_at, generation, kind, transition, state, row_count,
                                         bytes_before, policy_version)
               VALUES (%s, %s, %s, %s, %s, %s, 'PLANNED', %s, %s, %s)
               ON CONFLICT (dataset, begin_at)
               WHERE state IN ('PLANNED', 'SEALED', 'COPIED', 'VERIFIED', 'QUARANTINED') DO NOTHING
               RETURNING move_id""",
            (
                *astuple(unit),
                MoveKind(move.transition),
                move.transition,
                move.row_count,
                move.size_bytes,
                policy_version,
            ),
        )
        # Check the unit only now, in a snapshot newer than the insert: a move whose commit has just made the insert
        # possible has also changed the unit.
        if new_row and not _move_still_applies(move, read_unit(connection, unit)):
            execute(connection, "DELETE FROM tiering.move WHERE move_id = %s", new_row)
        move_id = fetch_value(
            connection,
            """SELECT move_id FROM tiering.move WHERE dataset = %s AND begin_at = %s AND state = ANY(%s)
                ORDER BY move_id DESC LIMIT 1""",
            (unit.dataset, unit.begin, [str(state) for state in OPEN_STATES]),
        )
        if move_id is None:  # another scheduler has committed it since the plan was made
            statement = "SELECT max(move_id) FROM tiering.move WHERE dataset = %s AND begin_at = %s"
            move_id = fetch_value(connection, statement, (unit.dataset, unit.begin))
        return int(move_id)

    def read_move(self, move_id: int) -> MoveRecord:
        """Read one move; NotFound if there is none."""
        return self.read_moves([move_id])[0]

    def read_moves(self, move_ids: Sequence[int]) -> list[MoveRecord]:
        """Read moves in the given order; NotFound if one is missing."""
        with self.database.transaction("read moves", f"{move_ids[:1]}") as connection:
            statement = f"SELECT {_readable_move_columns(connection)} FROM tiering.move WHERE move_id = ANY(%s)"
            records = {row[0]: _move_from_row(row) for row in fetch(connection, statement, (list(move_ids),))}
        for move_id in move_ids:
            if move_id not in records:
                raise errors.NotFound(
                    "read move",
                    str(move_id),
                    "there is no such move in Tiering's records",
                    "To list the moves, run `tiering explain DATASET`.",
                )
        return [records[move_id] for move_id in move_ids]

    def moves(self, dataset: str | None, states: Sequence[State], begin: datetime | None = None) -> list[MoveRecord]:
        """List the moves in the given states, oldest time range first. `dataset` and `begin` filter the list unless
        None.
        """
        with self.database.transaction("list moves of", dataset or "all datasets") as connection:
            rows = fetch(
                connection,
                f"""SELECT {_readable_move_columns(connection)} FROM tiering.move
                    WHERE (%(dataset)s::text IS NULL OR dataset = %(dataset)s) AND state = ANY(%(states)s)
                      AND (%(begin)s::timestamptz IS NULL OR begin_at = %(begin)s)
                    ORDER BY begin_at, move_id""",
                {"dataset": dataset, "states": [str(state) for state in states], "begin": begin},
            )
        return [_move_from_row(row) for row in rows]

    @contextlib.contextmanager
    def lease(self, move_id: int, owner: str) -> Iterator[MoveRecord]:
        """Hold a move's lease for one step. No other run can take it, and a run that lost it cannot commit.

        Raises:
            LeaseHeld: another run is working on the move.
        """
        with self.leases([move_id], owner) as leases:
            held_move = leases[move_id]
            if not isinstance(held_move, MoveRecord):
                raise held_move
            yield held_move

    @contextlib.contextmanager
    def leases(self, move_ids: Sequence[int], owner: str) -> Iterator[Leases]:
        """Lock several moves for the duration of a `with` block, using one connection.

        The locks end with the connection, so a killed run blocks nobody. Each lock increments the move's `lease_epoch`,
        a fencing token, so a run that only seemed dead cannot advance a move after another run has taken over.
        """
        with self.database.session("lease move", ", ".join(map(str, move_ids))) as connection:
            # In autocommit mode the lock is released at once, so this only waits until the gate is open.
            take_advisory_lock(connection, Lock.STEP_GATE, shared=True)
            yield _acquire_leases(connection, move_ids, owner)

    def advance(
        self, connection: Connection, record: MoveRecord, state: State, **update: Unpack[MoveUpdate]
    ) -> MoveRecord:
        """Set a move's state in the caller's transaction, provided that no other run has changed or taken over the
        move.

        Args:
            connection: The transaction that also contains the changes made by the move's step.
            record: The move as it was when it was locked or last advanced.
            state: The new state. Pass the current state to update only the other fields.
            update: The other fields to change.

        Raises:
            LeaseHeld: Another run has taken over or advanced the move.
        """
        # The names are formatted into the statement, so only known columns may pass.
        assert update.keys() <= MoveUpdate.__optional_keys__, f"not all are columns of a move: {list(update)}"
        details = update.pop("details", MoveDetails())
        assignments = "".join(f", {name} = %({name})s" for name in update)
        kind = record.kind
        if record.transition is Transition.HOT_TO_WARM and "target" in update:
            kind = MoveKind.HOT_TO_COLD if is_object_url(update["target"]) else MoveKind.HOT_TO_WARM
            assignments += ", kind = %(kind)s"
        row = fetch_one(
            connection,
            f"""UPDATE tiering.move SET state = %(state)s, changed_at = clock_timestamp(),
                       details = details || %(details)s::jsonb {assignments}
                WHERE move_id = %(move_id)s AND state = %(previous)s AND lease_epoch = %(epoch)s
                RETURNING {_MOVE_COLUMNS}""",
            {
                "state": state,
                "kind": kind,
                "details": json.dumps(details.to_json()),
                "move_id": record.move_id,
                "previous": record.state,
                "epoch": record.lease_epoch,
                **update,
            },
        )
        if row is None:
            raise _lease_lost_error("advance", record)
        return _move_from_row(row)

    def require_lease(self, connection: Connection, record: MoveRecord) -> None:
        """Check that this run still holds a move's lease, and prevent a takeover until the caller's transaction ends.

        Call this before writing to a table or file that a later run would also use. A run that lost its lease without
        noticing must not overwrite a copy that the other run has already verified.

        Raises:
            LeaseHeld: Another run has already taken over.
        """
        # Taking a lease updates this row, and so waits for the share lock.
        statement = "SELECT 1 FROM tiering.move WHERE move_id = %s AND lease_epoch = %s FOR SHARE"
        if fetch_one(connection, statement, (record.move_id, record.lease_epoch)) is None:
            raise _lease_lost_error("hold lease", record)

    def advance_and_commit(self, record: MoveRecord, state: State, **update: Unpack[MoveUpdate]) -> MoveRecord:
        """Set a move's state and commit, in a transaction of its own. Raise LeaseHeld if another run has taken over."""
        with self.database.transaction("advance", str(record)) as connection:
            return self.advance(connection, record, state, **update)

    def record_stage_seconds(self, stage: str, seconds: Mapping[int, float]) -> None:
        """Record how many seconds one step took for each move. The values are only for reports, so no lock is
        needed.
        """
        with self.database.transaction("note", stage) as connection:
            execute(
                connection,
                """UPDATE tiering.move SET stage_seconds = stage_seconds || jsonb_build_object(%s::text, took)
                   FROM unnest(%s::bigint[], %s::numeric[]) AS noted (id, took) WHERE move_id = id""",
                (stage, list(seconds), [round(duration, 4) for duration in seconds.values()]),
            )

    def release(self, unit_name: str, dataset: str, begin: datetime, actor: str, force_reason: str) -> MoveRecord:
        """Unblock a move that failed a check, so that it repeats its data quality check or makes its copy again.

        This also resets a move that is stuck in the state COPIED or VERIFIED. With a `force_reason`, the failed data
        quality check is ignored instead of repeated.

        Raises:
            NotFound: The time range has no move in the state QUARANTINED, COPIED or VERIFIED.
        """
        with self.database.transaction("release", unit_name) as connection:
            row = fetch_one(
                connection,
                f"""UPDATE tiering.move SET state = coalesce(details->>'quarantined_at', 'SEALED'), problem = '',
                           forced_because = %s, lease_epoch = lease_epoch + 1, changed_at = clock_timestamp()
                    WHERE dataset = %s AND begin_at = %s AND state IN ('QUARANTINED', 'COPIED', 'VERIFIED')
                    RETURNING {_MOVE_COLUMNS}""",
                (force_reason, dataset, begin),
            )
            if row is None:
                raise errors.NotFound(
                    "release",
                    unit_name,
                    "this time range is not quarantined",
                    "To see the state of each time range, run `tiering explain DATASET`.",
                )
            append_audit(connection, actor, "release", dataset, begin, {"forced_because": force_reason})
        return _move_from_row(row)

    # -- units ---------------------------------------------------------------------------------------------

    def units(self, dataset: str, *, fingerprints: bool = True) -> list[UnitRecord]:
        """List the records of a dataset's time ranges that have left the hot tier, oldest first.

        Reading their checksums takes most of the time. Pass `fingerprints=False` to skip them.
        """
        with self.database.transaction("list units of", dataset) as connection:
            return read_units(connection, dataset, fingerprints=fingerprints)

    def unit_bounds(self, dataset: str) -> list[tuple[datetime, datetime]]:
        """List the start and end of each of a dataset's time ranges that has left the hot tier, oldest first."""
        statement = "SELECT begin_at, end_at FROM tiering.unit WHERE dataset = %s ORDER BY 1"
        with self.database.transaction("list units of", dataset) as connection:
            return fetch(connection, statement, (dataset,))

    def unit(self, dataset: str, begin: datetime) -> UnitRecord | None:
        """Return the record of the time range that starts at `begin`, or None if the range is still in the hot tier."""
        with self.database.transaction("read unit of", dataset) as connection:
            records = read_units(connection, dataset, begin)
        return records[0] if records else None

    def put_unit(self, connection: Connection, record: UnitRecord, change: Change = _UNEXPLAINED) -> None:
        """Insert or update the record of where a time range is stored, and append its new version.

        This runs in the caller's transaction. The recorded minimum and maximum keys are kept only if the range's
        Parquet file is unchanged.
        """
        copy = (record.tier, record.location, record.is_compressed, record.row_count, record.size_bytes)
        fingerprint = json.dumps(fingerprint_to_json(record.fingerprint)) if record.fingerprint else None
        execute(
            connection,
            """INSERT INTO tiering.unit (dataset, begin_at, end_at, generation, tier, location, is_compressed,
                                         row_count, size_bytes, fingerprint, sha256, storage_class)
               VALUES (%s, %s, %s, %s, %s, %s, %s, %s, %s, %s, %s, %s)
               ON CONFLICT (dataset, begin_at) DO UPDATE SET
                   generation = excluded.generation, tier = excluded.tier, location = excluded.location,
                   is_compressed = excluded.is_compressed, row_count = excluded.row_count,
                   size_bytes = excluded.size_bytes,
                   fingerprint = jsonb_set_lax(excluded.fingerprint, '{key_ranges}', CASE
                       WHEN excluded.tier = 'cold' AND excluded.sha256 = unit.sha256
                       THEN unit.fingerprint -> 'key_ranges' END, true, 'return_target'),
                   sha256 = excluded.sha256, storage_class = excluded.storage_class,
                   changed_at = clock_timestamp()""",
            (*astuple(record.unit), *copy, fingerprint, record.sha256 or None, record.storage_class),
        )
        append_version(
            connection, record.unit, change, checksum=record.fingerprint.checksum if record.fingerprint else ""
        )

    def has_moves(self, dataset: str) -> bool:
        """Return whether any move of a dataset was ever recorded."""
        statement = "SELECT EXISTS (SELECT 1 FROM tiering.move WHERE dataset = %s)"
        with self.database.transaction("find moves of", dataset) as connection:
            return bool(fetch_value(connection, statement, (dataset,)))

    # -- trash, holds, audit -------------------------------------------------------------------------------

    def put_trash(
        self,
        connection: Connection,
        origin: MoveRecord | Unit,
        store: TrashStore,
        location: str,
        size_bytes: int,
        at: datetime,
        keep_until: datetime | None = None,
    ) -> None:
        """Record a replaced copy of data, so that the cleanup job deletes it once it is no longer needed for undo.

        `origin` is the move that replaced the copy, or the copy's time range if there was no move. Repeating the call
        changes nothing. If a different move records the same location, the undo period starts again.
        """
        if isinstance(origin, Unit):
            move_id = 0
            unit = origin
        else:
            move_id = origin.move_id
            unit = origin.unit
        # A trashed table does not follow later renames, so its field ids are recorded for an undo.
        execute(
            connection,
            """INSERT INTO tiering.trash AS t (move_id, dataset, begin_at, store, location, size_bytes, trashed_at,
                                               keep_until, field_ids)
               SELECT %s, %s, %s, %s, %s, %s, %s, %s, jsonb_object_agg(name, field_id)
               FROM tiering.lake_column WHERE dataset = %s AND %s IN ('hot', 'warm')
               ON CONFLICT (store, location) DO UPDATE SET
                   move_id = excluded.move_id, size_bytes = excluded.size_bytes, trashed_at = excluded.trashed_at,
                   keep_until = excluded.keep_until, field_ids = excluded.field_ids, reclaimed_at = NULL
               WHERE t.reclaimed_at IS NOT NULL OR excluded.move_id NOT IN (0, t.move_id)""",
            (move_id, unit.dataset, unit.begin, store, location, size_bytes, at, keep_until, unit.dataset, store),
        )

    def trash(self, dataset: str | None = None, before: datetime | None = None) -> list[TrashRecord]:
        """List the old copies that are kept for undo. With `before`, list only those that were replaced before that
        time.
        """
        with self.database.transaction("list trash of", dataset or "all datasets") as connection:
            rows = fetch(
                connection,
                f"""SELECT {TRASH_COLUMNS} FROM tiering.trash WHERE reclaimed_at IS NULL
                     AND (%(dataset)s::text IS NULL OR dataset = %(dataset)s)
                     AND (%(before)s::timestamptz IS NULL OR trashed_at < %(before)s) ORDER BY trash_id""",
                {"dataset": dataset, "before": before},
            )
        return [TrashRecord.from_row(row) for row in rows]

    def place_hold(
        self,
        dataset: str,
        begin: datetime | None,
        reason: str,
        actor: str,
        placed_at: datetime | None = None,
        end: datetime | None = None,
    ) -> None:
        """Insert or replace a legal hold in the metadata database only.

        `compliance.holds.place_hold` also records the hold outside the database.
        """
        with self.database.transaction("hold", dataset) as connection:
            execute(
                connection,
                """INSERT INTO tiering.hold (dataset, begin_at, reason, placed_by, end_at, placed_at)
                   VALUES (%(dataset)s, %(begin)s, %(reason)s, %(actor)s, %(end)s, coalesce(%(at)s, clock_timestamp()))
                   ON CONFLICT (dataset, coalesce(begin_at, '-infinity')) WHERE released_at IS NULL
                   DO UPDATE SET reason = excluded.reason, placed_by = excluded.placed_by, end_at = excluded.end_at,
                                 placed_at = coalesce(%(at)s, hold.placed_at)""",
                {"dataset": dataset, "begin": begin, "end": end, "reason": reason, "actor": actor, "at": placed_at},
            )
            details = {"reason": reason, "end": end} if end else {"reason": reason}
            append_audit(connection, actor, "hold", dataset, begin, details)

    def lift_hold(self, dataset: str, begin: datetime | None, reason: str, actor: str) -> None:
        """Lift a legal hold in the metadata database only. Raise NotFound if there is no such hold."""
        with self.database.transaction("lift hold on", dataset) as connection:
            lifted_count = execute(
                connection,
                """UPDATE tiering.hold SET released_at = clock_timestamp() WHERE dataset = %s
                   AND begin_at IS NOT DISTINCT FROM %s AND released_at IS NULL""",
                (dataset, begin),
            )
            if not lifted_count:
                raise errors.NotFound(
                    "lift hold on",
                    dataset,
                    "the dataset has no such hold",
                    "To list the legal holds, run `tiering hold list`.",
                )
            append_audit(connection, actor, "lift-hold", dataset, begin, {"reason": reason})

    def holds(self, dataset: str | None = None) -> list[Hold]:
        """List the active legal holds of one dataset, or of all datasets, exactly as they are stored.

        To find out which data the holds protect, use `lifecycle.read_holds`.
        """
        with self.database.transaction("list holds of", dataset or "all datasets") as connection:
            return [hold for hold in list_holds(connection) if dataset in (None, hold.dataset)]


def _acquire_leases(connection: Connection, move_ids: Sequence[int], owner: str) -> Leases:
    # Only the locked moves get a new epoch. Raising it for another run's move would fence that run.
    rows = fetch(
        connection,
        f"""WITH locked AS MATERIALIZED (SELECT id FROM unnest(%s::int[]) AS id WHERE pg_try_advisory_lock(%s, id))
            UPDATE tiering.move SET lease_epoch = lease_epoch + 1, lease_owner = %s
            WHERE move_id = ANY(ARRAY(TABLE locked)) RETURNING {_MOVE_COLUMNS}""",
        (list(move_ids), LEASE_SPACE, owner),
    )
    leases: Leases = {row[0]: _move_from_row(row) for row in rows}
    if len(leases) < len(move_ids):
        statement = "SELECT move_id, lease_owner FROM tiering.move WHERE move_id = ANY(%s)"
        holders = dict(fetch(connection, statement, (list(move_ids),)))
        for move_id in move_ids:
            if move_id not in holders:
                leases[move_id] = errors.NotFound(
                    "lease move",
                    str(move_id),
                    "there is no such move in Tiering's records",
                    "To list the moves, run `tiering explain DATASET`.",
                )
            elif move_id not in leases:
                leases[move_id] = errors.LeaseHeld(
                    "lease move",
                    str(move_id),
                    f"the move is in progress, and its lock is held by {holders[move_id]}",
                    "Try again when that run has finished.",
                )
    return leases


def _lease_lost_error(operation: str, record: MoveRecord) -> errors.LeaseHeld:
    hint = "This step changed nothing. Run the command again."
    return errors.LeaseHeld(operation, str(record), "this run has lost the move to another run", hint)


def lock_move(connection: Connection, move_id: int) -> MoveRecord:
    """Read a move in the caller's transaction, and keep others from changing it."""
    [row] = fetch(connection, f"SELECT {_MOVE_COLUMNS} FROM tiering.move WHERE move_id = %s FOR UPDATE", (move_id,))
    return _move_from_row(row)


def _move_still_applies(move: Move, unit: UnitRecord | None) -> bool:
    """Return whether a planned move is still valid, given where its time range is now. `unit` is None for the hot
    tier.
    """
    # Deletes are never planned. The plan only meant to wait for an open one, which has ended since.
    if move.transition is Transition.CORRECTION:
        return False
    if move.transition is Transition.HOT_TO_WARM:
        return unit is None
    if unit is None:
        # A unit of files is recorded only once its objects have left STANDARD.
        return move.transition in (Transition.ARCHIVE, Transition.EXPIRE)

    # A move that takes late rows names the generation that it will create. Any other names the current one.
    is_next = unit.unit.generation == move.unit.generation - 1
    is_same = unit.unit.generation == move.unit.generation
    if move.transition is Transition.MERGE:
        return is_next
    if move.transition is Transition.EXPIRE:
        return is_next if unit.tier is Tier.EXPIRED else is_same
    if move.transition is Transition.ARCHIVE:
        return is_same and unit.tier is not Tier.EXPIRED
    return is_same and unit.tier is Tier.WARM and not (move.transition is Transition.COMPRESS and unit.is_compressed)


def read_units(
    connection: Connection, dataset: str, begin: datetime | None = None, *, fingerprints: bool = True
) -> list[UnitRecord]:
    """Read the records of a dataset's moved time ranges, oldest first. With `begin`, read only that time range."""
    rows = fetch(
        connection,
        """SELECT begin_at, end_at, generation, tier, location, is_compressed, row_count, size_bytes,
                  CASE WHEN %(fingerprints)s THEN fingerprint END, coalesce(sha256, ''), storage_class, NULL
           FROM tiering.unit WHERE dataset = %(dataset)s
             AND (%(begin)s::timestamptz IS NULL OR begin_at = %(begin)s) ORDER BY begin_at""",
        {"dataset": dataset, "begin": begin, "fingerprints": fingerprints},
    )
    return [unit_from_row(dataset, row) for row in rows]


def read_unit(connection: Connection, unit: Unit) -> UnitRecord | None:
    """Read the current record of a time range, whatever its version. Return None if the range is still in the hot
    tier.
    """
    return next(iter(read_units(connection, unit.dataset, unit.begin)), None)


def unit_from_row(dataset: str, row: Sequence[Any]) -> UnitRecord:
    """Convert a row of tiering.unit whose columns are in the order of `UnitRecord`'s fields."""
    begin, end, generation, tier, location, is_compressed, rows, size, fingerprint, sha256, kind, at = row
    unit = Unit(dataset, begin, end, generation)
    parsed = fingerprint_from_json(fingerprint)
    return UnitRecord(unit, _TIERS[tier], location, is_compressed, rows, size, parsed, sha256, _CLASSES[kind], at)


def append_audit(
    connection: Connection, actor: str, action: str, dataset: str, begin: datetime | None, details: Mapping[str, Any]
) -> None:
    """Append one row to the audit trail, in the caller's transaction."""
    execute(
        connection,
        "INSERT INTO tiering.audit (actor, action, dataset, begin_at, details) VALUES (%s, %s, %s, %s, %s)",
        (actor, action, dataset, begin, json.dumps(dict(details), default=str)),
    )
