"""Repeat deletes and updates on an older copy of a table's rows that `tiering reconcile` has put back into use.

After a restore, the current copy of some rows may be lost, so that an older copy has to be used. The older copy may
still contain deleted rows and outdated values. The changes to repeat are read from the audit trail. The audit entry is
written in the same transaction as the switch to the older copy, so an interrupted run loses nothing.
"""

from __future__ import annotations

import logging

from tiering import errors
from tiering.corrections import repeat_delete, repeat_update
from tiering.model import Form, Transition
from tiering.recovery.reconcile.run import ReconcileRun
from tiering.stores.ledger.reconciliation import unreported_audit_rows
from tiering.stores.ledger.records import MoveKind, MoveRecord

log = logging.getLogger(__name__)

OLDER_COPY = "the current copy is missing, and the superseded copy is older: at least this many rows differ"


def repeat_revived_deletes(run: ReconcileRun) -> None:
    """Repeat the deletes and updates that were undone by falling back to an older copy of a table's rows.

    If one cannot be repeated, it is reported as a loss. Call this after `iceberg.repair_table`.
    """
    if run.dry_run or run.dataset.form is not Form.TABLE:
        return
    with run.stores.warm.transaction("list undos of", run.dataset.name, read_only=True) as connection:
        undos = unreported_audit_rows(connection, run.dataset.name, "undo")
    for undo in undos:
        if not undo.get("revived_deletes"):
            continue
        # Undoing a hot-to-warm move or a merge returns its rows to the hot table. The moves are read oldest first, so
        # this says whether such rows are from before a delete, and may have its keys.
        has_older_hot_rows = False
        for move in run.stores.ledger.read_moves(sorted(undo["moves"])):
            if move.transition in (Transition.HOT_TO_WARM, Transition.MERGE):
                has_older_hot_rows = True
            elif move.correction.number in undo["revived_deletes"]:
                _repeat_or_report(run, move, has_older_hot_rows)


def describe_revived_delete(number: int, name: str = "delete") -> str:
    """Return the report text for a delete, update or conversion that was lost when an older copy was restored."""
    if name == "reopen":
        hint = "delete them again if the application has deleted them since"
        return f"has the moved versions of reopened rows again, because that copy is older; {hint}"
    if name != "delete":
        hint = "correct the rows of this time range"
        return f"has values from before {name} {number} again, because that copy is older; {hint}"
    return f"has the rows of delete {number} again, because that copy is older; run the delete again"


def _repeat_or_report(run: ReconcileRun, move: MoveRecord, has_older_hot_rows: bool) -> None:
    number = move.correction.number
    noun = "conversion" if move.kind is MoveKind.CONVERT else move.kind.value
    name = f"{noun} {number}"
    is_done = False  # a conversion saves no rows from which it could be repeated
    try:
        if move.kind is MoveKind.UPDATE:
            is_done = repeat_update(run.stores, run.dataset, move, run.now, run.actor)
        elif move.kind is MoveKind.DELETE:
            is_done = repeat_delete(
                run.stores, run.dataset, move, run.now, run.actor, has_older_hot_rows=has_older_hot_rows
            )
    except (errors.PermanentError, errors.VerificationError) as exc:  # such as a legal hold
        log.warning("%s not repeated unit=%s cause=%s", name, move.unit.name, exc.cause)
    if is_done:
        run.report_repair(move.unit, f"{name} is applied to that copy again")
        return
    run.report_repair(move.unit, describe_revived_delete(number, noun))
    deleted_count = move.details.superseded.row_count - move.row_count if move.details.superseded else 0
    run.report_loss(move.unit, max(1, deleted_count), OLDER_COPY, is_final=True, is_substitution=True)
