"""Rehydration as Prefect tasks, and the artifact that says what came back."""

from __future__ import annotations

from collections.abc import Sequence
from datetime import datetime
from typing import TYPE_CHECKING

from prefect import task

from tasks.artifacts import artifact_key, publish_table
from tasks.options import EFFECT, PLAN
from tasks.stores import opened

if TYPE_CHECKING:
    from tiering.lifecycle.plan.rehydrate import RequestedUnit
    from tiering.lifecycle.rehydrate import Rehydrated


@task(name="find cold units", task_run_name="find cold units of {dataset}", **PLAN)
def find_wishes(dataset: str, begin: datetime, end: datetime) -> tuple[RequestedUnit, ...]:
    """Say what is to be done for each unit of the range. Writes nothing."""
    from tiering.lifecycle import moves as lifecycle
    from tiering.lifecycle import rehydrate

    with opened() as stores:
        return rehydrate.preview(stores, lifecycle.dataset_named(stores, dataset), begin, end)


@task(name="prepare rehydration", task_run_name="prepare {dataset}", **EFFECT)
def prepare(dataset: str) -> None:
    """Bring the warm table's columns up to date before rows are put beside it."""
    from tiering.lifecycle import install
    from tiering.lifecycle import moves as lifecycle

    with opened() as stores:
        install.install_dataset(stores, lifecycle.dataset_named(stores, dataset))


@task(name="bring unit", task_run_name="bring {subject}", **EFFECT)
def bring_unit(subject: str, wish: RequestedUnit, now: datetime, keep_for: str, owner: str) -> Rehydrated:
    """Make or extend the read copy of one unit, or ask for the restore of its object."""
    from tiering.lifecycle import moves as lifecycle
    from tiering.lifecycle import rehydrate
    from tiering.policy.spans import add, parse_span

    with opened() as stores:
        dataset = lifecycle.dataset_named(stores, wish.unit.dataset)
        return rehydrate.rehydrate_unit(stores, dataset, wish, now, add(now, parse_span(keep_for)), owner)


def show_brought(dataset: str, brought: Sequence[Rehydrated]) -> None:
    """Publish what was done for each unit."""
    rows = [
        {
            "unit": str(one.unit),
            "state": one.state,
            "rows": one.row_count,
            "until": one.until.isoformat() if one.until else "",
            "what": one.text,
        }
        for one in brought
    ]
    publish_table(rows, artifact_key("rehydrate", dataset), f"{len(rows)} units of {dataset}")
