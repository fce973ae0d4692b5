"""Prefect tasks for moves. Each opens the stores, calls the library and returns a small value."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from dataclasses import replace
from datetime import datetime
from typing import TYPE_CHECKING, Any, TypeAlias

from prefect import State, get_run_logger, runtime, task
from prefect.states import Completed, Failed

from tasks import report
from tasks.options import EFFECT, PLAN
from tasks.stores import open_task_stores
from tiering.context import load_policies, select_datasets
from tiering.context import reuse_stores as reuse_stores
from tiering.errors import StoreUnavailable
from tiering.lifecycle.plan.steps import MoveGroup as MoveGroup
from tiering.lifecycle.plan.steps import MoveStep, StepFailed, group_moves
from tiering.lifecycle.plan.steps import group_of as group_of
from tiering.model import Plan, Receipt, Transition
from tiering.model.space import BudgetWait, SpaceUsage
from tiering.model.text import plural
from tiering.policy.kinds import rules_of
from tiering.policy.usage import MONGODB
from tiering.settings import load_settings

if TYPE_CHECKING:
    from tiering.lifecycle.steps import GroupOutcome

NAMED_MAX = 5

Problems = dict[str, str]
"""Error messages by unit or dataset name."""

Upstream: TypeAlias = Any
"""A step's input: a `MoveGroup`, or the step before in `allow_failure`, which resolves to its group or error."""


@task(name="choose datasets", task_run_name="choose datasets", **PLAN)
def choose_datasets(data_class: str | None, dataset: str | None) -> tuple[str, ...]:
    """Return the names of the datasets that a run covers; none for a class whose datasets never move.

    Without MongoDB, a run that also covers tables or files leaves out the datasets of documents.
    """
    settings = load_settings()
    policies = load_policies(settings.policies)
    if dataset is None and any(
        item.name == data_class and not policies.of_class(item.name) for item in policies.classes
    ):
        return ()
    datasets = select_datasets(policies, dataset, data_class)
    documents = [] if settings.hot_mongo_url else [d.name for d in datasets if MONGODB in rules_of(d).needs]
    if not 0 < len(documents) < len(datasets):
        return tuple(d.name for d in datasets)
    get_run_logger().warning("left out, because TIERING_HOT_MONGO_URL is not set: %s", ", ".join(documents))
    return tuple(d.name for d in datasets if d.name not in documents)


def transition_rounds(dataset: str, transitions: Sequence[Transition]) -> list[tuple[Transition, ...]]:
    """List the transitions that a run plans for a dataset, one round after the other."""
    from tiering.lifecycle.plan.moves import plan_rounds

    [definition] = (d for d in select_datasets(load_policies(load_settings().policies), dataset) if d.name == dataset)
    return plan_rounds(definition, transitions)


def datasets_blocked_by(error: Exception, dataset: str, other_names: Sequence[str]) -> list[str]:
    """List the other datasets that would meet the same error: a server is down that the same kind of dataset needs."""
    if not (isinstance(error, StoreUnavailable) and error.store):
        return []
    forms = {spec.name: spec.form for spec in load_policies(load_settings().policies).datasets}
    return [name for name in other_names if forms.get(name) is forms.get(dataset)]


@task(name="prepare dataset", task_run_name="prepare {dataset}", **EFFECT)
def prepare_dataset(dataset: str, now: datetime, owner: str) -> None:
    """Create the dataset's supporting tables and finish what a crashed run left incomplete."""
    from tiering.lifecycle import api as lifecycle
    from tiering.lifecycle import install
    from tiering.lifecycle.retention import unusual_expiry

    with open_task_stores() as stores:
        install.install_schemas(stores)
        definition = lifecycle.require_dataset(stores, dataset)
        install.install_dataset(stores, definition)
        install.prepare_units(stores, definition, now)
        unusual_expiry.record_retention(stores, definition)
        lifecycle.finish_interrupted_moves(stores, definition, now, owner)
        if warning := lifecycle.check_conflicts(stores, definition, now, owner):
            get_run_logger().warning(warning)


@task(name="plan moves", task_run_name="plan {dataset}", **PLAN)
def plan_moves(dataset: str, now: datetime, transitions: Sequence[Transition], warns: bool = False) -> Plan:
    """Plan the moves that are due. Read-only. With `warns`, log a warning if the stores have diverged."""
    from tiering.lifecycle import api as lifecycle
    from tiering.lifecycle.integrity import marks

    with open_task_stores() as stores:
        if warns:
            marks.warn_if_diverged(stores)
        return lifecycle.plan_dataset(stores, lifecycle.require_dataset(stores, dataset), now, transitions)


@task(name="begin moves", task_run_name="begin moves of {plan.dataset}", **EFFECT)
def begin_moves(plan: Plan, now: datetime, owner: str, lanes: int) -> list[MoveGroup]:
    """Record the plan's moves that fit into the budgets, and return them in groups for that many parallel `lanes`."""
    from tiering.lifecycle.retention import unusual_expiry
    from tiering.lifecycle.space.budget import begin_wave

    with open_task_stores() as stores:
        wave = begin_wave(stores, plan)
        if warning := unusual_expiry.format_warning(stores, [*wave.values()]):
            get_run_logger().warning("%s", warning)
    return [MoveGroup({wave[move]: move.unit for move in moves}, now, owner) for moves in group_moves([*wave], lanes)]


@task(name="defer moves", task_run_name="defer moves of {plan.dataset}", **EFFECT)
def defer_moves(plan: Plan) -> BudgetWait:
    """Leave moves that fit into no budget to a later run, and say why."""
    from tiering.lifecycle.space.budget import record_wait

    with open_task_stores() as stores:
        wait = record_wait(stores, plan)
    get_run_logger().warning("%s: %s", wait.dataset, wait.text)
    return wait


def begin_waves(
    plan: Plan, now: datetime, owner: str, lanes: int, waits: list[BudgetWait]
) -> Iterator[list[MoveGroup]]:
    """Begin each wave when the caller has run the one before. If moves remain, append the reason to `waits`."""
    plan = replace(plan, stays=())
    while plan.moves and (groups := begin_moves(plan, now, owner, lanes)):
        yield groups
        begun_units = {unit for group in groups for unit in group.units.values()}
        plan = replace(plan, moves=tuple(move for move in plan.moves if move.unit not in begun_units))
    if plan.moves:
        waits.append(defer_moves(plan))


def _task_run_namer(step: MoveStep) -> Callable[..., str]:
    """Name a step's task run after its units: `copy 40 units of market_bars, 2024-01-03 … 2024-02-11`."""

    def name(parameters: dict[str, Any]) -> str:
        return f"{step} {group_of(parameters['group']).name}"

    return name


@task(name="seal units", task_run_name=_task_run_namer(MoveStep.SEAL), **EFFECT)
def seal(group: Upstream) -> State[MoveGroup]:
    """Block writes to the units' rows."""
    return _run_group_step(MoveStep.SEAL, group_of(group))


@task(name="check units", task_run_name=_task_run_namer(MoveStep.CHECK), **EFFECT)
def check(group: Upstream) -> State[MoveGroup]:
    """Run each unit's checkpoint, and quarantine the units that fail it. An export is written in the same pass."""
    return _run_group_step(MoveStep.CHECK, group_of(group))


@task(name="copy units", task_run_name=_task_run_namer(MoveStep.COPY), **EFFECT)
def copy(group: Upstream) -> State[MoveGroup]:
    """Write each unit's new copy, which readers do not see yet, unless the check step has written it."""
    return _run_group_step(MoveStep.COPY, group_of(group))


@task(name="verify units", task_run_name=_task_run_namer(MoveStep.VERIFY), **EFFECT)
def verify(group: Upstream) -> State[MoveGroup]:
    """Compare each new copy with its source."""
    return _run_group_step(MoveStep.VERIFY, group_of(group))


@task(name="commit units", task_run_name=_task_run_namer(MoveStep.COMMIT), **EFFECT)
def commit(group: Upstream) -> State[MoveGroup]:
    """Make each new copy the authoritative one, and leave the old one to the sweep."""
    return _run_group_step(MoveStep.COMMIT, group_of(group))


def _run_group_step(step: MoveStep, group: MoveGroup) -> State[MoveGroup]:
    """Run one step for a group, and return the task's state with the units that go on.

    Raises:
        StepFailed: the step failed for a unit. A retry repeats only the unfinished work.
    """
    from tiering.lifecycle.steps import UnitsFailed, run_step

    if not group.units:
        return Completed(name="Skipped", message="no unit is left for this step", data=group.after_step((), {}, {}))
    try:
        with open_task_stores() as stores:
            outcome = run_step(stores, step, tuple(group.units), group.now, group.owner, report.show_quarantine)
    except UnitsFailed as exc:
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


def abbreviate(names: Sequence[str]) -> str:
    """List the first few names, for a state's message."""
    return ", ".join(names[:NAMED_MAX]) + (", …" if len(names) > NAMED_MAX else "")


@task(name="take receipts", **PLAN)
def take_receipts(move_ids: Sequence[int]) -> tuple[list[Receipt], SpaceUsage | None]:
    """Read the result or the progress of one dataset's moves, in the given order, and its disk space after them."""
    from tiering.lifecycle import api as lifecycle
    from tiering.lifecycle.space.reclaim import read_usage

    with open_task_stores() as stores:
        receipts = lifecycle.read_receipts(stores, move_ids)
        dataset = stores.policies.dataset(receipts[0].unit.dataset) if receipts else None
        return receipts, read_usage(stores, dataset) if dataset else None
