"""The flow that requests restores of archived objects, and reports when they become readable.

A restore takes hours, so no worker waits for it: each scheduled run polls once.
"""

from __future__ import annotations

from pydantic import AwareDatetime

import tasks.restores
from flows.runs import conclude_run, flow, name_run, owner, run_now
from tiering.model.results import FlowResult
from tiering.model.text import plural


@flow(name="rehydrate-objects", flow_run_name=name_run)
def rehydrate_objects(
    dataset: str | None = None,
    begin: AwareDatetime | None = None,
    end: AwareDatetime | None = None,
    prefix: str = "",
    days: int = 7,
    speed: str = "Standard",
    at: AwareDatetime | None = None,
) -> FlowResult:
    """Request restores for a dataset or prefix, if one is given, and report the restores that have completed.

    Each object that became readable is reported once, by the event `tiering.object.available` and in the artifact
    `restores-changed`. The flow is idempotent.

    Args:
        dataset: restore this dataset's objects from Deep Archive.
        begin: only units that end after this time.
        end: only units that begin before this time.
        prefix: restore the objects with this key prefix, of any dataset.
        days: how long the restored objects stay readable.
        speed: "Standard" (12 hours) or "Bulk" (48 hours, cheapest).
        at: pretend it is this time. It needs a time zone, and does not schedule the run.
    """
    now = run_now(at)
    requested = []
    if dataset or prefix or begin or end:
        requested = tasks.restores.request_restores(dataset, begin, end, prefix, now, owner(), days, speed)
        tasks.restores.show_requested(requested)
    changes = tasks.restores.poll_restores(now, owner())
    tasks.restores.report_changes(changes)
    ready = sum(change.record.restore_state.value == "AVAILABLE" for change in changes)
    expected = [record.ready_at for record in requested if record.ready_at]
    until = f", the last ready about {max(expected):%Y-%m-%d %H:%M}Z" if expected else ""
    summary = f"{plural(len(requested), 'restore')} requested{until}; {ready} became readable"
    return conclude_run(FlowResult(summary, len(requested)))
