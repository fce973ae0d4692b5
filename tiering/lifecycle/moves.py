"""Move units: record the moves that are due, and carry each through its states.

`seal → check → copy → verify → commit`: every step leases the move, does its effect, and advances the ledger;
a step that finds its state already reached returns at once, so any step can be run again after a crash at any
point, by anybody. Does not: destroy anything (sweep.py); know Prefect.
"""

from __future__ import annotations

from collections.abc import Sequence
from datetime import datetime

from tiering import errors
from tiering.lifecycle.checkpoints import CheckpointReport
from tiering.lifecycle.plan.steps import Step
from tiering.lifecycle.steps import StepResult, note_seconds, retire_source, run_step
from tiering.lifecycle.survey import dataset_named as dataset_named
from tiering.lifecycle.survey import pins_of as pins_of
from tiering.lifecycle.survey import plan_dataset as plan_dataset
from tiering.lifecycle.survey import survey as survey
from tiering.lifecycle.work import Work
from tiering.model import Dataset, Form, Plan, Receipt, State, Unit
from tiering.stores.ledger.records import MoveRecord
from tiering.stores.opening import Stores
from tiering.stores.postgres import partitions as tables


def begin_moves(stores: Stores, plan: Plan) -> list[int]:
    """Record a plan's moves in the ledger and return their ids. Run twice, the second run gets the same ids."""
    return stores.ledger.open_moves(plan, stores.policies.version)


def seal(stores: Stores, move_id: int, now: datetime, owner: str) -> MoveRecord:
    """Close the unit to writers; late rows go to the late partition from here on."""
    return _lease_and_run(stores, move_id, Step.SEAL, now, owner).record


def check(stores: Stores, move_id: int, now: datetime, owner: str) -> tuple[MoveRecord, CheckpointReport | None]:
    """Judge a sealed unit's quality; a unit that fails is quarantined, with the failing expectation.

    Returns:
        The move, and the report, None where nothing had to be checked (again).
    """
    taken = _lease_and_run(stores, move_id, Step.CHECK, now, owner)
    return taken.record, taken.report


def copy(stores: Stores, move_id: int, now: datetime, owner: str) -> MoveRecord:
    """Make the copy. Refused while the checkpoint at SEALED has not passed."""
    return _lease_and_run(stores, move_id, Step.COPY, now, owner).record


def verify(stores: Stores, move_id: int, now: datetime, owner: str) -> MoveRecord:
    """Prove the copy equal to its source."""
    return _lease_and_run(stores, move_id, Step.VERIFY, now, owner).record


def commit(stores: Stores, move_id: int, now: datetime, owner: str) -> MoveRecord:
    """Make the copy the only one that counts, in one transaction."""
    return _lease_and_run(stores, move_id, Step.COMMIT, now, owner).record


def _lease_and_run(stores: Stores, move_id: int, step: Step, now: datetime, owner: str) -> StepResult:
    with stores.ledger.lease(move_id, owner) as record:
        taken = run_step(Work(stores, dataset_named(stores, record.unit.dataset), record, now, owner), step)
        note_seconds(stores, step, [taken])
        return taken


def finish_open(stores: Stores, dataset: Dataset, now: datetime, owner: str) -> int:
    """Retire the sources of committed moves that a crash between two stores left in place; return how many."""
    if dataset.form is not Form.DOCUMENTS and stores.is_one_database:
        return 0
    committed = stores.ledger.moves(dataset.name, [State.COMMITTED])
    if dataset.form is Form.DOCUMENTS:
        committed = [record for record in committed if record.details.get("unsettled")]
        for record in committed:
            commit(stores, record.move_id, now, owner)
        return len(committed)
    sealed = tables.sealed_parent(dataset.name)
    with stores.hot.transaction("list", sealed, read_only=True) as connection:
        attached = set(tables.children(connection, sealed))
    committed = [record for record in committed if record.source in attached]
    for record in committed:
        retire_source(Work(stores, dataset, record, now, owner))
    return len(committed)


def run_move(stores: Stores, move_id: int, now: datetime, owner: str) -> Receipt:
    """Carry one move through all its steps in this process. Flows run the steps as tasks of their own."""
    seal(stores, move_id, now, owner)
    check(stores, move_id, now, owner)
    record = copy(stores, move_id, now, owner)
    if record.state is not State.QUARANTINED:
        verify(stores, move_id, now, owner)
        commit(stores, move_id, now, owner)
    return receipt(stores, move_id)


def receipt(stores: Stores, move_id: int) -> Receipt:
    """Say what a move did, or how far it came."""
    return _receipt(stores.ledger.move(move_id))


def receipts(stores: Stores, move_ids: Sequence[int]) -> list[Receipt]:
    """Say it of several moves, in the given order."""
    return [_receipt(record) for record in stores.ledger.moves_of(move_ids)]


def _receipt(record: MoveRecord) -> Receipt:
    return Receipt(
        unit=record.unit,
        transition=record.transition,
        state=record.state,
        row_count=record.row_count,
        bytes_before=record.bytes_before,
        bytes_after=record.bytes_after,
        seconds=round(sum(record.stage_seconds.values()), 3),
        checkpoints_passed=record.checkpoints_passed,
        problem=record.problem,
        stage_seconds=tuple(sorted(record.stage_seconds.items())),
    )


def release(stores: Stores, unit: Unit, actor: str, force_reason: str = "") -> MoveRecord:
    """Let a quarantined unit's move go on: its checkpoint is tried again, or overruled for a stated reason."""
    return stores.ledger.release(unit.name, unit.dataset, unit.begin, actor, force_reason)


def release_all(stores: Stores, dataset_name: str, actor: str, force_reason: str = "") -> list[MoveRecord]:
    """Release every quarantined unit of a dataset, each as `release` does.

    Raises:
        NotFound: none is quarantined.
    """
    held = stores.ledger.moves(dataset_name, (State.QUARANTINED,))
    if not held:
        raise errors.NotFound("release", dataset_name, "none of its units is quarantined", "See `tiering explain`.")
    return [release(stores, record.unit, actor, force_reason) for record in held]
