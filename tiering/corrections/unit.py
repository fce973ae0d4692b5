"""Delete or update the selected rows of one time range: first in its warm or cold copy, and then in the hot tier.

A row can have an older version in the warm or cold copy, which is hidden by the row's version in the hot tier. Changing
the hot tier last means that no reader sees the older version come back. The old rows are saved for `tiering undo`
before they are changed.

tiering/lifecycle/correction.py rewrites the warm or cold copy. api.py and updates/effects.py call this module.
"""

from __future__ import annotations

from contextlib import nullcontext
from dataclasses import replace

from tiering.corrections.documents import DocumentDeletion
from tiering.corrections.effects import DeletionEffects, RowEffects
from tiering.corrections.tables import TableDeletion
from tiering.lifecycle import (
    CorrectionRequest,
    MoveContext,
    UnitSelection,
    cancel_move,
    correct_stored_copy,
    require_no_hold,
    retry_patiently,
)
from tiering.lifecycle.integrity import guard_move, stores_of
from tiering.model import Dataset, State
from tiering.model.kinds import select_by_kind
from tiering.stores.ledger import takeover
from tiering.stores.ledger.records import MoveKind, is_same_copy
from tiering.stores.ledger.units import append_audit, read_unit
from tiering.stores.ledger.validations import forget_samples
from tiering.stores.postgres.connection import LOCK_TIMEOUT_MS
from tiering.stores.postgres.hypertables.compressed_writes import recompress_afterwards


def deletion_effects_of(dataset: Dataset) -> DeletionEffects:
    """Return the object that deletes from this dataset: `TableDeletion` for a table, or `DocumentDeletion` for a
    collection.
    """
    return select_by_kind(dataset, table=TableDeletion(), documents=DocumentDeletion(), files=None)


def delete_from_unit(request: CorrectionRequest, target: UnitSelection) -> tuple[int, bool]:
    """Delete the selected rows of one time range. Return the number deleted, and whether the work is complete.

    The work is incomplete if a concurrent move interfered. Rows that have changed or moved meanwhile are kept.
    """
    return change_unit(request, target, deletion_effects_of(request.dataset))


def change_unit(request: CorrectionRequest, target: UnitSelection, effects: RowEffects) -> tuple[int, bool]:
    """Delete or update the selected rows of one time range. Return the number changed, and whether the work is
    complete.

    The work is incomplete if a concurrent move interfered.
    """
    result = correct_stored_copy(request, target, effects)
    if result is None:
        return 0, False
    context, count, unit_record = result
    if target.versions:
        if count:  # so that a restore which loses the commit is noticed before the hot rows go
            guard_move(request.stores, effects.action, stores_of(request.stores, request.dataset), advances=True)
        hot_target = replace(target, record=unit_record)
        hot_count: int | None = retry_patiently(_change_and_recompress, context, hot_target, effects)
        return count + (hot_count or 0), hot_count is not None
    return count, True


def _change_and_recompress(context: MoveContext, target: UnitSelection, effects: RowEffects) -> int | None:
    table = context.dataset.table
    with recompress_afterwards(context.stores.hot, table) if table else nullcontext():
        return _change_hot_rows(context, target, effects)


def _change_hot_rows(context: MoveContext, target: UnitSelection, effects: RowEffects) -> int | None:
    """Delete or update the selected rows in the hot tier, while no move of their time range can commit.

    If an unfinished move has already copied the old rows, it is first reset, so that it copies them again. The reset
    has a transaction of its own, because the hot database commits before Tiering's metadata does.

    Return the number of changed rows, or None if the time range has moved meanwhile.
    """
    stores = context.stores
    while True:
        with stores.warm.transaction(
            effects.operation, target.unit.name, lock_timeout_ms=LOCK_TIMEOUT_MS
        ) as connection:
            open_id = takeover.take_unit(connection, target.unit, effects.action)
            open_move = stores.ledger.read_move(open_id) if open_id else None
            if not is_same_copy(read_unit(connection, target.unit), target.record):
                return None
            if open_move and open_move.kind is not MoveKind.HOT_TO_WARM:
                cancel_move(context.with_record(open_move), connection, effects.noun)
            elif open_move and (open_move.details.is_checked or open_move.state in (State.COPIED, State.VERIFIED)):
                takeover.reset_move(connection, open_move.move_id)
            else:
                require_no_hold(context, connection, effects.operation)
                forget_samples(connection, target.unit)  # a checkpoint may have run since the delete began
                count = effects.change_hot_rows(context, connection, target)
                if open_move and effects.retire_if_empty(context.with_record(open_move), connection):
                    takeover.mark_undone(connection, [open_move.move_id], open_move.unit.generation)
                    details = {"move_id": open_move.move_id, "reason": "a delete left no rows"}
                    append_audit(
                        connection, context.owner, "cancel", context.dataset.name, open_move.unit.begin, details
                    )
                return count
