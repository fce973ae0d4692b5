"""Run the five steps of a move: make the rows read-only (seal), check their quality, copy, verify and commit.

`run_step` runs one step for a group of moves. It locks the moves, calls the step's implementation (see effects.py), and
saves each move's new state. A step that has already been completed returns immediately, so any process can repeat any
step after a crash. `run_group` runs all steps in this process, whereas the Prefect flows run each step as a task
(flows/lifecycle.py).

Every step first checks that no database or bucket has been restored (integrity/marks.py). If the moves change anything
outside the metadata database, the commit step writes two restore detection markers. The first, before the commits,
reveals a restore that loses a new copy. The second, before the source rows are removed, reveals a restore that loses a
commit.
"""

from __future__ import annotations

import contextlib
import functools
import logging
import time
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from datetime import datetime

from tiering import errors
from tiering.lifecycle.cancel import cancel_if_class_is_refused, cancel_outdated_move
from tiering.lifecycle.checkpoints import CheckpointReport
from tiering.lifecycle.definitions.check import require_definition
from tiering.lifecycle.effects import (
    CheckedTransitionEffects,
    SinglePassTransitionEffects,
    SourceChanged,
    TransitionEffects,
)
from tiering.lifecycle.integrity import marks, validation_results
from tiering.lifecycle.key_upkeep import follow_moved_rows
from tiering.lifecycle.kinds import kind_of
from tiering.lifecycle.move_context import MoveContext
from tiering.lifecycle.operations.declarations import Operation
from tiering.lifecycle.operations.entry import begin_operation
from tiering.lifecycle.plan.steps import MoveStep
from tiering.lifecycle.planning.survey import require_dataset
from tiering.lifecycle.retries import retry_conflicts
from tiering.lifecycle.rows.return_rows import return_quarantined_rows, seal_takes_rows
from tiering.lifecycle.schema import columns
from tiering.model import State, Transition
from tiering.stores.ledger.move_details import MoveDetails, Remedy
from tiering.stores.ledger.records import OPEN_STATES, STEPS, MoveRecord
from tiering.stores.opening import Stores
from tiering.stores.postgres.unique_indexes import has_repeated_key

log = logging.getLogger(__name__)

STATE_AFTER_STEP = {
    MoveStep.SEAL: State.SEALED,
    MoveStep.COPY: State.COPIED,
    MoveStep.VERIFY: State.VERIFIED,
    MoveStep.COMMIT: State.COMMITTED,
}
"""The state that a move reaches with each step. The quality check has no state of its own, and only sets
`is_checked`.
"""

QUOTED_ERRORS_MAX = 5


@dataclass(frozen=True, slots=True)
class StepResult:
    """The result of one step for one move. `seconds` is None if there was nothing to do."""

    record: MoveRecord
    seconds: float | None = None
    report: CheckpointReport | None = None


@dataclass(frozen=True, slots=True)
class GroupOutcome:
    """The result of one or more steps for a group of moves, by move ID.

    Attributes:
        done: The moves that completed the step, or that were quarantined because they failed a check.
        leased: The moves that were skipped because another process has locked them.
        failed: The moves for which the step raised an error.
    """

    done: Mapping[int, StepResult]
    leased: Mapping[int, errors.LeaseHeld]
    failed: Mapping[int, Exception]

    @property
    def remaining(self) -> tuple[int, ...]:
        """The moves that continue to the next step."""
        return tuple(move_id for move_id, result in self.done.items() if result.record.state is not State.QUARANTINED)


class UnitsFailed(ExceptionGroup[Exception]):
    """Raised when a step fails for some moves of a group. `outcome` also contains the results of the other moves."""

    outcome: GroupOutcome

    @classmethod
    def from_outcome(cls, outcome: GroupOutcome) -> UnitsFailed:
        """Build the exception for a step that failed for some moves. Its message quotes the first few errors."""
        message = "; ".join(str(error)[:400] for error in list(outcome.failed.values())[:QUOTED_ERRORS_MAX])
        error = cls(message, list(outcome.failed.values()))
        error.outcome = outcome
        return error


def run_group(
    stores: Stores, move_ids: Sequence[int], now: datetime, owner: str, steps: Iterable[MoveStep] = MoveStep
) -> GroupOutcome:
    """Run the steps in order for a group of moves. A move that fails or is locked elsewhere does not stop the
    others.
    """
    total = GroupOutcome({}, {}, {})
    for step in steps:
        if not move_ids:
            break
        try:
            outcome = run_step(stores, step, move_ids, now, owner)
        except UnitsFailed as exc:
            outcome = exc.outcome
        dropped_out = {move_id: result for move_id, result in total.done.items() if move_id not in move_ids}
        total = GroupOutcome(
            {**dropped_out, **outcome.done}, {**total.leased, **outcome.leased}, {**total.failed, **outcome.failed}
        )
        move_ids = outcome.remaining
    return total


def run_step(
    stores: Stores,
    step: MoveStep,
    move_ids: Sequence[int],
    now: datetime,
    owner: str,
    on_quarantine: Callable[[CheckpointReport], None] | None = None,
) -> GroupOutcome:
    """Run one step, such as copy or verify, for each move of a group in turn.

    Locking the moves, reading the table's columns and recording timings are done once for the whole group.
    `on_quarantine` receives the report of each time range that fails its data quality checks.

    Raises:
        UnitsFailed: The step failed for some moves. A retry only repeats the unfinished work.
        NotReconciled: A database was restored or failed over, and `tiering reconcile` has not run yet.
    """
    # Once per step is enough: a column added after this read has no values in any sealed unit.
    layout = functools.cache(lambda dataset: columns.record_layout(stores, dataset, owner))
    check_definition = functools.cache(lambda dataset: require_definition(stores, dataset))
    operations = contextlib.ExitStack()
    begin_expiry = functools.cache(lambda: operations.enter_context(begin_operation(stores, Operation.EXPIRE, owner)))
    results: dict[int, StepResult] = {}
    leased: dict[int, errors.LeaseHeld] = {}
    failed: dict[int, Exception] = {}

    def context_of(record: MoveRecord) -> MoveContext:
        dataset = require_dataset(stores, record.unit.dataset)
        check_definition(dataset)
        return MoveContext(stores, dataset, record, now, owner, layout)

    guard_before_effects = _RestoreGuard(stores, step)
    guard_after_commits = _RestoreGuard(stores, step)
    with begin_operation(stores, Operation.MOVE), operations, stores.ledger.leases(move_ids, owner) as leases:
        # Every move of the group commits before any source is retired, so that they share their high-water marks.
        for move_id in move_ids:
            with _collect_error(move_id, leased, failed):
                context = context_of(_require_runnable(leases[move_id]))
                kind = kind_of(context.dataset)
                guarded_stores = kind.changed_stores(context) if step in kind.guarded_steps else frozenset()
                will_commit = step is MoveStep.COMMIT and context.record.state is State.VERIFIED
                if will_commit and context.record.transition is Transition.EXPIRE:
                    begin_expiry()
                guard_before_effects.check_marks(guarded_stores, advances=will_commit and bool(guarded_stores))
                results[move_id] = _run_move_step(context, step)

        # The commit step ends by retiring the sources. That includes the moves that an earlier run committed, because
        # it may have been killed at this point.
        for move_id, result in list(results.items()):
            if step is MoveStep.COMMIT and result.record.state is State.COMMITTED:
                with _collect_error(move_id, leased, failed):
                    context = context_of(result.record)
                    kind = kind_of(context.dataset)
                    guard_after_commits.check_marks(kind.changed_stores(context), advances=True)
                    kind.retire_source(context)

    results = {
        move_id: result for move_id, result in results.items() if move_id not in leased and move_id not in failed
    }
    if seconds := {move_id: result.seconds for move_id, result in results.items() if result.seconds is not None}:
        stores.ledger.record_stage_seconds(step, seconds)
    if step is MoveStep.COMMIT:
        _follow_keys(stores, [result.record for result in results.values() if result.seconds is not None])
    for result in results.values():
        if on_quarantine and result.report and result.record.state is State.QUARANTINED:
            on_quarantine(result.report)
    outcome = GroupOutcome(results, leased, failed)
    if failed:
        raise UnitsFailed.from_outcome(outcome)
    return outcome


def _follow_keys(stores: Stores, committed: Sequence[MoveRecord]) -> None:
    """Update the index of moved keys after moves that have added, replaced or expired rows."""
    changing = [r for r in committed if r.transition in (Transition.HOT_TO_WARM, Transition.MERGE, Transition.EXPIRE)]
    for name in {record.unit.dataset for record in changing}:
        root = require_dataset(stores, require_dataset(stores, name).root.name)
        follow_moved_rows(stores, root.family, {record.unit.begin for record in changing})


@contextlib.contextmanager
def _collect_error(move_id: int, leased: dict[int, errors.LeaseHeld], failed: dict[int, Exception]) -> Iterator[None]:
    """Catch and record one move's error, so that the other moves continue. NotReconciled and NotOwner are not
    caught.
    """
    try:
        yield
    except errors.LeaseHeld as exc:
        leased[move_id] = exc
    except Exception as exc:
        if isinstance(exc, errors.NotReconciled | errors.NotOwner):
            raise
        failed[move_id] = exc


class _RestoreGuard:
    """Checks that no database or bucket was restored, only once for all moves of a step that change the same
    systems.
    """

    def __init__(self, stores: Stores, step: MoveStep) -> None:
        self._stores = stores
        self._step = step
        self._passed: set[tuple[frozenset[str], bool]] = set()

    def check_marks(self, changed_stores: frozenset[str], *, advances: bool) -> None:
        if (changed_stores, advances) not in self._passed:
            marks.guard_move(self._stores, self._step, changed_stores, advances=advances)
            self._passed.add((changed_stores, advances))


def _require_runnable(lease: MoveRecord | errors.LeaseHeld | errors.NotFound) -> MoveRecord:
    """Return the move if it was locked successfully and may run.

    Otherwise raise the error from locking it, or the verification failure of an earlier attempt.
    """
    if not isinstance(lease, MoveRecord):
        raise lease
    # A correction has opened this move since the caller planned. Only that command knows which rows to change.
    if lease.is_correction and lease.state in OPEN_STATES:
        raise errors.LeaseHeld(
            "move",
            str(lease.unit),
            "rows of this time range are being deleted, updated or converted",
            "Run the command again when that has finished.",
        )
    if lease.state is State.QUARANTINED and lease.details.is_unequal:
        raise errors.VerificationError("verify", str(lease.unit), lease.problem)
    return lease


def _effects_of(context: MoveContext) -> TransitionEffects:
    return kind_of(context.dataset).effects_of(context)


def _checkpoint_of(effects: TransitionEffects) -> Callable[[MoveContext], CheckpointReport] | None:
    """Return the method that runs the data quality checks for this kind of move, or None if it has no such checks."""
    if isinstance(effects, SinglePassTransitionEffects):
        return effects.check_and_copy
    return effects.check if isinstance(effects, CheckedTransitionEffects) else None


def _copy_unless_copied(context: MoveContext) -> MoveRecord:
    if context.record.details.is_copied_at_check:
        return context.advance_and_commit(State.COPIED, details=MoveDetails(is_copied_at_check=None))
    with cancel_if_class_is_refused(context):
        return _effects_of(context).copy(context)


def _run_move_step(context: MoveContext, step: MoveStep) -> StepResult:
    try:
        return _run_checkpoint(context) if step is MoveStep.CHECK else _advance_move(context, step)
    except SourceChanged as exc:
        return StepResult(retry_conflicts(cancel_outdated_move, context, exc.cause))


def _run_checkpoint(context: MoveContext) -> StepResult:
    """Run the data quality checks on a move's rows, and pause (quarantine) the move if they fail."""
    record = context.record
    if record.state is not State.SEALED or record.details.is_checked:
        return StepResult(record)
    if (checkpoint := _checkpoint_of(_effects_of(context))) is None:
        return StepResult(record)
    started_at = time.perf_counter()
    try:
        if not record.forced_because:
            kind_of(context.dataset).require_suite(context)
        report = retry_conflicts(checkpoint, context)
    except (errors.IncompatibleColumns, errors.DocumentConflict) as exc:
        return StepResult(_quarantine_move(context, str(exc), record.state, remedy=_remedy_for(exc)))
    seconds = time.perf_counter() - started_at
    # What a step returns reaches Prefect's artifacts, where no erasure can follow it.
    public_report = _without_samples(report)
    if not report.passed and not record.forced_because:
        return StepResult(
            _quarantine_move(context, report.problem, record.state, report=report), seconds, public_report
        )

    for warning in report.warnings:
        log.warning("The data quality check of %s gave a warning: %s", record, warning)
    row_count = dict(report.metrics).get("row_count")
    with context.stores.warm.transaction("advance", str(record)) as connection:
        record = context.advance(
            connection,
            State.SEALED,
            checkpoints_passed=int(report.passed),
            row_count=record.row_count if row_count is None else row_count,
            details=MoveDetails(is_checked=True, checked_count=row_count, has_validation=report.validation is not None),
        )
        validation_results.store_result(connection, record, report.validation, report.passed)
    return StepResult(record, seconds, public_report)


def _without_samples(report: CheckpointReport) -> CheckpointReport:
    return replace(report, failures=tuple(replace(failure, samples=()) for failure in report.failures), validation=None)


def _advance_move(context: MoveContext, step: MoveStep) -> StepResult:
    """Run the seal, copy, verify or commit step of one move, unless the move has already completed that step.

    Raises:
        PermanentError: An earlier step has not run.
        VerificationError: The copy differs from its source. The move is quarantined, and all copies are kept.
    """
    record = context.record
    state = STATE_AFTER_STEP[step]
    if record.state is State.QUARANTINED or record.has_reached(state):
        return StepResult(record)
    previous_state = STEPS[STEPS.index(state) - 1]
    if record.state is not previous_state:
        raise errors.PermanentError(
            state.lower(),
            str(record),
            f"the move is {record.state}, but this step needs the state {previous_state}",
            "If your own code calls the steps of a move, call them in order. Otherwise report this as a "
            "fault in Tiering.",
        )
    effects = _effects_of(context)
    has_checkpoint = _checkpoint_of(effects) is not None
    if step is MoveStep.COPY and has_checkpoint and not record.details.is_checked:
        raise errors.PermanentError(
            "copy",
            str(record),
            "the quality of these rows was not checked yet",
            "Run the checkpoint step (the data quality check) before the copy step.",
        )

    if step is MoveStep.SEAL:
        kind_of(context.dataset).prepare_seal(context)
    started_at = time.perf_counter()
    try:
        # If the suite cannot run, fail before the seal takes any row out of the hot table.
        if step is MoveStep.SEAL and has_checkpoint:
            kind_of(context.dataset).require_suite(context)
        effect_by_step = {
            MoveStep.SEAL: effects.seal,
            MoveStep.COPY: _copy_unless_copied,
            MoveStep.VERIFY: effects.verify,
            MoveStep.COMMIT: effects.commit,
        }
        with _explain_forced_duplicates(context):
            new_record = retry_conflicts(effect_by_step[step], context)
    except (errors.IncompatibleColumns, errors.DuplicateRows, errors.DocumentConflict, errors.UnsupportedValue) as exc:
        # After its release, the move resumes from the last state in which its rows were untouched.
        resume_at = State.SEALED if record.has_reached(State.SEALED) else State.PLANNED
        return StepResult(_quarantine_move(context, str(exc), resume_at, remedy=_remedy_for(exc)))
    except errors.VerificationError as exc:
        # After its release, the move makes a new copy: the bad one cannot become correct.
        _quarantine_move(context, str(exc), State.SEALED, is_unequal=True)
        raise
    seconds = time.perf_counter() - started_at
    log.info(
        "%s move=%s rows=%d bytes=%d seconds=%.3f",
        state,
        new_record,
        new_record.row_count,
        new_record.bytes_after,
        seconds,
    )
    return StepResult(new_record, seconds)


@contextlib.contextmanager
def _explain_forced_duplicates(context: MoveContext) -> Iterator[None]:
    """Turn a constraint violation into DuplicateRows, if rows with duplicate keys were forced past the data quality
    checks.
    """
    try:
        yield
    except errors.PermanentError as exc:
        record = context.record
        # A constraint violation is raised as a plain PermanentError, so any subclass is a different failure.
        if type(exc) is not errors.PermanentError or not record.forced_because or context.dataset.hot != "postgresql":
            raise
        with context.stores.hot.transaction("check", str(context.unit), read_only=True) as connection:
            if not (record.source and has_repeated_key(connection, context.dataset, record.source)):
                raise
        cause = (
            f"several rows share a key ({', '.join(context.dataset.key)}). Keys must be unique, which `--force` "
            "cannot override"
        )
        hint = f"Correct the duplicate rows, and run `tiering release {context.unit.name}`."
        if context.dataset.table and context.stores.is_one_database:
            untier = f"tiering untier {context.dataset.root.name}"
            hint += (
                f" To keep all of the rows instead, run `{untier}`, and write `append_only: true` instead of "
                f"`key` in the policy file. Then run `tiering install` and `{untier} --resume-tiering`."
            )
        raise errors.DuplicateRows("move", str(context.unit), cause, hint) from None


def _remedy_for(error: errors.TieringError) -> Remedy | None:
    """Return the command that may fix an error. If it does not, the released move only repeats the failed step."""
    if isinstance(error, errors.DocumentConflict):
        return Remedy.RESOLVE_CONFLICTS
    return Remedy.CONVERT if isinstance(error, errors.IncompatibleColumns) else None


def _quarantine_move(
    context: MoveContext,
    problem: str,
    resume_at: State,
    *,
    is_unequal: bool = False,
    remedy: Remedy | None = None,
    report: CheckpointReport | None = None,
) -> MoveRecord:
    """Pause a move until an operator runs `tiering release`. The move will then continue from the state `resume_at`.

    `report` is the failed data quality check, if any. `is_unequal` says that the copy failed verification. If the move
    took rows out of an unpartitioned table, it puts them back, and will start again from PLANNED.
    """
    returns_rows = seal_takes_rows(context)
    with context.stores.warm.transaction("quarantine", str(context.record)) as connection:
        context.audit(connection, "quarantine", problem=problem)
        if is_unequal:
            context.audit(connection, "verification-failed", error=problem)
        details = MoveDetails(resume_state=resume_at, is_unequal=is_unequal, remedy=remedy)
        if returns_rows:
            details |= MoveDetails(resume_state=State.PLANNED, is_checked=False)
        if report:
            details |= MoveDetails(has_validation=report.validation is not None)
        record = context.advance(connection, State.QUARANTINED, problem=problem[:2000], details=details)
        if report:
            validation_results.store_result(connection, record, report.validation, report.passed)
    log.warning("The move %s is quarantined: %s", record, problem)
    # The quarantine has been committed, so after a crash the next run returns the remaining rows (`resume_return`).
    if returns_rows:
        record = return_quarantined_rows(context.with_record(record))
        follow_moved_rows(context.stores, context.dataset.family, [context.unit.begin])
    return record
