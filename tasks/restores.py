"""Prefect tasks that retrieve objects from S3 Deep Archive, and report when an object becomes readable."""

from __future__ import annotations

from collections.abc import Sequence
from datetime import datetime
from typing import TYPE_CHECKING

from prefect import task
from prefect.events import emit_event

from tasks.artifacts import artifact_key, format_time_cell, publish_table
from tasks.options import EFFECT
from tasks.stores import open_task_stores
from tiering import lifecycle
from tiering.lifecycle import lake, planning
from tiering.model.text import plural

if TYPE_CHECKING:
    from tiering.lifecycle.lake import RestoreChange
    from tiering.stores.ledger.objects import ObjectRecord

AVAILABLE_EVENT = "tiering.object.available"
GONE_EVENT = "tiering.object.archived-again"


@task(name="request restores", **EFFECT)
def request_restores(
    dataset: str | None,
    begin: datetime | None,
    end: datetime | None,
    prefix: str,
    now: datetime,
    owner: str,
    days: int,
    speed: str,
) -> list[ObjectRecord]:
    """Request the restore of the Deep Archive objects of a dataset, a range or a prefix."""
    lake.require_selection(dataset, prefix)
    with open_task_stores() as stores:
        definition = planning.require_dataset(stores, dataset) if dataset else None
        objects = lake.find_restorable(stores, dataset=definition, begin=begin, end=end, prefix=prefix)
        return lake.request_restores(stores, objects, now, owner, days=days, speed=speed)


@task(name="poll restores", **EFFECT)
def poll_restores(now: datetime, owner: str) -> list[RestoreChange]:
    """Check once whether the requested restores from S3 Deep Archive have finished, and return the changes."""
    with open_task_stores() as stores:
        lifecycle.install_schemas(stores)
        return lake.poll_restores(stores, now, owner)


def report_changes(changes: Sequence[RestoreChange]) -> None:
    """Emit a Prefect event for each Deep Archive restore whose state has changed, and publish a table of the
    changes.
    """
    for change in changes:
        record = change.record
        payload = {"dataset": record.dataset, "unit": record.begin.isoformat(), "until": format_time_cell(record.until)}
        event = AVAILABLE_EVENT if record.restore_state.value == "AVAILABLE" else GONE_EVENT
        emit_event(event, {"prefect.resource.id": f"tiering.object.{record.location}"}, payload=payload)
    if changes:
        _show_restores(
            "restores-changed", [change.record for change in changes], f"{plural(len(changes), 'restore')} changed."
        )


def show_requested(records: Sequence[ObjectRecord]) -> None:
    """Publish the requested restores, and when each is expected."""
    if records:
        _show_restores("restores-requested", records, f"{plural(len(records), 'restore')} requested.")


def _show_restores(key: str, records: Sequence[ObjectRecord], text: str) -> None:
    rows = [
        {
            "object": record.location,
            "dataset": record.dataset,
            "state": record.restore_state.value or "archived",
            "ready about": format_time_cell(record.ready_at),
            "until": format_time_cell(record.until),
        }
        for record in records
    ]
    publish_table(rows, artifact_key(key), text)
