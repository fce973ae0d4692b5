"""Replace the warm or cold copy of one time range with a corrected copy.

`tiering delete`, `tiering update` and `tiering convert` all use `correct_stored_copy`. They differ only in their
`RewriteEffects`, which write the new copy and verify its checksum. The steps are:

1. Lock the time range, cancel any scheduled move of it, and record the correction as a new move.
2. Write and verify the new copy. Readers still see the old copy.
3. In one transaction, check for legal holds, switch readers to the new copy, and keep the old copy for the cleanup job.

The selected keys exist only in memory, so nobody resumes a correction that was killed. The next correction or scheduled
run cancels its move (cancel.py), and the user's command selects the remaining rows again.
"""

from __future__ import annotations

from collections.abc import Callable, Set
from dataclasses import dataclass, field, replace
from datetime import datetime
from typing import Protocol

from psycopg2.extensions import connection as Connection

from tiering import errors
from tiering.lifecycle.api import finish_interrupted_moves
from tiering.lifecycle.cancel import cancel_if_abandoned, cancel_move
from tiering.lifecycle.integrity.marks import guard_move, stores_of
from tiering.lifecycle.kinds import kind_of
from tiering.lifecycle.move_context import MoveContext, require_no_hold
from tiering.lifecycle.plan.marks import LAKE
from tiering.lifecycle.retries import retry_patiently
from tiering.lifecycle.schema.columns import ColumnLayout
from tiering.model import Dataset, State, Tier, Unit
from tiering.model.hints import RUN_AGAIN_HINT
from tiering.stores.ledger import takeover
from tiering.stores.ledger.move_details import CorrectionDetails, DetailsRecord
from tiering.stores.ledger.records import MoveKind, MoveRecord, UnitRecord, is_same_copy, superseding_details
from tiering.stores.ledger.units import read_unit
from tiering.stores.opening import Stores
from tiering.stores.postgres.connection import LOCK_TIMEOUT_MS


@dataclass(frozen=True, slots=True)
class CorrectionRequest:
    """The parameters of one delete, update or conversion, which are the same for all time ranges that it changes.

    Each time range's move stores `number` and `details`. Users pass the number to `tiering undo`.
    """

    stores: Stores
    dataset: Dataset
    number: int
    now: datetime
    actor: str
    reason: str
    read_layout: Callable[[Dataset], ColumnLayout]
    details: DetailsRecord = field(default_factory=DetailsRecord)

    def move_context(self, record: MoveRecord) -> MoveContext:
        """Bundle one of the dataset's moves with the connections and parameters that its steps need."""
        return MoveContext(self.stores, self.dataset, record, self.now, self.actor, self.read_layout)


@dataclass(frozen=True, slots=True)
class UnitSelection:
    """The rows to change in one time range, and the state that they were in when they were selected.

    Attributes:
        keys: The keys of the selected rows.
        record: Where the time range was stored, or None if it was hot. If it has moved since, no row is changed.
        versions: Hashes of the selected rows that the application can still write. A row whose hash differs by now
            was written after the selection, and is left alone.
        hot_child_count: The number of child rows that are deleted together with their hot parent rows, without keys.
        is_whole_unit: Whether all rows of the time range are selected, as in a conversion. `keys` is then empty.
    """

    unit: Unit
    keys: Set[bytes]
    record: UnitRecord | None
    versions: Set[bytes]
    hot_child_count: int = 0
    is_whole_unit: bool = False


class RewriteEffects(Protocol):
    """The steps in which deletes, updates and conversions differ when they rewrite a time range.

    `connection` is always an open transaction in the database that holds Tiering's metadata.
    """

    kind: MoveKind
    """The kind of the move that is recorded for each time range."""
    operation: str
    """The operation's name in error messages, such as "delete from"."""
    action: str
    """The operation's name in the audit trail, such as "delete"."""
    noun: str
    """The reason that is recorded for a move which the operation cancels, such as "a delete"."""

    def record_start(
        self, context: MoveContext, connection: Connection, request: CorrectionRequest, target: UnitSelection
    ) -> MoveRecord:
        """Save whatever an undo will need, in the transaction that creates the move. Return the updated move."""
        return context.record

    def rewrite_unit(
        self, context: MoveContext, target: UnitSelection, old_copy: UnitRecord
    ) -> tuple[MoveRecord, int] | None:
        """Write the corrected copy of the time range, and verify its checksum.

        Return the move and the number of changed rows, or None if the old copy contains none of the selected rows.
        """

    def commit(self, context: MoveContext, connection: Connection, old_copy: UnitRecord) -> MoveRecord:
        """Make the new copy the one that readers use. If no rows remain, remove the record of the time range."""


def correct_stored_copy(
    request: CorrectionRequest, target: UnitSelection, effects: RewriteEffects
) -> tuple[MoveContext, int, UnitRecord | None] | None:
    """Start a delete, update or conversion of one time range, and rewrite its warm or cold copy if it has one.

    Returns:
        The recorded move, the number of changed rows, and where the time range is stored now. None if a concurrent move
        interfered, in which case the caller should select the rows again.
    """
    stores = request.stores
    dataset = request.dataset
    started: tuple[MoveContext, UnitRecord | None] | None = retry_patiently(_begin_move, request, target, effects)
    if started is None:
        return None
    context, old_copy = started
    if old_copy is None or context.record.state is not State.SEALED:
        return context, 0, old_copy
    try:
        with stores.ledger.lease(context.record.move_id, request.actor) as record:
            # The lease was free until now, so another run may have cancelled the move or changed the old copy.
            if record.state is not State.SEALED or stores.ledger.unit(dataset.name, target.unit.begin) != old_copy:
                return None
            count, new_copy = _replace_copy(context.with_record(record), target, old_copy, effects)
    except errors.LeaseHeld:
        if dataset.append_only:  # another attempt would save the deleted rows again, and an undo would double them
            raise
        return None
    finally:
        cancel_if_abandoned(context)
    if new_copy is None:
        retry_patiently(kind_of(dataset).forget_emptied_unit, stores, dataset, target.unit)
    return context, count, new_copy


def _begin_move(
    request: CorrectionRequest, target: UnitSelection, effects: RewriteEffects
) -> tuple[MoveContext, UnitRecord | None] | None:
    """Record the start of a delete, update or conversion of one time range, as a new move.

    Return the move and the range's current copy, or None if the rows have moved meanwhile. An unfinished move of a warm
    or cold range is cancelled, because it copied the old rows. If there is no warm or cold copy to rewrite, the new
    move is committed immediately.
    """
    stores = request.stores
    dataset = request.dataset
    with stores.warm.transaction(effects.operation, target.unit.name, lock_timeout_ms=LOCK_TIMEOUT_MS) as connection:
        open_id = takeover.take_unit(connection, target.unit, effects.action)
        if open_id and target.record and is_same_copy(read_unit(connection, target.unit), target.record):
            cancel_move(request.move_context(stores.ledger.read_move(open_id)), connection, effects.noun)
        old_copy = read_unit(connection, target.unit)  # cancelling a merge can change it
        if not is_same_copy(old_copy, target.record):
            return None
        # A conversion has already converted any leftover copy in the hot database. Other corrections would miss it.
        if target.is_whole_unit or not (
            old_copy and kind_of(dataset).has_leftover_copy(stores, dataset, old_copy.unit)
        ):
            unit = old_copy.unit if old_copy else target.unit
            details = CorrectionDetails(number=request.number, tier=old_copy.tier if old_copy else Tier.HOT)
            state = State.COMMITTED
            if (target.keys or target.is_whole_unit) and details.tier in (Tier.WARM, Tier.COLD):
                unit = replace(unit, generation=unit.generation + 1)
                state = State.SEALED
            move = takeover.insert_move(connection, unit, effects.kind, state, f"hot.{dataset.name}", details)
            context = request.move_context(move)
            require_no_hold(context, connection, effects.operation)
            return context.with_record(effects.record_start(context, connection, request, target)), old_copy
    finish_interrupted_moves(stores, dataset, request.now, request.actor)
    raise errors.CommitConflict(
        effects.operation, target.unit.name, "the last move of this time range has not finished", RUN_AGAIN_HINT
    )


def _replace_copy(
    context: MoveContext, target: UnitSelection, old_copy: UnitRecord, effects: RewriteEffects
) -> tuple[int, UnitRecord | None]:
    """Write the corrected copy and commit it. Return the number of changed rows, and the record of the new copy."""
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
            require_no_hold(context, connection, effects.operation)  # a hold may have been placed during the rewrite
            new_context = context.with_record(effects.commit(context, connection, old_copy))
            new_context.advance(
                connection, State.COMMITTED, source=old_copy.location, details=superseding_details(old_copy)
            )
            action = f"{effects.action}-rewrite"
            context.audit(connection, action, rows_before=old_copy.row_count, rows=record.row_count, tier=old_copy.tier)
            return read_unit(connection, target.unit)

    unit_record: UnitRecord | None = retry_patiently(commit)
    return count, unit_record
