"""Give untiered units their warm or cold copy again, if the hot store has gone back to before it received them."""

from __future__ import annotations

from tiering.lifecycle.documents import locations
from tiering.lifecycle.integrity import marks
from tiering.lifecycle.move_context import MoveContext
from tiering.lifecycle.plan.marks import HOT_MONGO, HOT_POSTGRES
from tiering.lifecycle.plan.undo import UndoPlan
from tiering.lifecycle.tables.undo import reinstate
from tiering.model import Form, Tier
from tiering.onboarding.stores.journal import forget_journal
from tiering.recovery.reconcile import documents
from tiering.recovery.reconcile.lake import DatasetObjects
from tiering.recovery.reconcile.run import ReconcileRun
from tiering.stores.ledger.move_details import SupersededCopy
from tiering.stores.ledger.records import MoveRecord, UnitRecord
from tiering.stores.ledger.trash import cancel_move, mark_undone


def repair(run: ReconcileRun, objects: DatasetObjects) -> None:
    """Take back the untiers that the hot store has lost. Their ranges stay kept, for `tiering untier` to repeat."""
    store = HOT_MONGO if run.dataset.form is Form.DOCUMENTS else HOT_POSTGRES
    if store == HOT_MONGO and run.found and not run.dry_run:
        forget_journal(run.stores.hot_documents)  # moves that the ledger has lost may have voided it
    if not run.is_behind(store):
        return
    reached = marks.newest_number(run.stores, store)
    for move in [move for move in run.untiered.values() if move.details.mark_number > reached]:
        del run.untiered[move.unit.begin]
        if not _take_back(run, objects, move) and not run.was_hot(store, move.unit):
            found = documents.take_back_trashed(run, objects, move.unit) if store == HOT_MONGO else 0
            _report_loss(run, move, found)
        if not run.dry_run:
            with run.transaction() as connection:
                mark_undone(connection, [move.move_id], move.unit.generation)


def _report_loss(run: ReconcileRun, untier: MoveRecord, found: int) -> None:
    """Report a unit whose untiered copy is gone. `found` of its rows came back from the trash of earlier moves."""
    text = "it was untiered after the hot store's point in time, and its other copy has been swept"
    missing = _superseded_by(untier).row_count - found
    if found:
        text += "; it continues with an older copy, so at least this many rows differ"
    run.lose(untier.unit, max(missing, 1), text, is_final=True, is_substitution=missing < 1)


def _superseded_by(untier: MoveRecord) -> SupersededCopy:
    assert untier.details.superseded is not None, "recorded with the move"
    return untier.details.superseded


def _take_back(run: ReconcileRun, objects: DatasetObjects, move: MoveRecord) -> bool:
    stores, unit = run.stores, move.unit
    if _superseded_by(move).tier is Tier.COLD:
        return any(objects.take(one) for one in objects.of(unit.begin) if one.location == move.source)
    if run.dataset.form is Form.DOCUMENTS:  # they are still in the warm collection, where documents.py finds them
        return locations.warm(stores, run.dataset).count(unit) > 0
    table = next((item for item in stores.ledger.trash(unit.dataset) if item.move_id == move.move_id), None)
    if table and run.does(unit, "is warm again, as it was before it was untiered"):
        with run.transaction() as connection:
            cancel_move(connection, unit)
            work = MoveContext(stores, run.dataset, move, run.now, run.actor)
            way = UndoPlan(UnitRecord(unit, Tier.HOT, "", False, 0, 0), copy=table)
            stores.ledger.put_unit(connection, reinstate(work, connection, way, unit))
        run.reload(unit)
    return table is not None
