"""Recover rows that were lost because a restore undid the work of `tiering untier`.

`tiering untier` moves rows from the warm or cold tier back to the application's database. If that database is then
restored to an earlier time, the rows are missing from it. `tiering reconcile` therefore puts the earlier warm or cold
copy back into use.
"""

from __future__ import annotations

from collections.abc import Callable

from tiering.lifecycle.integrity import newest_mark_number
from tiering.model import Tier, Unit
from tiering.recovery.reconcile.lake import DatasetObjects
from tiering.recovery.reconcile.run import ReconcileRun
from tiering.stores.ledger.move_details import SupersededCopy
from tiering.stores.ledger.records import MoveRecord
from tiering.stores.ledger.takeover import mark_undone


def repair_untiered_units(
    run: ReconcileRun, objects: DatasetObjects, salvage: Callable[[Unit], int] = lambda unit: 0
) -> None:
    """Revert each `tiering untier` whose returned rows were lost when the application's database was restored.

    The time ranges stay excluded from moves, so `tiering untier` can be repeated. If a time range's previous copy is
    gone, `salvage` recovers what it can from older copies, and returns the row count.
    """
    store = run.hot_store
    if not run.is_behind(store):
        return
    newest_mark = newest_mark_number(run.stores, store)
    # An untier writes its mark after the hot store has the rows, so a store without that mark may lack them.
    lost_untiers = [move for move in run.untier_moves.values() if move.untier.mark_number > newest_mark]
    for move in lost_untiers:
        del run.untier_moves[move.unit.begin]
        # A hot store from before the unit first moved still has the rows, so that is not a loss.
        if not _revert_untier(run, objects, move) and not run.was_hot(store, move.unit):
            _report_loss(run, move, salvage(move.unit))
        if not run.dry_run:
            with run.transaction() as connection:
                mark_undone(connection, [move.move_id], move.unit.generation)


def _report_loss(run: ReconcileRun, untier: MoveRecord, found_rows: int) -> None:
    """Report the loss of rows that `tiering untier` had returned, and whose moved copy has since been deleted.

    `found_rows` of these rows were recovered from the old copies of earlier moves.
    """
    text = (
        "this time range was untiered after the time to which the hot store was restored, and the cleanup has "
        "deleted its other copy"
    )
    missing_rows = _superseded_by(untier).row_count - found_rows
    if found_rows:
        text += "; Tiering continues with an older copy, so at least this many rows differ"
    run.report_loss(untier.unit, max(missing_rows, 1), text, is_final=True, is_substitution=missing_rows < 1)


def _superseded_by(untier: MoveRecord) -> SupersededCopy:
    assert untier.details.superseded is not None, "recorded with the move"
    return untier.details.superseded


def _revert_untier(run: ReconcileRun, objects: DatasetObjects, move: MoveRecord) -> bool:
    if _superseded_by(move).tier is Tier.COLD:
        return any(
            objects.take_object(copy) for copy in objects.of_unit(move.unit.begin) if copy.location == move.source
        )
    return run.take_back_warm(move)
