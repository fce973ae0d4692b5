"""The move driver, shared by the flows, the CLI and the fault campaigns.

`run_step` runs one step for a group of moves: it leases them, performs each one's effect and advances it in the ledger.
Steps are idempotent: one whose state has already been reached returns at once, so any process can repeat any step after
a crash. `run_group` runs the steps in order in this process; the flows run each as a task (flows/lifecycle.py).

Every step first checks the high-water marks (integrity/marks.py). If the moves change a store outside the ledger's
database, the commit step writes a mark before their commits, which reveals a restore that loses a copy. It writes
another mark before any source is retired, which reveals a restore that loses a commit.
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
from tiering.stores.ledger.move_details import MoveDetails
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
"""The state after each step. A check leaves the move SEALED and sets `is_checked` in its details."""

QUOTED_ERRORS_MAX = 5


@dataclass(frozen=True, slots=True)
class StepResult:
    """The result of one step for one move. `seconds` is None if there was nothing to do."""

    record: MoveRecord
    seconds: float | None = None
    report: CheckpointReport | None = None


@dataclass(frozen=True, slots=True)
class GroupOutcome:
    """The result of one or more steps for a group of moves, by move id.

    Attributes:
        done: moves that completed the step or were quarantined by it.
        leased: moves that were skipped because another run holds their lease.
        failed: moves for which the step raised an error.
    """

    done: Mapping[int, StepResult]
    leased: Mapping[int, errors.LeaseHeld]
    failed: Mapping[int, Exception]

    @property
    def remaining(self) -> tuple[int, ...]:
        """The moves that continue to the next step."""
        return tuple(move_id for move_id, result in self.done.items() if result.record.state is not State.QUARANTINED)


class UnitsFailed(ExceptionGroup[Exception]):
    """A step failed for some units of a group. `outcome` also has the results of the others."""

    outcome: GroupOutcome

    @classmethod
    def from_outcome(cls, outcome: GroupOutcome) -> UnitsFailed:
        """Build the error from an outcome. The message quotes the first failures, each of which names its unit."""
        message = "; ".join(str(error)[:400] for error in list(outcome.failed.values())[:QUOTED_ERRORS_MAX])
        error = cls(message, list(outcome.failed.values()))
        error.outcome = outcome
        return error


def run_group(
    stores: Stores, move_ids: Sequence[int], now: datetime, owner: str, steps: Iterable[MoveStep] = MoveStep
) -> GroupOutcome:
    """Run the steps for a group of moves. A move that fails, is leased or is quarantined does not stop the rest."""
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
    """Run one step for each move in turn. Leasing, reading the columns and recording timings happen once for all.

    `on_quarantine` receives the report of each unit that fails its checkpoint.

    Raises:
        UnitsFailed: the step failed for some moves. A retry repeats only the unfinished work.
        NotReconciled: the stores diverge after a restore or failover.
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
    for result in results.values():
        if on_quarantine and result.report and result.record.state is State.QUARANTINED:
            on_quarantine(result.report)
    outcome = GroupOutcome(results, leased, failed)
    if failed:
        raise UnitsFailed.from_outcome(outcome)
    return outcome


@contextlib.contextmanager
def _collect_error(move_id: int, leased: dict[int, errors.LeaseHeld], failed: dict[int, Exception]) -> Iterator[None]:
    """Record a move's error, so that the other moves continue. NotReconciled and NotOwner stop them all."""
    try:
        yield
    except errors.LeaseHeld as exc:
        leased[move_id] = exc
    except Exception as exc:
        if isinstance(exc, errors.NotReconciled | errors.NotOwner):
            raise
        failed[move_id] = exc


class _RestoreGuard:
    """Checks the high-water marks, and optionally advances them, once for all moves that change the same stores."""

    def __init__(self, stores: Stores, step: MoveStep) -> None:
        self._stores = stores
        self._step = step
        self._passed: set[tuple[frozenset[str], bool]] = set()

    def check_marks(self, changed_stores: frozenset[str], *, advances: bool) -> None:
        if (changed_stores, advances) not in self._passed:
            marks.guard_move(self._stores, self._step, changed_stores, advances=advances)
            self._passed.add((changed_stores, advances))


def _require_runnable(lease: MoveRecord | errors.LeaseHeld | errors.NotFound) -> MoveRecord:
    """Return a leased move. Raise the error that prevented the lease, or an earlier attempt's verification failure."""
    if not isinstance(lease, MoveRecord):
        raise lease
    # A delete has opened this move since the caller planned. Only that delete knows which rows to remove.
    if lease.is_correction and lease.state in OPEN_STATES:
        raise errors.LeaseHeld(
            "move",
            str(lease.unit),
            "rows are being deleted from this time range",
            "Run the command again when the delete has finished.",
        )
    if lease.state is State.QUARANTINED and lease.details.is_unequal:
        raise errors.VerificationError("verify", str(lease.unit), lease.problem)
    return lease


def _effects_of(context: MoveContext) -> TransitionEffects:
    return kind_of(context.dataset).effects_of(context)


def _checkpoint_of(effects: TransitionEffects) -> Callable[[MoveContext], CheckpointReport] | None:
    """Return the method that runs a transition's data quality check; None if it has no such check."""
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
    """Run the checkpoint of a sealed move, and quarantine the move if it fails."""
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
        return StepResult(_quarantine_move(context, str(exc), record.state))
    seconds = time.perf_counter() - started_at
    # What a step returns reaches Prefect's artifacts, where no erasure can follow it.
    public_report = _without_samples(report) if context.dataset.subject else report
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
            details=MoveDetails(is_checked=True, has_validation=report.validation is not None),
        )
        validation_results.store_result(connection, record, report.validation, report.passed)
    return StepResult(record, seconds, public_report)


def _without_samples(report: CheckpointReport) -> CheckpointReport:
    return replace(report, failures=tuple(replace(failure, samples=()) for failure in report.failures), validation=None)


def _advance_move(context: MoveContext, step: MoveStep) -> StepResult:
    """Perform a step's effect, which advances the move to the step's state.

    Raises:
        PermanentError: an earlier step has not run.
        VerificationError: the copy differs from its source. The move is quarantined and all copies are kept.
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
        return StepResult(_quarantine_move(context, str(exc), resume_at))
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
    """Raise DuplicateRows if the warm table refuses the rows of a unit that was forced past its checkpoint."""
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


def _quarantine_move(
    context: MoveContext,
    problem: str,
    resume_at: State,
    *,
    is_unequal: bool = False,
    report: CheckpointReport | None = None,
) -> MoveRecord:
    """Stop a move until an operator releases it; it then continues from `resume_at`. `report` is its failed check.

    `is_unequal` means that the copy failed verification. A move that has taken rows from an ordinary table returns
    them, and resumes from PLANNED instead.
    """
    returns_rows = seal_takes_rows(context)
    with context.stores.warm.transaction("quarantine", str(context.record)) as connection:
        context.audit(connection, "quarantine", problem=problem)
        if is_unequal:
            context.audit(connection, "verification-failed", error=problem)
        details = MoveDetails(resume_state=resume_at, is_unequal=is_unequal)
        if returns_rows:
            details |= MoveDetails(resume_state=State.PLANNED, is_checked=False)
        if report:
            details |= MoveDetails(has_validation=report.validation is not None)
        record = context.advance(connection, State.QUARANTINED, problem=problem[:2000], details=details)
        if report:
            validation_results.store_result(connection, record, report.validation, report.passed)
    log.warning("The move %s is quarantined: %s", record, problem)
    # The quarantine has been committed, so after a crash the next run returns the remaining rows (`resume_return`).
    return return_quarantined_rows(context.with_record(record)) if returns_rows else record
