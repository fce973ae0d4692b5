"""The Prefect flow that temporarily copies a time range of rows from S3 into the warm database, for faster reads."""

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
    """Cache rows from S3 in the warm tier for faster reads. Running it again keeps the copies longer.

    If objects are in Deep Archive, their restore is requested and the run ends as **Waiting for restores**. A later run
    creates the missing copies.

    Args:
        dataset: The dataset whose rows to cache.
        begin: Copy the rows from this time on. Tiering copies whole time ranges (units), so it may copy more rows.
        end: Copy the rows up to, but not including, this time.
        keep_for: Keep the temporary copies for this long, such as `12h`, `7d` or `1mo`.
        at: Treat this as the current time. Changes are real and happen now. The time must include a time zone. It does
            not schedule the run.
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
