"""Prefect tasks that plan and run moves of data between tiers.

Each task opens the stores, calls the library, and returns a small value. Data is moved in units, each of which is one
time range of a dataset.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from datetime import datetime
from typing import TYPE_CHECKING, Any

from prefect import State, get_run_logger, runtime, task
from prefect.states import Completed, Failed

from tiering import context, corrections, lifecycle
from tiering.lifecycle import integrity, space
from tiering.lifecycle.plan import LateRows, MoveStep, StepFailed
from tiering.lifecycle.plan import MoveGroup as MoveGroup
from tiering.lifecycle.plan import group_of as group_of
from tiering.model import Plan, Receipt, Transition
from tiering.model.space import BudgetWait, SpaceUsage
from tiering.model.tenants import TenantExpiry
from tiering.model.text import abbreviate, plural
from tiering.settings import load_settings

from . import report
from .options import EFFECT, PLAN
from .reconcile import reconcile_if_routine
from .stores import open_task_stores

if TYPE_CHECKING:
    from tiering.lifecycle import GroupOutcome

type Upstream = Any
"""The input of a move step: either the group of moves itself, or the previous task wrapped in `allow_failure`.

Prefect resolves the latter to that task's result or error.
"""


@task(name="choose datasets", task_run_name="choose datasets", **PLAN)
def choose_datasets(data_class: str | None, dataset: str | None) -> tuple[str, ...]:
    """Return the names of the datasets that a flow run covers. Datasets whose rows are never moved are left out."""
    settings = load_settings()
    policies = context.load_policies(settings.policies)
    datasets = context.choose_datasets(policies, data_class, dataset, has_mongo=bool(settings.hot_mongo_url))
    return tuple(chosen.name for chosen in datasets)


@task(name="prepare dataset", task_run_name="prepare {dataset}", **EFFECT)
def prepare_dataset(dataset: str, now: datetime, owner: str, forces_search: bool = False) -> None:
    """Create the dataset's supporting tables and finish what a crashed run left incomplete."""
    with open_task_stores() as stores:
        lifecycle.install_schemas(
            stores
        )  # a command asks for `tiering install`, but nobody is there to answer a schedule
        if warning := lifecycle.prepare_dataset(
            stores, dataset, now, owner, forces_search=forces_search, reconcile=reconcile_if_routine
        ):
            get_run_logger().warning("%s", warning)
        for waiting in lifecycle.select_cascading(stores, [dataset]):
            for message in corrections.apply_cascades(stores, waiting, now, owner):
                get_run_logger().info("%s", message)


@task(name="plan moves", task_run_name="plan {dataset}", **PLAN)
def plan_moves(
    dataset: str, now: datetime, transitions: Sequence[Transition], late_rows: LateRows, warns: bool = False
) -> Plan:
    """Plan the moves that are due, without changing anything. With `warns`, log a warning if a database seems to be
    restored.
    """
    with open_task_stores() as stores:
        if warns:
            integrity.warn_if_diverged(stores)
        definition = lifecycle.api.require_dataset(stores, dataset)
        return lifecycle.api.plan_dataset(stores, definition, now, transitions, late_rows, is_routine=True)


@task(name="begin moves", task_run_name="begin moves of {plan.dataset}", **EFFECT)
def begin_moves(plan: Plan, now: datetime, owner: str, lanes: int) -> list[MoveGroup]:
    """Start the planned moves that fit the disk and WAL budgets, and divide them into groups for `lanes` parallel
    workers.
    """
    with open_task_stores() as stores:
        groups, warning = lifecycle.begin_groups(stores, plan, now, owner, lanes)
    if warning:
        get_run_logger().warning("%s", warning)
    return groups


@task(name="defer moves", task_run_name="defer moves of {plan.dataset}", **EFFECT)
def defer_moves(plan: Plan) -> BudgetWait:
    """Postpone the moves that exceed the disk or WAL budgets to a later run, and log the reason."""
    with open_task_stores() as stores:
        wait = space.record_wait(stores, plan)
    get_run_logger().warning("%s: %s", wait.dataset, wait.text)
    return wait


@task(name="expire tenants", task_run_name="expire tenants of {dataset}", **EFFECT)
def expire_tenants(dataset: str, now: datetime, moved_at: datetime, owner: str, dry_run: bool) -> TenantExpiry:
    """Delete the rows that are past their tenant's retention."""
    with open_task_stores() as stores:
        expiry = corrections.expire_tenants(stores, dataset, now, moved_at, owner, dry_run=dry_run)
    for warning in expiry.warnings:
        get_run_logger().warning("%s", warning)
    return expiry


def _task_run_namer(step: MoveStep) -> Callable[..., str]:
    """Return a function that names a task run after its time ranges, as in `copy 40 units of market_bars, 2024-01-03
    …`.
    """

    def name(parameters: dict[str, Any]) -> str:
        return f"{step} {group_of(parameters['group']).name}"

    return name


@task(name="seal units", task_run_name=_task_run_namer(MoveStep.SEAL), **EFFECT)
def seal(group: Upstream) -> State[MoveGroup]:
    """Make the rows of each time range in the group read-only, so that they cannot change while they are copied."""
    return _run_group_step(MoveStep.SEAL, group_of(group))


@task(name="check units", task_run_name=_task_run_namer(MoveStep.CHECK), **EFFECT)
def check(group: Upstream) -> State[MoveGroup]:
    """Run the data quality checks on each time range. A time range that fails is not moved until an operator releases
    it.

    For a move to S3, the Parquet file is written in the same pass.
    """
    return _run_group_step(MoveStep.CHECK, group_of(group))


@task(name="copy units", task_run_name=_task_run_namer(MoveStep.COPY), **EFFECT)
def copy(group: Upstream) -> State[MoveGroup]:
    """Copy the rows of each time range to their new tier, unless the check step has done so. Readers do not see the
    copy yet.
    """
    return _run_group_step(MoveStep.COPY, group_of(group))


@task(name="verify units", task_run_name=_task_run_namer(MoveStep.VERIFY), **EFFECT)
def verify(group: Upstream) -> State[MoveGroup]:
    """Verify by checksum that the new copy of each time range equals its source."""
    return _run_group_step(MoveStep.VERIFY, group_of(group))


@task(name="commit units", task_run_name=_task_run_namer(MoveStep.COMMIT), **EFFECT)
def commit(group: Upstream) -> State[MoveGroup]:
    """Switch readers to the new copy of each time range. The daily cleanup job deletes the old copy later."""
    return _run_group_step(MoveStep.COMMIT, group_of(group))


def _run_group_step(step: MoveStep, group: MoveGroup) -> State[MoveGroup]:
    """Run one step for a group of moves. Return a Prefect state that holds the moves which continue to the next step.

    Raises:
        StepFailed: The step failed for a move. A retry repeats only the unfinished work.
    """
    if not group.units:
        return Completed(name="Skipped", message="no unit is left for this step", data=group.after_step((), {}, {}))
    try:
        with open_task_stores() as stores:
            outcome = lifecycle.run_step(
                stores, step, tuple(group.units), group.now, group.owner, report.show_quarantine
            )
    except lifecycle.UnitsFailed as exc:
        raise StepFailed(exc.message, _group_after(group, exc.outcome)) from exc
    except Exception as exc:  # it applies to every unit: a server is away, or the stores have diverged
        raise StepFailed(str(exc), group.after_step((), dict.fromkeys(group.units, exc), {})) from exc
    left = _group_after(group, outcome)
    leased = f"; {len(outcome.leased)} leased by another run" if outcome.leased else ""
    if held := [str(group.units[move_id]) for move_id in outcome.done if move_id not in left.units]:
        message = f"{len(held)} in quarantine: {abbreviate(held)}; {len(left.units)} passed{leased}"
        return Failed(name="Quarantined", message=message, data=left)  # red in the graph; the others go on
    if runtime.task_run.run_count == 1 and all(result.seconds is None for result in outcome.done.values()):
        return Completed(name="Skipped", message=f"no unit needs this step{leased}", data=left)
    return Completed(message=plural(len(left.units), "unit") + leased, data=left)


def _group_after(group: MoveGroup, outcome: GroupOutcome) -> MoveGroup:
    return group.after_step(outcome.remaining, outcome.failed, outcome.leased)


@task(name="take receipts", task_run_name="take receipts", **PLAN)
def take_receipts(move_ids: Sequence[int]) -> tuple[list[Receipt], SpaceUsage | None]:
    """Return a summary of each move's result or progress, in the given order, and the dataset's disk usage."""
    with open_task_stores() as stores:
        receipts = lifecycle.take_receipts(stores, move_ids)
        dataset = stores.policies.dataset(receipts[0].unit.dataset) if receipts else None
        return receipts, space.read_usage(stores, dataset) if dataset else None
