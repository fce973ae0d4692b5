"""The steps of a unit's life as Prefect tasks: each opens the stores, calls the library, returns a small value."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from datetime import datetime
from typing import TYPE_CHECKING

from prefect import task

import tiering.sql
from tasks import report
from tasks.options import CHAIN, EFFECT, PLAN
from tasks.stores import opened
from tiering.context import load_policies, select_datasets
from tiering.lifecycle.plan.steps import Step, group_moves, name_units
from tiering.model import Plan, Receipt, Transition, Unit
from tiering.settings import load_settings

if TYPE_CHECKING:
    from tiering.lifecycle.steps import Outcome

Problems = dict[str, str]
"""Unit or dataset → what went wrong with it."""


@task(name="choose datasets", **PLAN)
def choose_datasets(data_class: str | None, dataset: str | None) -> tuple[str, ...]:
    """Name the datasets that a run is about. Opens no store."""
    found = select_datasets(load_policies(load_settings().policies), dataset, data_class)
    return tuple(d.name for d in found)


@task(name="prepare dataset", task_run_name="prepare {dataset}", **EFFECT)
def prepare_dataset(dataset: str, now: datetime, owner: str) -> None:
    """Create what the dataset's tables need around them, and settle what a crash left half done."""
    from tiering.lifecycle import install
    from tiering.lifecycle import moves as lifecycle

    with opened() as stores:
        install.install_schemas(stores, tiering.sql.read("rooms"), tiering.sql.read("ledger"))
        found = lifecycle.dataset_named(stores, dataset)
        install.install_dataset(stores, found)
        install.prepare_units(stores, found, now)
        lifecycle.finish_open(stores, found, now, owner)


@task(name="plan moves", task_run_name="plan {dataset}", **PLAN)
def plan_moves(dataset: str, now: datetime, transitions: Sequence[Transition]) -> Plan:
    """Plan what is due. Writes nothing."""
    from tiering.lifecycle import moves as lifecycle

    with opened() as stores:
        return lifecycle.plan_dataset(stores, lifecycle.dataset_named(stores, dataset), now, transitions)


@task(name="begin moves", **EFFECT)
def begin_moves(plan: Plan) -> dict[str, dict[int, Unit]]:
    """Record the plan's moves in the ledger; return groups that take their steps together: name → move → unit."""
    from tiering.lifecycle import moves as lifecycle

    with opened() as stores:
        ids = iter(lifecycle.begin_moves(stores, plan))
    groups = [[move.unit for move in group] for group in group_moves(plan.moves, load_settings().fan_out)]
    return {name_units(units): {next(ids): unit for unit in units} for units in groups}


@task(name="move units", task_run_name="move {subject}", **CHAIN)
def move_units(subject: str, units: Mapping[int, Unit], now: datetime, owner: str) -> tuple[Problems, Problems]:
    """Carry units of one dataset through their steps together.

    Returns:
        Which of them failed, and which were left to another run, each with the reason.
    """
    with opened():
        return _take_steps(units, now, owner)


def _take_steps(units: Mapping[int, Unit], now: datetime, owner: str) -> tuple[Problems, Problems]:
    from tiering.lifecycle.steps import UnitsFailed

    failed: Problems = {}
    left: Problems = {}
    for step, take in STEPS.items():
        if not units:
            break
        try:
            (dataset,) = {unit.dataset for unit in units.values()}
            outcome = take(step, name_units(units.values()), dataset, tuple(units), now, owner)
        except UnitsFailed as exc:
            outcome = exc.outcome
        failed |= {str(units[move_id]): str(error) for move_id, error in outcome.failed.items()}
        left |= {str(units[move_id]): reason for move_id, reason in outcome.left.items()}
        units = {move_id: units[move_id] for move_id in outcome.going_on}
    return failed, left


@task(name="take step", task_run_name="{step} {subject}", **EFFECT)
def take_step(step: Step, subject: str, dataset: str, move_ids: Sequence[int], now: datetime, owner: str) -> Outcome:
    """Take one step with each of the units; tried again, it repeats only what is not done."""
    from tiering.lifecycle import moves as lifecycle
    from tiering.lifecycle.steps import take_group

    with opened() as stores:
        found = lifecycle.dataset_named(stores, dataset)
        return take_group(stores, found, move_ids, step, now, owner, report.show_quarantine)


STEPS = {step: take_step.with_options(name=f"{step} units") for step in Step}
"""A task for each step, so that the UI tells them apart."""


@task(name="take receipts", **PLAN)
def take_receipts(move_ids: Sequence[int]) -> list[Receipt]:
    """Read what the moves did, or how far they came, in the given order."""
    from tiering.lifecycle import moves as lifecycle

    with opened() as stores:
        return lifecycle.receipts(stores, move_ids)
