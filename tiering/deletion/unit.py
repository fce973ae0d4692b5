"""Delete from one unit: first from its warm or cold copy, as the unit's next generation, and then from the hot tier.

In this order a newer version hides the older one until that is gone, so no reader sees an old version come back. The
rows that readers saw are kept in the trash, in the hot store, before they are removed anywhere.

The keys are only in memory, so nobody resumes the move of a delete that was killed. The next delete or scheduled run
cancels it (lifecycle/cancel.py), and the rows that are left are selected again.
"""

from __future__ import annotations

from dataclasses import replace

from psycopg2.extensions import connection as Connection

from tiering import errors
from tiering.deletion.documents import DocumentDeletion
from tiering.deletion.effects import DeletionEffects
from tiering.deletion.request import DeleteRequest, DeleteSelection, is_same_copy
from tiering.deletion.tables import TableDeletion
from tiering.lifecycle import api as lifecycle
from tiering.lifecycle.cancel import cancel, cancel_if_abandoned
from tiering.lifecycle.integrity import marks
from tiering.lifecycle.move_context import MoveContext, require_no_hold, retrying
from tiering.lifecycle.plan.marks import LAKE
from tiering.model import Form, State, Tier, TimeFormat, Transition
from tiering.stores.ledger import takeover
from tiering.stores.ledger.move_details import MoveDetails
from tiering.stores.ledger.records import MoveRecord, UnitRecord, superseding
from tiering.stores.ledger.units import audit, read_unit
from tiering.stores.ledger.validations import forget_samples
from tiering.stores.opening import Stores
from tiering.stores.postgres.connection import LOCK_TIMEOUT_MS

EFFECTS: dict[Form, DeletionEffects] = {Form.TABLE: TableDeletion(), Form.DOCUMENTS: DocumentDeletion()}

_patiently = retrying(errors.LeaseHeld, errors.CommitConflict, attempts=60, pause=0.1)
"""Waits about a minute for a run that is moving the unit, or for a lock."""


def delete_from(request: DeleteRequest, target: DeleteSelection) -> int:
    """Delete a unit's selected rows, and return how many. Rows that have changed or moved meanwhile stay."""
    begun: tuple[MoveContext, UnitRecord | None] | None = _patiently(_begin, request, target)
    if begun is None:
        return 0
    (work, home), count = begun, 0
    if home and work.record.state is State.SEALED:
        try:
            with request.stores.ledger.lease(work.record.move_id, request.actor) as record:
                if record.state is not State.SEALED:  # a scheduled run took it for abandoned
                    return 0
                count, home = _rewrite(work.at(record), target, home)
        except errors.LeaseHeld:
            return 0
        finally:
            cancel_if_abandoned(work)
        if home is None:
            _patiently(EFFECTS[work.dataset.form].forget_emptied, request.stores, request.dataset, target.unit)
    if target.versions:
        if count:  # so that a restore which loses the commit is noticed before the hot rows go
            marks.guard_move(request.stores, "delete", marks.stores_of(request.stores, request.dataset), advances=True)
        count += _patiently(_delete_hot, work, replace(target, home=home))
    return count


def _lock(stores: Stores, connection: Connection, target: DeleteSelection) -> MoveRecord | None:
    """Keep the unit from moving until the transaction ends, and return its open move."""
    open_id = takeover.take_unit(connection, target.unit, "delete")
    return stores.ledger.move(open_id) if open_id else None


def _begin(request: DeleteRequest, target: DeleteSelection) -> tuple[MoveContext, UnitRecord | None] | None:
    """Record the unit's move, its trash and its audit record. None if the unit has moved since the query.

    An open move of a unit that has left the hot tier is cancelled, because it was made from rows that are to go. If
    there is no warm or cold copy to rewrite, the new move is committed from the start.
    """
    stores, dataset, effects = request.stores, request.dataset, EFFECTS[request.dataset.form]
    with stores.warm.transaction("delete from", target.unit.name, lock_timeout_ms=LOCK_TIMEOUT_MS) as connection:
        other, home = _lock(stores, connection, target), read_unit(connection, target.unit)
        if not is_same_copy(home, target.home):
            return None
        if home and other:
            cancel(request.work(other), connection, "a delete")
            if not is_same_copy(read_unit(connection, target.unit), home):
                return None
        if not (home and effects.has_unretired_source(request, connection, home.unit)):
            is_stored = home is not None and home.tier is not Tier.EXPIRED
            unit = replace(home.unit, generation=home.unit.generation + is_stored) if home else target.unit
            tier = home.tier if home else Tier.HOT
            details = MoveDetails(delete_number=request.number, selected_count=len(target.keys), tier=tier)
            if dataset.time_format is not TimeFormat.DATE:  # an undo reads the trash by it
                details |= MoveDetails(time_format=dataset.time_format, time_zone=dataset.time_zone)
            state, source = State.SEALED if is_stored else State.COMMITTED, f"hot.{dataset.name}"
            record = takeover.insert_move(connection, unit, Transition.DELETE, state, source, details)
            work = request.work(record)
            require_no_hold(work, connection, "delete from")
            work.trash(connection, *effects.trash_of(work))
            forget_samples(connection, unit)
            work.audit(connection, "delete", **details.to_json(), reason=request.reason)
            return work, home
    lifecycle.finish_open(stores, dataset, request.now, request.actor)
    raise errors.CommitConflict("delete from", target.unit.name, "its last move has not finished", "Run it again.")


def _rewrite(work: MoveContext, target: DeleteSelection, old: UnitRecord) -> tuple[int, UnitRecord | None]:
    """Take the unit to its next generation. Return how many rows readers have lost, and the unit's new record."""
    stores, effects = work.stores, EFFECTS[work.dataset.form]
    needs = marks.stores_of(stores, work.dataset) | ({LAKE} if old.tier is Tier.COLD else set())
    marks.guard_move(stores, "delete", needs, advances=False)
    rewritten = effects.rewrite(work, target, old)
    if rewritten is None:  # only the hot tier has these keys
        work.advance_and_commit(State.COMMITTED)
        return 0, old
    record, count = rewritten
    work = work.at(record)
    if needs:
        marks.guard_move(stores, "delete", needs, advances=True)

    def commit() -> UnitRecord | None:
        with work.commit() as connection:
            require_no_hold(work, connection, "delete from")
            done = work.at(effects.commit(work, connection, old))
            done.advance(connection, State.COMMITTED, source=old.location, details=superseding(old))
            work.audit(connection, "delete-rewrite", rows_before=old.row_count, rows=record.row_count, tier=old.tier)
            return read_unit(connection, target.unit)

    home: UnitRecord | None = _patiently(commit)
    return count, home


def _delete_hot(work: MoveContext, target: DeleteSelection) -> int:
    """Delete the rows that have not changed from the hot tier, while no move of the unit can commit.

    An open move has to forget its copy first, in a transaction of its own: the hot store commits before the ledger.
    """
    stores, effects = work.stores, EFFECTS[work.dataset.form]
    while True:
        with stores.warm.transaction("delete from", target.unit.name, lock_timeout_ms=LOCK_TIMEOUT_MS) as connection:
            other = _lock(stores, connection, target)
            if not is_same_copy(read_unit(connection, target.unit), target.home):
                return 0
            if other and other.transition is not Transition.HOT_TO_WARM:
                cancel(work.at(other), connection, "a delete")
            elif other and (other.details.is_checked or other.state in (State.COPIED, State.VERIFIED)):
                takeover.reset_move(connection, other.move_id)
            else:
                require_no_hold(work, connection, "delete from")
                forget_samples(connection, target.unit)  # a checkpoint may have run since the delete began
                count = effects.delete_hot(work, connection, target)
                if other and effects.retire_if_empty(work.at(other), connection):
                    takeover.mark_undone(connection, [other.move_id], other.unit.generation)
                    details = {"move_id": other.move_id, "reason": "a delete left no rows"}
                    audit(connection, work.owner, "cancel", work.dataset.name, other.unit.begin, details)
                return count
