"""The move driver, shared by the flows, the CLI and the fault campaigns.

`run_step` runs one step for a group of moves: it leases them, performs each one's effect and advances it in the ledger.
Steps are idempotent: one whose state has already been reached returns at once, so any process can repeat any step after
a crash. `run_group` runs the steps in order in this process; the flows run each as a task (flows/lifecycle.py).

Every step first checks the high-water marks (marks.py). The commit step writes one mark before the group's commits,
to reveal a restore that loses a copy, and one before any source is retired, to reveal a restore that loses a commit.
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
from tiering.lifecycle.checkpoints import CheckpointReport
from tiering.lifecycle.checkpoints.trial import require_runnable
from tiering.lifecycle.definitions.check import require_definition
from tiering.lifecycle.documents import collections
from tiering.lifecycle.documents.hot_to_warm import DocumentHotToWarm
from tiering.lifecycle.documents.merge import DocumentMerge
from tiering.lifecycle.documents.warm_to_cold import DocumentWarmToCold
from tiering.lifecycle.effects import CheckedTransitionEffects, TransitionEffects
from tiering.lifecycle.files import FileTransition
from tiering.lifecycle.integrity import marks, validation_results
from tiering.lifecycle.lake.archive import LakeObjectArchival
from tiering.lifecycle.move_context import MoveContext, retrying
from tiering.lifecycle.plan.marks import LAKE
from tiering.lifecycle.plan.steps import MoveStep
from tiering.lifecycle.planning.survey import dataset_named
from tiering.lifecycle.retention.expire import UnitExpiry
from tiering.lifecycle.rows.return_rows import return_quarantined, takes_rows
from tiering.lifecycle.schema import columns
from tiering.lifecycle.tables import hot_to_warm
from tiering.lifecycle.tables.compress import TableCompression
from tiering.lifecycle.tables.hot_to_warm import TableHotToWarm
from tiering.lifecycle.tables.merge import TableMerge
from tiering.lifecycle.tables.warm_to_cold import TableWarmToCold
from tiering.model import Form, State, Transition
from tiering.stores.ledger.move_details import MoveDetails
from tiering.stores.ledger.records import OPEN_STATES, STEPS, MoveRecord
from tiering.stores.opening import Stores

log = logging.getLogger(__name__)

EFFECTS: dict[tuple[Form, Transition], TransitionEffects] = {
    (Form.TABLE, Transition.HOT_TO_WARM): TableHotToWarm(),
    (Form.TABLE, Transition.MERGE): TableMerge(),
    (Form.TABLE, Transition.COMPRESS): TableCompression(),
    (Form.TABLE, Transition.WARM_TO_COLD): TableWarmToCold(),
    (Form.TABLE, Transition.ARCHIVE): LakeObjectArchival(),
    (Form.TABLE, Transition.EXPIRE): UnitExpiry(),
    (Form.DOCUMENTS, Transition.HOT_TO_WARM): DocumentHotToWarm(),
    (Form.DOCUMENTS, Transition.MERGE): DocumentMerge(),
    (Form.DOCUMENTS, Transition.WARM_TO_COLD): DocumentWarmToCold(),
    (Form.DOCUMENTS, Transition.ARCHIVE): LakeObjectArchival(),
    (Form.DOCUMENTS, Transition.EXPIRE): UnitExpiry(),
    (Form.FILES, Transition.ARCHIVE): FileTransition(),
    (Form.FILES, Transition.EXPIRE): FileTransition(),
}
"""What implements each transition for each kind of dataset."""

REACHES = {
    MoveStep.SEAL: State.SEALED,
    MoveStep.COPY: State.COPIED,
    MoveStep.VERIFY: State.VERIFIED,
    MoveStep.COMMIT: State.COMMITTED,
}
"""The state after each step. A check leaves the move SEALED and sets `is_checked` in its details."""

NAMED_MAX = 5

_retry_conflicts = retrying(errors.CommitConflict, attempts=8, pause=0.05)
"""Conflicts on a lock or the Iceberg pointer clear in milliseconds; Prefect's retries would take minutes."""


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
    def of(cls, outcome: GroupOutcome) -> UnitsFailed:
        """Build the error from an outcome. The message quotes the first failures, each of which names its unit."""
        listed = "; ".join(str(error)[:400] for error in list(outcome.failed.values())[:NAMED_MAX])
        error = cls(listed, list(outcome.failed.values()))
        error.outcome = outcome
        return error


def run_group(
    stores: Stores, move_ids: Sequence[int], now: datetime, owner: str, steps: Iterable[MoveStep] = MoveStep
) -> GroupOutcome:
    """Take a group of moves through the steps. A move that fails, is leased or is quarantined drops out alone."""
    total = GroupOutcome({}, {}, {})
    for step in steps:
        if not move_ids:
            break
        try:
            outcome = run_step(stores, step, move_ids, now, owner)
        except UnitsFailed as exc:
            outcome = exc.outcome
        earlier = {move_id: result for move_id, result in total.done.items() if move_id not in move_ids}
        total = GroupOutcome(
            {**earlier, **outcome.done}, {**total.leased, **outcome.leased}, {**total.failed, **outcome.failed}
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
    checked = functools.cache(lambda dataset: require_definition(stores, dataset))
    done: dict[int, StepResult] = {}
    leased: dict[int, errors.LeaseHeld] = {}
    failed: dict[int, Exception] = {}

    def work_of(record: MoveRecord) -> MoveContext:
        dataset = dataset_named(stores, record.unit.dataset)
        checked(dataset)
        return MoveContext(stores, dataset, record, now, owner, layout)

    guard_before_effects, guard_after_commits = _restore_guard(stores, step), _restore_guard(stores, step)
    with stores.ledger.leases(move_ids, owner) as leases:
        for move_id in move_ids:
            with _collecting(move_id, leased, failed):
                work = work_of(_require_runnable(leases[move_id]))
                needs = _needs(work) if step is MoveStep.COMMIT or work.dataset.form is Form.DOCUMENTS else frozenset()
                writes_mark = step is MoveStep.COMMIT and work.record.state is State.VERIFIED and bool(needs)
                guard_before_effects(needs, writes_mark)
                done[move_id] = _check(work) if step is MoveStep.CHECK else _advance(work, step)
        for move_id, result in list(done.items()):
            if step is MoveStep.COMMIT and result.record.state is State.COMMITTED:
                with _collecting(move_id, leased, failed):
                    guard_after_commits(_needs(work_of(result.record)), True)
                    retire_source(work_of(result.record))
    done = {move_id: result for move_id, result in done.items() if move_id not in leased and move_id not in failed}
    if seconds := {move_id: result.seconds for move_id, result in done.items() if result.seconds is not None}:
        stores.ledger.note_seconds(step, seconds)
    for result in done.values():
        if on_quarantine and result.report and result.record.state is State.QUARANTINED:
            on_quarantine(result.report)
    outcome = GroupOutcome(done, leased, failed)
    if failed:
        raise UnitsFailed.of(outcome)
    return outcome


@contextlib.contextmanager
def _collecting(move_id: int, leased: dict[int, errors.LeaseHeld], failed: dict[int, Exception]) -> Iterator[None]:
    """Note a move's error, so that the other moves continue. A divergence stops them all."""
    try:
        yield
    except errors.LeaseHeld as exc:
        leased[move_id] = exc
    except Exception as exc:
        if isinstance(exc, errors.NotReconciled | errors.NotOwner):
            raise
        failed[move_id] = exc


def _restore_guard(stores: Stores, step: MoveStep) -> Callable[[frozenset[str], bool], None]:
    """Return a function that checks the marks, and optionally advances them, once for all moves with equal needs."""
    return functools.cache(lambda needs, advances: marks.guard_move(stores, step, needs, advances=advances))


def _needs(work: MoveContext) -> frozenset[str]:
    """Name the stores outside the ledger's database that a move changes. Any other store may be down meanwhile."""
    record = work.record
    if record.transition is Transition.ARCHIVE or work.dataset.form is Form.FILES:
        return frozenset({LAKE})
    lake = {LAKE} if "s3://" in record.source + record.target else set()
    is_warm_only = work.dataset.form is Form.TABLE and record.transition in (
        Transition.COMPRESS,
        Transition.WARM_TO_COLD,
    )
    return frozenset(lake) if is_warm_only else marks.stores_of(work.stores, work.dataset) | lake


def _require_runnable(lease: MoveRecord | errors.LeaseHeld | errors.NotFound) -> MoveRecord:
    """Return a leased move. Raise the error that prevented the lease, or an earlier attempt's verification failure."""
    if not isinstance(lease, MoveRecord):
        raise lease
    if lease.transition is Transition.DELETE and lease.state in OPEN_STATES:  # opened since the caller planned
        raise errors.LeaseHeld("move", str(lease.unit), "rows are being deleted from it")
    if lease.state is State.QUARANTINED and lease.details.is_unequal:
        raise errors.VerificationError("verify", str(lease.unit), lease.problem)
    return lease


def _effects_of(work: MoveContext) -> TransitionEffects:
    return EFFECTS[work.dataset.form, work.record.transition]


def _check(work: MoveContext) -> StepResult:
    """Run the checkpoint of a sealed move, and quarantine the move if it fails."""
    record = work.record
    if record.state is not State.SEALED or record.details.is_checked:
        return StepResult(record)
    if not isinstance(effects := _effects_of(work), CheckedTransitionEffects):
        return StepResult(record)
    began = time.perf_counter()
    try:
        if not record.forced_because:
            _require_suite(work)
        report = _retry_conflicts(effects.check, work)
    except errors.IncompatibleColumns as exc:
        return StepResult(_quarantine(work, str(exc), record.state))
    seconds = time.perf_counter() - began
    # What a step returns reaches Prefect's artifacts, where no erasure can follow it.
    shown = _without_samples(report) if work.dataset.subject else report
    if not report.passed and not record.forced_because:
        return StepResult(_quarantine(work, report.problem, record.state, report=report), seconds, shown)
    for warning in report.warnings:
        log.warning("checkpoint move=%s warning=%s", record, warning)
    counted = dict(report.metrics).get("row_count")
    with work.stores.warm.transaction("advance", str(record)) as connection:
        record = work.advance(
            connection,
            State.SEALED,
            checkpoints_passed=int(report.passed),
            row_count=record.row_count if counted is None else counted,
            details=MoveDetails(is_checked=True, has_validation=report.validation is not None),
        )
        validation_results.store(connection, record, report.validation, report.passed)
    return StepResult(record, seconds, shown)


def _without_samples(report: CheckpointReport) -> CheckpointReport:
    return replace(report, failures=tuple(replace(one, samples=()) for one in report.failures), validation=None)


def _require_suite(work: MoveContext) -> None:
    """Raise PolicyError if the dataset's suite cannot run. That is no reason to seal or quarantine a unit."""
    is_warm = work.dataset.form is Form.TABLE and work.record.transition is Transition.WARM_TO_COLD
    found, server = (work.stored_columns(), work.stores.warm) if is_warm else (work.columns(), work.stores.hot)
    require_runnable(work.dataset, found, server)


def _advance(work: MoveContext, step: MoveStep) -> StepResult:
    """Perform a step's effect, which advances the move to the step's state.

    Raises:
        PermanentError: an earlier step has not run.
        VerificationError: the copy differs from its source. The move is quarantined and all copies are kept.
    """
    record, state = work.record, REACHES[step]
    if record.state is State.QUARANTINED or record.has_reached(state):
        return StepResult(record)
    previous = STEPS[STEPS.index(state) - 1]
    if record.state is not previous:
        raise errors.PermanentError(
            state.lower(), str(record), f"the move is {record.state}, not {previous}", "Run the steps in order."
        )
    effects = _effects_of(work)
    has_checkpoint = isinstance(effects, CheckedTransitionEffects)
    if step is MoveStep.COPY and has_checkpoint and not record.details.is_checked:
        raise errors.PermanentError("copy", str(record), "not checked yet", "Run the checkpoint first.")
    if step is MoveStep.SEAL and work.dataset.form is Form.DOCUMENTS:
        _retire_earlier_sources(work)
    began = time.perf_counter()
    try:
        if step is MoveStep.SEAL and has_checkpoint:
            _require_suite(work)
        by_step = {
            MoveStep.SEAL: effects.seal,
            MoveStep.COPY: effects.copy,
            MoveStep.VERIFY: effects.verify,
            MoveStep.COMMIT: effects.commit,
        }
        done = _retry_conflicts(by_step[step], work)
    except errors.IncompatibleColumns as exc:
        # After its release, the move resumes from the last state in which its rows were untouched.
        resume_at = State.SEALED if record.has_reached(State.SEALED) else State.PLANNED
        return StepResult(_quarantine(work, str(exc), resume_at))
    except errors.VerificationError as exc:
        # After its release, the move makes a new copy: the bad one cannot become correct.
        _quarantine(work, str(exc), State.SEALED, is_unequal=True)
        raise
    seconds = time.perf_counter() - began
    log.info("%s move=%s rows=%d bytes=%d seconds=%.3f", state, done, done.row_count, done.bytes_after, seconds)
    return StepResult(done, seconds)


def _quarantine(
    work: MoveContext,
    problem: str,
    resume_at: State,
    *,
    is_unequal: bool = False,
    report: CheckpointReport | None = None,
) -> MoveRecord:
    """Stop a move until an operator releases it; it then continues from `resume_at`. `report` is its failed check.

    Rows that it has taken from an ordinary table return there, so it then starts again.
    """
    returns_rows = takes_rows(work)
    with work.stores.warm.transaction("quarantine", str(work.record)) as connection:
        work.audit(connection, "quarantine", problem=problem)
        if is_unequal:
            work.audit(connection, "verification-failed", error=problem)
        details = MoveDetails(resume_state=resume_at, is_unequal=is_unequal)
        if returns_rows:
            details |= MoveDetails(resume_state=State.PLANNED, is_checked=False)
        if report:
            details |= MoveDetails(has_validation=report.validation is not None)
        record = work.advance(connection, State.QUARANTINED, problem=problem[:2000], details=details)
        if report:
            validation_results.store(connection, record, report.validation, report.passed)
    log.warning("quarantined move=%s problem=%s", record, problem)
    return return_quarantined(work.at(record)) if returns_rows else record


def retire_source(work: MoveContext) -> None:
    """Hide a committed move's source from readers. If a reader's lock prevents this, the next run does it.

    The caller has advanced the high-water marks since the commit.
    """
    if work.dataset.form is Form.FILES or work.record.transition is Transition.ARCHIVE:
        return
    retire = collections.retire_source if work.dataset.form is Form.DOCUMENTS else hot_to_warm.retire_source
    with contextlib.suppress(errors.CommitConflict):
        _retry_conflicts(retire, work)


def _retire_earlier_sources(work: MoveContext) -> None:
    """Finish retiring the sources of the unit's earlier moves, whichever run committed them.

    Retiring removes the documents that equal a move's copy, so it must happen while readers still use that copy.

    Raises:
        LeaseHeld: another run is retiring a source; retry.
    """
    ledger = work.stores.ledger
    for earlier in ledger.moves(work.dataset.name, [State.COMMITTED], work.unit.begin):
        if earlier.details.has_unretired_source:
            with ledger.lease(earlier.move_id, work.owner) as record:
                marks.guard_move(work.stores, MoveStep.SEAL, _needs(work.at(record)), advances=True)
                retire_source(work.at(record))
            if ledger.move(earlier.move_id).details.has_unretired_source:
                raise errors.CommitConflict("seal", str(work.record), f"the source of {earlier} is not retired yet")
