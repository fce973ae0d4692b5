"""Handle a time range whose Parquet file is lost and has no newer replacement, for `tiering reconcile`.

An older copy of the time range is put back into use if one exists. The rows that cannot be recovered are counted and
reported.
"""

from __future__ import annotations

import logging
from collections.abc import Callable

from tiering import errors
from tiering.lifecycle import return_to_superseded
from tiering.model import Form, State, Unit
from tiering.model.text import plural
from tiering.model.versions import Cause, Change
from tiering.recovery.reconcile.deletes import OLDER_COPY, describe_revived_delete
from tiering.recovery.reconcile.lake import DatasetObjects
from tiering.recovery.reconcile.run import ReconcileRun
from tiering.recovery.reconcile.survey import RangeSurvey
from tiering.stores.ledger.records import MoveKind, UnitRecord

log = logging.getLogger(__name__)

REMEDY = "Restore the object and reconcile again. To continue without these rows, pass --accept-loss"


def return_to_trash(run: ReconcileRun, record: UnitRecord, *, is_inexact: bool) -> bool:
    """Replace a time range's lost data with the older copy that was kept for undo, and report the rows it lacks.

    Return False if there is no usable older copy. `is_inexact` says that it lacks a change which cannot be repeated.
    """
    unit = record.unit
    if run.dry_run:
        run.report_repair(unit, "would return to its superseded copy", may_lose_rows=True)
        return True

    try:
        result = return_to_superseded(run.stores, run.dataset, unit.begin, run.now, run.actor)
    except errors.CorruptCopy as exc:
        log.warning("superseded copy not used unit=%s cause=%s", unit.name, exc.cause)
        return False
    if result is None:
        return False

    row_count = result.recovered_count
    run.reload_unit(unit)
    run.replaced.add(unit.begin)
    run.report_repair(unit, f"returned to its superseded copy ({plural(row_count, 'row')})")
    # A table's deletes are repeated or reported later, in deletes.py.
    revived_deletes = [] if run.dataset.form is Form.TABLE else result.plan.revived_deletes(run.dataset.form)
    for move in result.plan.moves:
        if move.is_correction and move.correction.number in revived_deletes:
            run.report_repair(unit, describe_revived_delete(move.correction.number, move.kind.name.lower()))
    if row_count < record.row_count:
        text = "the current copy is missing, and the superseded copy has fewer rows"
        run.report_loss(unit, record.row_count - row_count, text, is_final=True)
    elif result.plan.lacks_late or (is_inexact and run.dataset.form is not Form.TABLE):
        differing = max(1, result.row_count - record.row_count)
        run.report_loss(unit, differing, OLDER_COPY, is_final=True, is_substitution=True)
    return True


def report_revived_documents(run: ReconcileRun, unit: Unit, extra_count: int) -> None:
    """Report the removals that a time range may lack, now that it has documents from older copies again."""
    for move in run.stores.ledger.moves(run.dataset.name, [State.COMMITTED, State.RECLAIMED], unit.begin):
        # A cancelled move has replaced nothing.
        if move.kind in (MoveKind.DELETE, MoveKind.REOPEN) and move.details.superseded:
            run.report_repair(unit, describe_revived_delete(move.correction.number, move.kind.name.lower()))
    run.report_loss(unit, max(1, extra_count), OLDER_COPY, is_final=True, is_substitution=True)


def handle_lost_object(
    run: ReconcileRun,
    objects: DatasetObjects,
    record: UnitRecord,
    found_rows: int,
    without_object: Callable[[Change], None],
) -> None:
    """Handle a time range whose Parquet file is lost: switch to its surviving rows, or only report the loss.

    The switch happens only if no rows are lost, or if the operator has accepted the loss.

    Args:
        run: The reconciliation of the dataset.
        objects: The dataset's Parquet files. If the loss is accepted, an older file of the time range is used, if any.
        record: Tiering's metadata about the time range.
        found_rows: How many of the time range's rows are still in the databases.
        without_object: A function that switches the time range to the rows in the databases alone.
    """
    if found_rows >= record.row_count:
        without_object(Change(Cause.REPLACE))
        return
    # Rows that have expired are not lost.
    if run.has_expired(record.unit):
        run.expire_unit(record)
        return

    older_files = [file for file in objects.of_unit(record.unit.begin) if file.location != record.location]
    # An older object with as many rows still lacks the corrections that were merged since.
    surviving_rows = found_rows
    if older_files:
        surviving_rows = max(found_rows, older_files[0].row_count)
    lost_rows = max(1, abs(record.row_count - surviving_rows))
    cause = objects.describe_missing(record)
    if not run.accept_loss:
        cause = f"{cause}. {REMEDY}"
    run.report_loss(record.unit, lost_rows, cause, is_final=run.accept_loss)
    # Until the loss is accepted the unit stays cold, so that queries over it fail instead of returning too few rows.
    if run.accept_loss and not any(objects.take_object(file, Change(Cause.LOSS)) for file in older_files):
        without_object(Change(Cause.LOSS))


def compare_row_counts(survey: RangeSurvey, found_rows: int) -> None:
    """Compare the number of moved rows with the number in the newest mark, for a history that is not fully known.

    `found_rows` is the number of moved rows that are accounted for. Rows that were counted twice can hide a loss.
    """
    run = survey.run
    # A rebuild takes each file whole. Otherwise a baseline is rebuilt from whatever saved rows are left.
    has_lost_baseline = survey.has_lost_baseline and not survey.positions.is_rebuilding
    if survey.mark is None or (survey.positions.is_complete and not has_lost_baseline):
        return
    own_losses = [loss for loss in run.losses if loss.dataset == run.dataset.name]
    reported = sum(loss.row_count for loss in own_losses if not loss.is_substitution)
    lost_rows = survey.mark.rows.get(run.dataset.name, 0) - found_rows - reported
    if lost_rows > 0:
        text = (
            "at least this many rows were moved after the time to which Tiering's records were restored, and "
            "their copies are gone"
        )
        run.report_loss(None, lost_rows, text)
    # Only without databases is each row counted once.
    elif lost_rows < 0 and survey.positions.is_rebuilding and not own_losses:
        text = (
            "the Parquet files have this many more rows than Tiering had last counted, and their history is not "
            "recorded. Rows that were deleted, had expired or had returned to the hot tier may be back"
        )
        run.report_loss(None, -lost_rows, text, is_substitution=True)
