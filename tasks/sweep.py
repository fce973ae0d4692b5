"""The Prefect task of the sweep."""

from __future__ import annotations

from datetime import datetime
from typing import TYPE_CHECKING

from prefect import task

from tasks.options import EFFECT
from tasks.stores import open_task_stores
from tiering import lifecycle

if TYPE_CHECKING:
    from tiering.lifecycle import SweepResult


@task(name="sweep copies", **EFFECT)
def sweep_copies(now: datetime, owner: str, dry_run: bool) -> list[SweepResult]:
    """Delete, or only list, superseded copies past their undo window and the leftovers of crashed runs."""
    with open_task_stores() as stores:
        return lifecycle.run_sweep(stores, now, owner, dry_run=dry_run)
