"""Cancel a move between storage tiers before it commits.

The rows stay where they are, and the move is planned again later.
"""

from __future__ import annotations

import logging
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress

from psycopg2.extensions import connection as Connection

from tiering import errors
from tiering.lifecycle.kinds import kind_of
from tiering.lifecycle.move_context import MoveContext
from tiering.model import Dataset, Tier, Transition
from tiering.model.buckets import is_object_url
from tiering.stores.ledger import takeover
from tiering.stores.ledger.move_details import DirectExportDetails
from tiering.stores.ledger.records import OPEN_STATES, MoveRecord, TrashStore
from tiering.stores.ledger.units import read_unit
from tiering.stores.objects.answers import is_class_refused
from tiering.stores.opening import Stores
from tiering.stores.postgres.connection import LOCK_TIMEOUT_MS

log = logging.getLogger(__name__)


def cancel_move(context: MoveContext, connection: Connection, reason: str) -> None:
    """Cancel an uncommitted move. `connection` must be a transaction that holds the move's lock.

    Rows that the move had set aside will wait to be merged again. Any file that it uploaded is marked for deletion by
    the cleanup job.
    """
    stores = context.stores
    move = context.record
    effects = kind_of(context.dataset).undo
    record = read_unit(connection, move.unit)
    if not move.is_correction:
        effects.cancel(context, connection)
    # The target of an ARCHIVE is the unit's own object, which must not become trash.
    if is_object_url(move.target) and move.target != (record and record.location):
        # A target is recorded before its upload, so the object may not exist.
        with suppress(errors.NotFound):
            context.record_trash(
                connection, TrashStore.LAKE, move.target, stores.objects.stat(stores.key(move.target)).size
            )
    takeover.mark_undone(connection, [move.move_id], (record or move).unit.generation)
    context.audit(connection, "cancel", transition=move.transition, reason=reason)
    if record and record.tier is Tier.WARM:
        effects.recount(context, connection, record.unit)


def cancel_outdated_move(context: MoveContext, reason: str) -> MoveRecord:
    """Cancel a move whose source rows have changed, so that the current run plans the move again.

    The caller must hold the move's lock. `reason` is recorded as the move's `problem`, which triggers the new plan.
    """
    log.warning("The move %s is starting again, because %s.", context.record, reason)
    details = DirectExportDetails(outdated_at=context.now)
    with context.commit() as connection:
        state = context.record.state
        record = context.advance(
            connection, state, row_count=0, bytes_before=0, bytes_after=0, problem=reason, details=details
        )
        cancel_move(context.with_record(record), connection, reason)
    return context.stores.ledger.read_move(record.move_id)


@contextmanager
def cancel_if_class_is_refused(context: MoveContext) -> Iterator[None]:
    """Cancel a change of S3 storage class, and re-raise the error, if S3 rejects the class within the `with` block.

    Otherwise the unfinished move would block later merges and the expiry of its time range.
    """
    try:
        yield
    except errors.Unsupported as exc:
        move = context.record
        if move.transition is Transition.ARCHIVE and is_class_refused(exc):
            with context.stores.warm.transaction("cancel", str(move)) as connection:
                context.advance(connection, move.state)  # fails if the lease was lost
                takeover.mark_undone(connection, [move.move_id], move.unit.generation)
                context.audit(connection, "cancel", transition=move.transition, reason=exc.cause)
        raise


def find_emptied_moves(stores: Stores, dataset: Dataset, moves: Sequence[MoveRecord]) -> list[MoveRecord]:
    """Return the unfinished hot-to-warm moves that have no rows left to move, because `tiering delete` removed them
    all.
    """
    hot_moves = [move for move in moves if move.transition is Transition.HOT_TO_WARM]
    return kind_of(dataset).undo.emptied_moves(stores, dataset, hot_moves) if hot_moves else []


def cancel_if_abandoned(context: MoveContext) -> None:
    """Cancel a move that a killed delete has left behind, if it is still open and no process is working on it."""
    stores = context.stores
    if stores.ledger.read_move(context.record.move_id).state not in OPEN_STATES:
        return
    with (
        suppress(errors.LeaseHeld),
        stores.warm.transaction("cancel", str(context.record), lock_timeout_ms=LOCK_TIMEOUT_MS) as connection,
    ):
        takeover.take_leases(connection, context.unit, [context.record.move_id])
        # The move may have committed before the lease was taken.
        if (record := stores.ledger.read_move(context.record.move_id)).state in OPEN_STATES:
            cancel_move(context.with_record(record), connection, "it was interrupted")
