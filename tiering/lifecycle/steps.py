"""Take one step with moves that are leased: one by one, or the units of a group one after the other.

A step does its effect and advances the ledger; one that finds its state already reached returns at once, so any step
can be run again after a crash at any point, by anybody.
Does not: choose the steps' order for a unit (moves.py) or the group (lifecycle/plan/steps.py); know Prefect.
"""

from __future__ import annotations

import contextlib
import functools
import logging
import time
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from datetime import datetime
from types import ModuleType
from typing import TypeVar

from tenacity import Retrying, retry_if_exception_type, stop_after_attempt, wait_random_exponential

from tiering import errors
from tiering.lifecycle import archive, columns, files
from tiering.lifecycle import lake_file as export
from tiering.lifecycle.checkpoints import CheckpointReport, prepare, run_checkpoint
from tiering.lifecycle.documents import checkpoints as document_checks
from tiering.lifecycle.documents import collections as documents
from tiering.lifecycle.documents import expire as document_expire
from tiering.lifecycle.documents import hot_to_warm as document_handover
from tiering.lifecycle.documents import merge as document_merge
from tiering.lifecycle.documents import warm_to_cold as document_export
from tiering.lifecycle.plan.steps import Step
from tiering.lifecycle.tables import compress as pack
from tiering.lifecycle.tables import expire, merge, warm_to_cold
from tiering.lifecycle.tables import hot_to_warm as handover
from tiering.lifecycle.work import Work
from tiering.model import Dataset, Form, State, Tier, Transition
from tiering.stores.ledger.records import MoveRecord
from tiering.stores.ledger.survey import rows_before
from tiering.stores.opening import Stores
from tiering.stores.postgres import partitions as tables
from tiering.stores.postgres.connection import identifier

log = logging.getLogger(__name__)
T = TypeVar("T")

EFFECTS: dict[tuple[Form, Transition], ModuleType] = {
    (Form.TABLE, Transition.HOT_TO_WARM): handover,
    (Form.TABLE, Transition.MERGE): merge,
    (Form.TABLE, Transition.COMPRESS): pack,
    (Form.TABLE, Transition.WARM_TO_COLD): warm_to_cold,
    (Form.TABLE, Transition.ARCHIVE): archive,
    (Form.TABLE, Transition.EXPIRE): expire,
    (Form.DOCUMENTS, Transition.HOT_TO_WARM): document_handover,
    (Form.DOCUMENTS, Transition.MERGE): document_merge,
    (Form.DOCUMENTS, Transition.WARM_TO_COLD): document_export,
    (Form.DOCUMENTS, Transition.ARCHIVE): archive,
    (Form.DOCUMENTS, Transition.EXPIRE): document_expire,
    (Form.FILES, Transition.ARCHIVE): files,
    (Form.FILES, Transition.EXPIRE): files,
}
REACHES = {
    Step.SEAL: State.SEALED,
    Step.COPY: State.COPIED,
    Step.VERIFY: State.VERIFIED,
    Step.COMMIT: State.COMMITTED,
}
"""The state that a step ends in; a check leaves its move SEALED, and notes that it passed."""

ORDER = (State.PLANNED, *REACHES.values())
CHECKED = (Transition.HOT_TO_WARM, Transition.MERGE, Transition.WARM_TO_COLD)
"""Transitions whose rows are judged for quality at SEALED; the others do not bring rows to a new place."""

LOCK_ATTEMPTS = 8
NAMED_MAX = 5


@dataclass(frozen=True, slots=True)
class StepResult:
    """What a step did with one move; `seconds` None where there was nothing to do (any more)."""

    record: MoveRecord
    seconds: float | None = None
    report: CheckpointReport | None = None


@dataclass(frozen=True, slots=True)
class Outcome:
    """What a step did with the moves of a group.

    Attributes:
        going_on: those that the next step takes: all but the others, and but those that are in quarantine.
        left: those that another run works on, with what is known of it.
        failed: those that it could not take, each with its own error.
    """

    going_on: tuple[int, ...]
    left: Mapping[int, str]
    failed: Mapping[int, Exception]


class UnitsFailed(ExceptionGroup[Exception]):
    """Some units of a group failed; the others went on."""

    outcome: Outcome

    @classmethod
    def of(cls, outcome: Outcome) -> UnitsFailed:
        """Say how many units failed; each of their errors names its unit."""
        listed = "; ".join(str(error)[:400] for error in list(outcome.failed.values())[:NAMED_MAX])
        error = cls(listed, list(outcome.failed.values()))
        error.outcome = outcome
        return error


def take_group(
    stores: Stores,
    dataset: Dataset,
    move_ids: Sequence[int],
    step: Step,
    now: datetime,
    owner: str,
    show: Callable[[CheckpointReport], None],
) -> Outcome:
    """Take one step with each move of a dataset; one that cannot stops no other.

    What is the same for all is done once: leasing, reading the columns, noting the seconds. `show` is given the report
    of each unit that failed its checkpoint.

    Raises:
        UnitsFailed: some could not; run again, only what is not done is done.
    """
    # Read at most once per step: rows with a column that is younger than the reading are in no sealed unit.
    layout = functools.cache(lambda: columns.record_layout(stores, dataset.name, owner))
    results: list[StepResult] = []
    left: dict[int, str] = {}
    failed: list[int] = []
    causes: list[Exception] = []
    with stores.ledger.leases(move_ids, owner) as leased:
        for move_id in move_ids:
            try:
                results.append(run_step(Work(stores, dataset, _held(leased[move_id]), now, owner, layout), step))
            except errors.LeaseHeld as exc:
                left[move_id] = str(exc)
            except Exception as exc:  # the others go on; all failures are raised at the end
                failed.append(move_id)
                causes.append(exc)
    note_seconds(stores, step, results)
    going_on = tuple(result.record.move_id for result in results if result.record.state is not State.QUARANTINED)
    for result in results:
        if result.report and result.record.state is State.QUARANTINED:
            show(result.report)
    outcome = Outcome(going_on, left, dict(zip(failed, causes, strict=True)))
    if causes:
        raise UnitsFailed.of(outcome)
    return outcome


def _held(leased: MoveRecord | errors.LeaseHeld | errors.NotFound) -> MoveRecord:
    """Return a leased move, or raise why it could not be leased, or why an earlier try of this step stopped it."""
    if not isinstance(leased, MoveRecord):
        raise leased
    if leased.state is State.QUARANTINED and leased.details.get("is_unequal"):
        raise errors.VerificationError("verify", str(leased.unit), leased.problem)
    return leased


def note_seconds(stores: Stores, step: Step, results: Sequence[StepResult]) -> None:
    """Record how long a step took with each of the moves that it did something for."""
    seconds = {result.record.move_id: result.seconds for result in results if result.seconds is not None}
    if seconds:
        stores.ledger.note_seconds(step, seconds)


def run_step(work: Work, step: Step) -> StepResult:
    """Take one step with a leased move.

    Raises:
        PermanentError: a step before it was not taken.
        VerificationError: the copy is not equal to its source: the move is in quarantine, with every copy.
    """
    return _check(work) if step is Step.CHECK else _advance(work, step)


def _check(work: Work) -> StepResult:
    record = work.record
    if record.state is not State.SEALED or record.transition not in CHECKED or record.details.get("checked"):
        return StepResult(record)
    prepare()  # imports for seconds, once per process: not this unit's time
    began = time.perf_counter()
    try:
        report = _with_patience(lambda: _run_check(work))
    except errors.IncompatibleColumns as exc:
        return StepResult(_quarantine(work, str(exc), record.state))
    took = time.perf_counter() - began
    if report.passed or record.forced_because:
        record = work.advance_alone(
            State.SEALED,
            checkpoints_passed=int(report.passed),
            row_count=_counted(report, record.row_count),
            details={"checked": True},
        )
    else:
        record = _quarantine(work, report.problem, record.state)
    return StepResult(record, took, report)


def _counted(report: CheckpointReport, estimate: int) -> int:
    counted = dict(report.metrics).get("row_count")
    return estimate if counted is None else counted


def _run_check(work: Work) -> CheckpointReport:
    if work.dataset.form is Form.DOCUMENTS:
        return document_checks.run(work, _row_count_before(work))
    record = work.record
    columns = work.stored_columns() if record.transition is Transition.WARM_TO_COLD else work.columns()
    if record.transition is Transition.WARM_TO_COLD:
        database, relation = work.stores.warm, export.warm_relation(work, columns)
        # A packed copy was proven equal to a partition of the warm table, whose key the server enforced.
        is_packed = work.home(Tier.WARM).is_compressed
        keyed = tables.warm_parent(work.dataset.name) if is_packed else record.source
    else:
        database, relation, keyed = work.stores.hot, identifier(record.source), record.source
    before = _row_count_before(work)

    def ask() -> CheckpointReport:
        with database.transaction("check", str(record.unit), read_only=True) as connection:
            is_unique = tables.unique_key_covers(connection, keyed, work.dataset.key)
            return run_checkpoint(connection, relation, work.dataset, record.unit, columns, before, is_unique, "sealed")

    if record.transition is not Transition.WARM_TO_COLD or record.forced_because:
        return ask()
    with database.transaction("find key of", str(record.unit), read_only=True) as connection:
        is_unique = tables.unique_key_covers(connection, keyed, work.dataset.key)
    return warm_to_cold.copy_judged(work, relation, columns, ask) if is_unique else ask()


def _row_count_before(work: Work) -> int | None:
    """Return the rows of the unit just before this one, if that has passed its checkpoint; None for late rows."""
    if work.record.transition is not Transition.HOT_TO_WARM:
        return None
    with work.stores.warm.transaction("look before", str(work.unit)) as connection:
        return rows_before(connection, work.unit)


def _quarantine(work: Work, problem: str, back_to: State, *, is_unequal: bool = False) -> MoveRecord:
    """Stop a move for a person to look at; `back_to` is where a release lets it go on."""
    with work.stores.warm.transaction("quarantine", str(work.record)) as connection:
        work.audit(connection, "quarantine", problem=problem)
        if is_unequal:
            work.audit(connection, "verification-failed", error=problem)
        record = work.advance(
            connection,
            State.QUARANTINED,
            problem=problem[:2000],
            details={"quarantined_at": str(back_to), "is_unequal": is_unequal},
        )
    log.warning("quarantined move=%s problem=%s", record, problem)
    return record


def _advance(work: Work, step: Step) -> StepResult:
    record, state = work.record, REACHES[step]
    if record.state is State.QUARANTINED or record.has_reached(state):
        if state is record.state is State.COMMITTED:
            retire_source(work)
        return StepResult(record)
    previous = ORDER[ORDER.index(state) - 1]
    if record.state is not previous:
        raise errors.PermanentError(
            state.lower(), str(record), f"the move is {record.state}, not {previous}", "Run the steps in order."
        )
    if step is Step.COPY and record.transition in CHECKED and not record.details.get("checked"):
        raise errors.PermanentError("copy", str(record), "not checked yet", "Run the checkpoint first.")
    if step is Step.SEAL and work.dataset.form is Form.DOCUMENTS:
        _retire_earlier_sources(work)
    effect: Callable[[Work], MoveRecord] = getattr(EFFECTS[work.dataset.form, record.transition], step)
    began = time.perf_counter()
    try:
        done = _with_patience(lambda: effect(work))
    except errors.IncompatibleColumns as exc:
        # The unit waits for its remedy; the others go on. Released, it begins again where its rows are untouched.
        return StepResult(
            _quarantine(work, str(exc), State.SEALED if record.has_reached(State.SEALED) else State.PLANNED)
        )
    except errors.VerificationError as exc:
        # Released, the copy is made anew: what is wrong with this one will not pass by itself.
        _quarantine(work, str(exc), State.SEALED, is_unequal=True)
        raise
    took = time.perf_counter() - began
    if step is Step.COMMIT:
        retire_source(work.at(done))
    log.info("%s move=%s rows=%d bytes=%d seconds=%.3f", state, done, done.row_count, done.bytes_after, took)
    return StepResult(done, took)


def retire_source(work: Work) -> None:
    """Remove a committed move's source from what readers see; where a reader blocks that, the next run does it."""
    if work.dataset.form is Form.FILES or work.record.transition is Transition.ARCHIVE:
        return
    retire = documents.retire_source if work.dataset.form is Form.DOCUMENTS else handover.retire_source
    with contextlib.suppress(errors.CommitConflict):
        _with_patience(lambda: retire(work))


def _retire_earlier_sources(work: Work) -> None:
    """Retire what is left of the sources of the unit's earlier moves, whoever committed them, before it moves on.

    Why: this removes documents that equal a move's copy. Later, that copy need not be what readers are given.

    Raises:
        LeaseHeld: another run is about it; try again.
    """
    ledger = work.stores.ledger
    for earlier in ledger.moves(work.dataset.name, [State.COMMITTED], work.unit.begin):
        if earlier.details.get("unsettled"):
            with ledger.lease(earlier.move_id, work.owner) as record:
                run_step(work.at(record), Step.COMMIT)
            if ledger.move(earlier.move_id).details.get("unsettled"):
                raise errors.CommitConflict("seal", str(work.record), f"{earlier} is not settled yet")


def _with_patience(step: Callable[[], T]) -> T:
    """Try a step again when a lock or the Iceberg pointer was taken: milliseconds here, minutes in Prefect.

    Why jitter: two movers that met once must not meet at the same instant again.
    """
    attempts = Retrying(
        retry=retry_if_exception_type(errors.CommitConflict),
        wait=wait_random_exponential(multiplier=0.05, max=1.0),
        stop=stop_after_attempt(LOCK_ATTEMPTS),
        reraise=True,
    )
    return attempts(step)
