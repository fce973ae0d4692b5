"""The flow that copies a range of cold rows into the warm tier, as temporary read copies."""

from __future__ import annotations

from typing import Any

from prefect.task_runners import TaskRunner, ThreadPoolTaskRunner
from pydantic import AwareDatetime

import tasks.rehydrate
from flows.runs import conclude_run, flow, name_run, owner, run_now
from tasks.stages import after, problems_of, results_of, run_stage
from tiering.model.results import FlowResult
from tiering.model.text import plural

RUNNER: TaskRunner[Any] = ThreadPoolTaskRunner(max_workers=1)
"""One unit at a time, because each is decoded in memory and locks the warm table."""


@flow(name="rehydrate", flow_run_name=name_run, task_runner=RUNNER)
def rehydrate(
    dataset: str, begin: AwareDatetime, end: AwareDatetime, keep_for: str = "7d", at: AwareDatetime | None = None
) -> FlowResult:
    """Create read copies of a range's cold units in the warm tier. Another run extends and completes them.

    If objects are in Deep Archive, their restore is requested and the run ends as **Waiting for restores**. A later
    run resumes from there.

    Args:
        dataset: the dataset to read.
        begin: start of the range; whole units are copied.
        end: end of the range, exclusive.
        keep_for: how long to keep the copies: `7d`, `12h`, `1mo`.
        at: pretend it is this time. It needs a time zone, and does not schedule the run.
    """
    now = run_now(at)
    until = tasks.rehydrate.expiry_of_copies(now, keep_for)
    found = run_stage(tasks.rehydrate.find_units, dataset, begin, end)
    rehydrated = {
        str(request.unit): after(found).submit(tasks.rehydrate.rehydrate_unit, request, now, until, owner())
        for request in found.result
    }

    results = results_of(rehydrated.values())
    problems = problems_of(rehydrated)
    tasks.rehydrate.show_rehydrated(dataset, results)
    waiting = [result for result in results if result.state == "waiting"]
    readable = sum(unit.until is not None for unit in results)
    summary = f"{plural(readable, 'unit')} readable in the warm tier"
    if waiting:
        summary += f"; {len(waiting)} waiting: {waiting[0].text}"
    return conclude_run(FlowResult(summary, readable, problems), "Waiting for restores" if waiting else "Completed")
