"""The placement flow: frequently read datasets and units stay in a tier longer, rarely read ones leave sooner.

It moves nothing itself. It shifts the due dates that the next lifecycle run uses, within the policy's bounds.
"""

from __future__ import annotations

from typing import Any

from prefect import flow, get_run_logger
from prefect.task_runners import TaskRunner, ThreadPoolTaskRunner
from pydantic import AwareDatetime

from flows.runs import conclude_run, inherits_parameters, name_run, owner, run_now
from tasks.lifecycle import choose_datasets
from tasks.outcomes import error_of, states_of
from tasks.placement import place_dataset, show_placement
from tiering.model.results import FlowResult
from tiering.model.text import plural

RUNNER: TaskRunner[Any] = ThreadPoolTaskRunner(max_workers=1)
"""One dataset at a time, because each may install tables."""


@inherits_parameters
@flow(name="placement", flow_run_name=name_run, task_runner=RUNNER)
def placement(
    data_class: str | None = None,
    dataset: str | None = None,
    at: AwareDatetime | None = None,
    dry_run: bool = False,
) -> FlowResult:
    """Decide from access frequency, age and importance which transitions come earlier or later.

    Args:
        data_class: only the datasets of this class. Default: the deployment's class, or else all.
        dataset: only this dataset.
        at: pretend it is this time. It needs a time zone, and does not schedule the run.
        dry_run: publish the terms of every score, and record nothing.
    """
    datasets = choose_datasets(data_class, dataset)
    if not datasets:
        return conclude_run(FlowResult("nothing to do: no such dataset moves between tiers"), "Skipped")
    futures = place_dataset.map(datasets, run_now(at), owner(), dry_run)

    date_count = 0
    problems = {}
    for name, state in zip(datasets, states_of(futures), strict=True):
        if not state.is_completed():
            problems[name] = error_of(state)
            continue
        result = state.result()
        show_placement(result)
        date_count += result.shifts_changed
        get_run_logger().info("%s: %s; %d dates changed", name, result.outcome.heat, result.shifts_changed)
    summary = "dry run, nothing was changed" if dry_run else f"{plural(date_count, 'date')} changed"
    return conclude_run(FlowResult(summary, date_count, problems))
