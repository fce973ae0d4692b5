"""Apply the parts of a time range's plan that are the same for tables and collections, and report its doubts."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from datetime import datetime

from tiering.model import Tier, Unit
from tiering.model.text import plural
from tiering.model.versions import Cause, Change, Place
from tiering.recovery.plan.range_facts import Doubt, RangePlan, Step
from tiering.recovery.reconcile.missing import return_to_trash
from tiering.recovery.reconcile.survey import RangeSurvey
from tiering.stores.ledger.records import MoveRecord, UnitRecord
from tiering.stores.ledger.takeover import lock_unit_record, mark_undone
from tiering.stores.ledger.versions import append_version, next_mark_number

_DOUBTS = {
    Doubt.MISSING: "these rows had been moved, but no copy of them is left. They were in the warm tier of a lost "
    "database, or their Parquet file is missing",
    Doubt.OUTDATED: "the last copy of this time range is lost, and the copy in use lacks later changes, so at least "
    "this many rows differ",
    Doubt.LATER_ROWS: "these rows were written after the restored time. They are kept, because their Parquet file is "
    "their only copy",
    Doubt.WAS_HOT: "rows of this time range were in the hot tier, which is lost. Their last Parquet file is used, "
    "and lacks what the application has changed since",
    Doubt.WAS_EXPIRED: "these rows had expired or were discarded. They are back, because the policy keeps them",
    Doubt.UNRECORDED: "this time range was changed, and the record of that change is lost, so it may have deleted rows "
    "or old values again",
    Doubt.STALE: "the restored warm collection has old documents of this time range, which may have been deleted or "
    "changed before the restored time",
    Doubt.RETURN_LOST: "rows of this time range had been given back to the hot tier, which no longer has them",
    Doubt.RETURN_MOVED: "this time range returned to the hot tier and moved again after the restored time, so it has "
    "the changes that the application made in between",
    Doubt.RETURN_INEXACT: "this time range may have rows again that were written after the restored time, and deleted "
    "since",
}


def switch_copy(survey: RangeSurvey, begin: datetime) -> RangePlan:
    """Put the copy that a time range's plan names into use. Return the plan, which changes if a file is damaged.

    The steps FALL_BACK, USE_WARM, DROP and REVERT_UNTIER are left to the caller.
    """
    run = survey.run
    objects = survey.objects
    while True:
        plan = survey.plan(begin)
        record = run.units.get(begin)
        if plan.step is Step.TAKE_FILE:
            if not _take_file(survey, plan, begin):
                continue
        elif plan.step is Step.FROM_COMPACTED and record and not objects.take_from_compacted(record):
            continue
        elif plan.step is Step.RESCUE and record and not return_to_trash(run, record, is_inexact=plan.is_inexact):
            survey.unrescuable.add(begin)
            continue
        elif plan.step is Step.EXPIRE:
            unit = survey.unit(begin)
            expired = UnitRecord(unit, Tier.EXPIRED, "", is_compressed=False, row_count=0, size_bytes=0)
            run.replace_unit(unit, expired, "recorded as expired again", Change(Cause.EXPIRE))
        return plan


def _take_file(survey: RangeSurvey, plan: RangePlan, begin: datetime) -> bool:
    run = survey.run
    objects = survey.objects
    new = objects.verify_key(begin, plan.key)
    if new is None:
        return False
    # A loss is recorded before the unit changes. After a crash, the unit would no longer show it.
    old = run.units.get(begin)
    if plan.doubt is Doubt.SUBSTITUTE and old and (new.fingerprint is None or new.fingerprint != old.fingerprint):
        counts = f"{plural(new.row_count, 'row')} instead of {old.row_count:,}"
        text = f"{objects.describe_missing(old)}; a later object has {counts}, and at least this many differ"
        run.report_loss(old.unit, max(1, abs(new.row_count - old.row_count)), text, is_final=True, is_substitution=True)
    report_doubt(survey, new.unit, plan, new.row_count)
    cause = Cause.STORE if plan.is_same_rows else Cause.REPLACE
    is_stand_in = plan.doubt in (Doubt.SUBSTITUTE, Doubt.OUTDATED, Doubt.MISSING)
    objects.use_record(new, Change(Cause.LOSS if is_stand_in else cause))
    return True


def report_doubt(survey: RangeSurvey, unit: Unit, plan: RangePlan, file_rows: int | None = None) -> None:
    """Report why a time range's rows may be wrong after its plan, if they may. A repeated call adds nothing."""
    if plan.doubt is None or plan.doubt is Doubt.SUBSTITUTE or (plan.doubt is Doubt.LATER_ROWS and file_rows is None):
        return
    row_count = file_rows if file_rows and plan.doubt is Doubt.LATER_ROWS else plan.doubt_rows
    is_substitution = plan.doubt not in (Doubt.MISSING, Doubt.RETURN_LOST)
    survey.run.report_loss(unit, row_count, _DOUBTS[plan.doubt], is_final=True, is_substitution=is_substitution)


def revert_untier(
    survey: RangeSurvey, begin: datetime, plan: RangePlan, salvage: Callable[[], int] = lambda: 0
) -> None:
    """Put the copy from before an untier back into use, because a restore of the hot database has lost its rows.

    The time range stays excluded from moves, so `tiering untier` can be repeated. If that copy is gone, `salvage`
    recovers what it can from older copies, and returns the row count.
    """
    run = survey.run
    move = run.stores.ledger.read_move(next(v.move_id for v in plan.repeats if v.cause is Cause.UNTIER))
    report_doubt(survey, move.unit, plan)
    copy = move.details.superseded
    assert copy is not None, "recorded with the move"
    change = Change(Cause.UNDO, undone_move_ids=(move.move_id,))
    if copy.tier is not Tier.COLD:
        is_reverted = run.take_back_warm(move, change)
    elif record := survey.objects.verify_key(begin, run.stores.key(move.source)):
        survey.objects.use_record(record, change)
        is_reverted = True
    else:
        is_reverted = False
    if not is_reverted:
        _report_lost_untier(survey, move, copy.row_count, salvage())
    if not run.dry_run:
        with run.transaction() as connection:
            mark_undone(connection, [move.move_id], move.unit.generation)


def _report_lost_untier(survey: RangeSurvey, untier: MoveRecord, row_count: int, found_rows: int) -> None:
    text = (
        "this time range was untiered after the time to which the hot store was restored, and the cleanup has "
        "deleted its other copy"
    )
    missing_rows = row_count - found_rows
    if found_rows:
        text += "; Tiering continues with an older copy, so at least this many rows differ"
    survey.run.report_loss(untier.unit, max(missing_rows, 1), text, is_final=True, is_substitution=missing_rows < 1)


def record_outcomes(survey: RangeSurvey, plans: Mapping[datetime, RangePlan]) -> None:
    """Append a version to each time range whose history this run has chosen, or whose saved rows it gave back.

    Otherwise a later reconciliation would take an abandoned version in the bucket for the newest one.
    """
    run = survey.run
    if run.dry_run:
        return
    lost_names = {loss.unit for loss in run.losses if loss.dataset == run.dataset.name and not loss.is_substitution}
    with run.transaction() as connection:
        for begin, plan in plans.items():
            unit = survey.unit(begin)
            record = run.units.get(begin)
            if not plan.returned_move_ids and (begin in run.replaced or begin not in survey.superseded):
                continue
            is_lost = unit.name in lost_names and not (record and survey.objects.is_missing(record))
            hot_mark = next_mark_number(connection) if plan.returned_move_ids else 0
            returned_ids = tuple(sorted(plan.returned_move_ids))
            lock_unit_record(connection, unit)
            change = Change(Cause.LOSS if is_lost else Cause.CONFIRM, hot_mark=hot_mark, returned_move_ids=returned_ids)
            append_version(connection, unit, change, is_empty=plan.place is Place.EMPTY)
