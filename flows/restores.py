"""The Prefect flow that requests objects from S3 Deep Archive, and reports when they become readable.

S3 takes hours to restore an object. Instead of making a worker wait, each scheduled run checks the progress once.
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
    """Report finished restores from S3 Deep Archive, and request new restores if a dataset or prefix is given.

    Each object that became readable is reported once, by the event `tiering.object.available` and in the artifact
    `restores-changed`. You can safely run the flow again.

    Args:
        dataset: Restore this dataset's objects from Deep Archive.
        begin: Include only the objects whose time range ends after this time.
        end: Include only the objects whose time range starts before this time.
        prefix: Restore the objects whose S3 keys start with this prefix, in any dataset.
        days: Keep the restored objects readable for this many days.
        speed: Choose how fast S3 restores the objects, "Standard" (12 hours) or the cheaper "Bulk" (48 hours).
        at: Treat this as the current time. Changes are real and happen now. The time must include a time zone. It does
            not schedule the run.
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
