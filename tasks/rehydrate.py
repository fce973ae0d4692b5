"""Prefect tasks for `tiering rehydrate`, which temporarily copies rows from S3 into the warm database for faster
reads.
"""

from __future__ import annotations

from collections.abc import Sequence
from datetime import datetime
from typing import TYPE_CHECKING

from prefect import get_run_logger, task

from tasks.artifacts import artifact_key, publish_table
from tasks.options import EFFECT
from tasks.stores import open_task_stores
from tiering.lifecycle import maintenance, planning
from tiering.model.text import plural
from tiering.policy.spans import add_span, parse_span

if TYPE_CHECKING:
    from tiering.lifecycle.maintenance import RehydrationResult
    from tiering.lifecycle.plan import RequestedUnit


def expiry_of_copies(now: datetime, keep_for: str) -> datetime:
    """Return the time at which temporary copies made now will be dropped. Raises an error if `keep_for` is not a
    duration.
    """
    return add_span(now, parse_span(keep_for))


@task(name="find cold units", task_run_name="find cold units of {dataset}", **EFFECT)
def find_units(dataset: str, begin: datetime, end: datetime) -> tuple[RequestedUnit, ...]:
    """Decide which time ranges between `begin` and `end` must be copied from S3, and prepare the warm table for
    them.
    """
    with open_task_stores() as stores:
        return maintenance.prepare_rehydration(stores, planning.require_dataset(stores, dataset), begin, end)


@task(name="rehydrate unit", task_run_name="rehydrate {request.unit.name}", **EFFECT)
def rehydrate_unit(request: RequestedUnit, now: datetime, until: datetime, owner: str) -> RehydrationResult:
    """Create a temporary warm copy of one cold time range, or extend the existing copy's lifetime.

    If the range's file is archived, request its restore from S3 instead.
    """
    with open_task_stores() as stores:
        dataset = planning.require_dataset(stores, request.unit.dataset)
        result = maintenance.rehydrate_unit(stores, dataset, request, now, until, owner)
    get_run_logger().info("%s: %s %s", request.unit, result.state, result.text)
    return result


def show_rehydrated(dataset: str, units: Sequence[RehydrationResult]) -> None:
    """Publish a table that shows, for each time range, whether a temporary copy was created, extended or requested."""
    rows = [
        {
            "unit": str(result.unit),
            "state": result.state,
            "rows": result.row_count,
            "until": result.until.isoformat() if result.until else "",
            "what": result.text,
        }
        for result in units
    ]
    publish_table(rows, artifact_key("rehydrate", dataset), f"{plural(len(rows), 'unit')} of {dataset}")
