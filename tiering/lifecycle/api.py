"""The main functions for moving rows between storage tiers: plan the due moves, record them and run them.

Each move handles one time range in five steps, which steps.py runs: make the rows read-only, check their quality, copy
them, verify the copy, and commit. No step destroys data. The cleanup job in sweep/ deletes the old copies later.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from datetime import datetime
from itertools import islice

from tiering import errors
from tiering.lifecycle.cancel import cancel_if_abandoned, find_emptied_moves
from tiering.lifecycle.integrity import marks
from tiering.lifecycle.kinds import kind_of, require_safe_plan
from tiering.lifecycle.move_context import MoveContext
from tiering.lifecycle.plan.in_place import Route
from tiering.lifecycle.plan.moves import plan_moves
from tiering.lifecycle.plan.steps import MoveStep, group_moves
from tiering.lifecycle.plan.verdicts import TimeRange, Verdict, verdict_of
from tiering.lifecycle.planning.age_rule import with_age_rule
from tiering.lifecycle.planning.survey import plan_dataset as plan_dataset
from tiering.lifecycle.planning.survey import read_active_pins
from tiering.lifecycle.planning.survey import require_dataset as require_dataset
from tiering.lifecycle.planning.survey import survey_dataset as survey_dataset
from tiering.lifecycle.retention import unusual_expiry
from tiering.lifecycle.rows.return_rows import resume_autovacuum, resume_return
from tiering.lifecycle.schema.dropped_tables import find_dropped_relative
from tiering.lifecycle.steps import StepResult, run_group
from tiering.model import Dataset, Move, Plan, Receipt, State, Transition, Unit
from tiering.stores.ledger.records import OPEN_STATES, MoveRecord
from tiering.stores.opening import Stores


def begin_moves(stores: Stores, plan: Plan) -> list[int]:
    """Save a plan's moves in Tiering's metadata tables, and return their IDs. Calling it again returns the same IDs.

    Raises:
        SchemaMismatch: It is unsafe to move documents out of the collection.
    """
    require_safe_plan(stores, plan)
    move_ids = stores.ledger.open_moves(plan, stores.policies)
    unusual_expiry.review_plan(stores, plan)
    return move_ids


def run_moves(
    stores: Stores, move_ids: Sequence[int], now: datetime, owner: str, steps: Iterable[MoveStep] = MoveStep
) -> list[StepResult]:
    """Run the steps for a group of moves in this process, and return each move's last result.

    A move that fails does not stop the others; the first error is raised when they have finished.
    """
    outcome = run_group(stores, move_ids, now, owner, steps)
    for error in (*outcome.failed.values(), *outcome.leased.values()):
        raise error
    return [outcome.done[move_id] for move_id in move_ids]


def run_move(stores: Stores, move_id: int, now: datetime, owner: str) -> Receipt:
    """Run all remaining steps of one move between storage tiers in this process, and return its result."""
    run_moves(stores, [move_id], now, owner)
    return read_receipt(stores, move_id)


def run_in_groups(
    stores: Stores, moves: Sequence[Move], move_ids: Sequence[int], now: datetime, owner: str
) -> Iterator[Receipt | errors.TieringError]:
    """Run previously recorded moves in this process, and yield the result or the error of each move, in order.

    Small time ranges are processed in groups, as in the Prefect flows, so that they share locks and restore checks.

    Raises:
        NotReconciled: A database was restored or failed over, and `tiering reconcile` has not run yet.
    """
    remaining_ids = iter(move_ids)
    groups = [list(islice(remaining_ids, len(group))) for group in group_moves(moves, 1)]
    for ids in groups:
        outcome = run_group(stores, ids, now, owner)
        for move_id, receipt in zip(ids, read_receipts(stores, ids), strict=True):
            error = outcome.failed.get(move_id) or outcome.leased.get(move_id)
            if error and not isinstance(error, errors.TieringError):
                raise error
            yield error if isinstance(error, errors.TieringError) else receipt


def finish_interrupted_moves(stores: Stores, dataset: Dataset, now: datetime, owner: str) -> int:
    """Clean up after a dataset's interrupted moves, and return the number of leftover source copies that were removed.

    If a move crashes after its commit, the rows can remain in the source database too. This function takes them out of
    there. It also cancels the moves of killed deletes, and the moves whose rows were all deleted. If a move took rows
    out of an unpartitioned table and then failed its checks, the rows are put back.

    Raises:
        NotReconciled: A database was restored or failed over, and `tiering reconcile` has not run yet.
    """
    marks.guard_move(stores, f"moves of {dataset.name}", (), advances=False)
    moves = stores.ledger.moves(dataset.name, OPEN_STATES)
    # A delete stores neither its keys nor its condition, so its moves cannot be resumed.
    deletes = [record for record in moves if record.is_correction]
    for record in (*deletes, *find_emptied_moves(stores, dataset, moves)):
        cancel_if_abandoned(MoveContext(stores, dataset, record, now, owner))
    for record in moves:
        if record.state is State.QUARANTINED and not find_dropped_relative(stores, dataset):
            resume_return(MoveContext(stores, dataset, record, now, owner))
    if dataset.table:
        resume_autovacuum(stores, dataset)
    return kind_of(dataset).retire_leftover_sources(
        stores, dataset, now, owner, lambda move_id: run_moves(stores, [move_id], now, owner, [MoveStep.COMMIT])
    )


def read_receipt(stores: Stores, move_id: int) -> Receipt:
    """Return the current state, row count, sizes and duration of the move with this ID."""
    return _build_receipt(stores.ledger.read_move(move_id))


def read_receipts(stores: Stores, move_ids: Sequence[int]) -> list[Receipt]:
    """Return the current state, row count, sizes and duration of each of these moves, in the given order."""
    return [_build_receipt(record) for record in stores.ledger.read_moves(move_ids)]


def _build_receipt(record: MoveRecord) -> Receipt:
    return Receipt(
        unit=record.unit,
        transition=record.final_transition,
        state=record.state,
        row_count=record.row_count,
        bytes_before=record.bytes_before,
        bytes_after=record.bytes_after,
        seconds=round(sum(record.stage_seconds.values()), 3),
        checkpoints_passed=record.checkpoints_passed,
        problem=record.problem,
        stage_seconds=tuple(sorted(record.stage_seconds.items())),
        has_validation=record.details.has_validation,
        route=_route_of(record),
    )


def _route_of(record: MoveRecord) -> str:
    if record.transition is not Transition.HOT_TO_WARM:
        return ""
    if record.direct_export.rows_stamp:
        return Route.IN_PLACE
    return Route.BATCHES if record.direct_export.is_batched else ""


def read_verdict(stores: Stores, dataset: Dataset, span: TimeRange, now: datetime) -> Verdict:
    """Report the results of the data quality checks for moving a time range out of the hot tier. Read-only."""
    transitions = (Transition.HOT_TO_WARM, Transition.MERGE)
    # The moves are read before the survey, so a unit whose move commits in between is found in its new tier.
    moves = stores.ledger.moves(dataset.name, OPEN_STATES)
    checked_begins = {move.unit.begin for move in moves if move.transition in transitions and move.details.is_checked}
    residences, newest = survey_dataset(stores, dataset, now=now)
    dataset = with_age_rule(stores, dataset)
    plan = plan_moves(dataset, residences, newest, now, transitions, read_active_pins(stores, dataset, now))
    return verdict_of(span.on_clock_of(dataset).limit_plan(plan), residences, checked_begins)


def release_unit(stores: Stores, unit: Unit, actor: str, force_reason: str = "") -> MoveRecord:
    """Let a time range move again after it was quarantined for failing a data quality check.

    The check runs again, unless `force_reason` is given to override it.
    """
    return stores.ledger.release(unit.name, unit.dataset, unit.begin, actor, force_reason)


def release_all_units(stores: Stores, dataset_name: str, actor: str, force_reason: str = "") -> list[MoveRecord]:
    """Let all time ranges of a dataset move again that were quarantined for failing a check.

    Raises:
        NotFound: No time range of the dataset is quarantined.
    """
    quarantined_moves = stores.ledger.moves(dataset_name, (State.QUARANTINED,))
    if not quarantined_moves:
        raise errors.NotFound(
            "release",
            dataset_name,
            "no time range of this dataset is in quarantine",
            "To see the state of each time range, run `tiering explain DATASET`.",
        )
    return [release_unit(stores, record.unit, actor, force_reason) for record in quarantined_moves]
