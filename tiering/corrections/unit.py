"""Delete from one unit: first from its warm or cold copy, as the unit's next generation, and then from the hot tier.

In this order a newer version hides the older one until that is gone, so no reader sees an old version come back. The
rows that readers saw are kept in the trash, in the hot store, before they are removed anywhere.

The keys are only in memory, so nobody resumes the move of a delete that was killed. The next delete or scheduled run
cancels it (lifecycle/cancel.py), and the rows that are left are selected again.

An update takes the same steps with other effects (updates/effects.py).
"""

from __future__ import annotations

from contextlib import nullcontext
from dataclasses import replace

from psycopg2.extensions import connection as Connection

from tiering import errors
from tiering.corrections.documents import DocumentDeletion
from tiering.corrections.effects import DeletionEffects
from tiering.corrections.request import DeleteRequest, DeleteSelection, is_same_copy
from tiering.corrections.tables import TableDeletion
from tiering.lifecycle import MoveContext, cancel_if_abandoned, cancel_move, kind_of, require_no_hold, retry_patiently
from tiering.lifecycle import api as lifecycle
from tiering.lifecycle.integrity import guard_move, stores_of
from tiering.lifecycle.plan import LAKE
from tiering.model import Dataset, State, Tier, TimeFormat, Transition
from tiering.model.hints import RUN_AGAIN_HINT
from tiering.model.kinds import select_by_kind
from tiering.stores.ledger import takeover
from tiering.stores.ledger.columns import known_columns, without_timeline
from tiering.stores.ledger.move_details import MoveDetails
from tiering.stores.ledger.records import MoveRecord, UnitRecord, superseding_details
from tiering.stores.ledger.units import append_audit, read_unit
from tiering.stores.ledger.validations import forget_samples
from tiering.stores.opening import Stores
from tiering.stores.postgres.connection import LOCK_TIMEOUT_MS
from tiering.stores.postgres.hypertables.compressed_writes import recompress_afterwards


def deletion_effects_of(dataset: Dataset) -> DeletionEffects:
    """Return the DeletionEffects implementation for a table or a collection."""
    return select_by_kind(dataset, table=TableDeletion(), documents=DocumentDeletion(), files=None)


def delete_from_unit(request: DeleteRequest, target: DeleteSelection) -> tuple[int, bool]:
    """Delete a unit's selected rows, and return (number deleted, is complete).

    The second value is False if a concurrent move interfered. Rows that have changed or moved meanwhile are kept.
    """
    return change_unit(request, target, deletion_effects_of(request.dataset))


def change_unit(request: DeleteRequest, target: DeleteSelection, effects: DeletionEffects) -> tuple[int, bool]:
    """Delete or update a unit's selected rows using `effects`, and return (number changed, is complete).

    The second value is False if a concurrent move interfered.
    """
    started_delete: tuple[MoveContext, UnitRecord | None] | None
    started_delete = retry_patiently(_begin_delete, request, target, effects)
    if started_delete is None:
        return 0, False
    context, unit_record = started_delete
    count = 0
    if unit_record and context.record.state is State.SEALED:
        try:
            with request.stores.ledger.lease(context.record.move_id, request.actor) as record:
                if record.state is not State.SEALED:  # a scheduled run took it for abandoned
                    return 0, False
                count, unit_record = _rewrite_unit(context.with_record(record), target, unit_record, effects)
        except errors.LeaseHeld:
            if request.dataset.append_only:  # another round would trash the rows again, and an undo double them
                raise
            return 0, False
        finally:
            cancel_if_abandoned(context)
        if unit_record is None:
            retry_patiently(kind_of(context.dataset).forget_emptied_unit, request.stores, request.dataset, target.unit)
    if target.versions:
        if count:  # so that a restore which loses the commit is noticed before the hot rows go
            guard_move(request.stores, effects.action, stores_of(request.stores, request.dataset), advances=True)
        hot_target = replace(target, home=unit_record)
        hot_count: int | None = retry_patiently(_delete_and_recompress, context, hot_target, effects)
        return count + (hot_count or 0), hot_count is not None
    return count, True


def _lock_unit(stores: Stores, connection: Connection, target: DeleteSelection, action: str) -> MoveRecord | None:
    """Keep the unit from moving until the transaction ends, and return its open move."""
    open_id = takeover.take_unit(connection, target.unit, action)
    return stores.ledger.read_move(open_id) if open_id else None


def _begin_delete(
    request: DeleteRequest, target: DeleteSelection, effects: DeletionEffects
) -> tuple[MoveContext, UnitRecord | None] | None:
    """Start a delete in one unit by recording its move, its trash entry and its audit entry.

    Return the move's context and the unit's record, or None if the unit has moved since the query.

    An open move of a unit that has left the hot tier is cancelled, because it was made from rows that are to go. If
    there is no warm or cold copy to rewrite, the new move is committed from the start.
    """
    stores = request.stores
    dataset = request.dataset
    with stores.warm.transaction(effects.operation, target.unit.name, lock_timeout_ms=LOCK_TIMEOUT_MS) as connection:
        open_move = _lock_unit(stores, connection, target, effects.action)
        unit_record = read_unit(connection, target.unit)
        if not is_same_copy(unit_record, target.home):
            return None
        if unit_record and open_move:
            cancel_move(request.move_context(open_move), connection, effects.noun)
            if not is_same_copy(read_unit(connection, target.unit), unit_record):
                return None
        if not (unit_record and kind_of(dataset).has_leftover_copy(stores, dataset, unit_record.unit)):
            unit = unit_record.unit if unit_record else target.unit
            tier = unit_record.tier if unit_record else Tier.HOT
            is_stored = bool(target.keys) and tier in (Tier.WARM, Tier.COLD)
            if is_stored:
                unit = replace(unit, generation=unit.generation + 1)
            selected_count = len(target.keys) + target.hot_child_count
            details = MoveDetails(delete_number=request.number, selected_count=selected_count, tier=tier)
            details |= request.details
            if dataset.time_format is not TimeFormat.DATE:  # an undo reads the trash by it
                details |= MoveDetails(time_format=dataset.time_format, time_zone=dataset.time_zone)
            state = State.SEALED if is_stored else State.COMMITTED
            source = f"hot.{dataset.name}"
            identity, _ = known_columns(connection, dataset.name)
            move_details = details | MoveDetails(table_identity=without_timeline(identity))
            record = takeover.insert_move(connection, unit, Transition.DELETE, state, source, move_details)
            context = request.move_context(record)
            require_no_hold(context, connection, effects.operation)
            context.record_trash(connection, *effects.locate_trash(context))
            forget_samples(connection, unit)
            context.audit(connection, effects.action, **details.to_audit(), reason=request.reason)
            return context, unit_record
    lifecycle.finish_interrupted_moves(stores, dataset, request.now, request.actor)
    raise errors.CommitConflict(
        effects.operation, target.unit.name, "the last move of this time range has not finished", RUN_AGAIN_HINT
    )


def _rewrite_unit(
    context: MoveContext, target: DeleteSelection, old_copy: UnitRecord, effects: DeletionEffects
) -> tuple[int, UnitRecord | None]:
    """Rewrite a warm or cold unit, and commit the new version.

    Return the number of visible rows that were deleted or changed, and the unit's new ledger record.
    """
    stores = context.stores
    needs = stores_of(stores, context.dataset) | ({LAKE} if old_copy.tier is Tier.COLD else set())
    guard_move(stores, effects.action, needs, advances=False)
    result = effects.rewrite_unit(context, target, old_copy)
    if result is None:  # only the hot tier has these keys
        context.advance_and_commit(State.COMMITTED)
        return 0, old_copy
    record, count = result
    context = context.with_record(record)
    if needs:
        guard_move(stores, effects.action, needs, advances=True)

    def commit() -> UnitRecord | None:
        with context.commit() as connection:
            require_no_hold(context, connection, effects.operation)
            new_context = context.with_record(effects.commit(context, connection, old_copy))
            new_context.advance(
                connection, State.COMMITTED, source=old_copy.location, details=superseding_details(old_copy)
            )
            context.audit(
                connection,
                f"{effects.action}-rewrite",
                rows_before=old_copy.row_count,
                rows=record.row_count,
                tier=old_copy.tier,
            )
            return read_unit(connection, target.unit)

    unit_record: UnitRecord | None = retry_patiently(commit)
    return count, unit_record


def _delete_and_recompress(context: MoveContext, target: DeleteSelection, effects: DeletionEffects) -> int | None:
    table = context.dataset.table
    with recompress_afterwards(context.stores.hot, table) if table else nullcontext():
        return _delete_hot_rows(context, target, effects)


def _delete_hot_rows(context: MoveContext, target: DeleteSelection, effects: DeletionEffects) -> int | None:
    """Delete the rows that have not changed from the hot tier, while no move of the unit can commit.

    An open move has to forget its copy first, in a transaction of its own: the hot store commits before the ledger.
    Returns how many, or None if the unit has moved.
    """
    stores = context.stores
    while True:
        with stores.warm.transaction(
            effects.operation, target.unit.name, lock_timeout_ms=LOCK_TIMEOUT_MS
        ) as connection:
            open_move = _lock_unit(stores, connection, target, effects.action)
            if not is_same_copy(read_unit(connection, target.unit), target.home):
                return None
            if open_move and open_move.final_transition is not Transition.HOT_TO_WARM:
                cancel_move(context.with_record(open_move), connection, effects.noun)
            elif open_move and (open_move.details.is_checked or open_move.state in (State.COPIED, State.VERIFIED)):
                takeover.reset_move(connection, open_move.move_id)
            else:
                require_no_hold(context, connection, effects.operation)
                forget_samples(connection, target.unit)  # a checkpoint may have run since the delete began
                count = effects.delete_hot_rows(context, connection, target)
                if open_move and effects.retire_if_empty(context.with_record(open_move), connection):
                    takeover.mark_undone(connection, [open_move.move_id], open_move.unit.generation)
                    details = {"move_id": open_move.move_id, "reason": "a delete left no rows"}
                    append_audit(
                        connection, context.owner, "cancel", context.dataset.name, open_move.unit.begin, details
                    )
                return count
