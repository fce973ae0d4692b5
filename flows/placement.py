"""The Prefect flow that keeps frequently read data in its tier longer, and lets rarely read data leave sooner.

This flow moves no data. It only shifts the dates on which datasets and their time ranges become due to move, within the
bounds that the policy sets. The next run of a move flow uses the new dates.
"""

from __future__ import annotations

from typing import Any

from prefect import get_run_logger
from prefect.task_runners import TaskRunner, ThreadPoolTaskRunner
from pydantic import AwareDatetime

from flows.runs import conclude_run, flow, name_run, owner, run_now
from tasks.lifecycle import choose_datasets
from tasks.parameters import run_scope
from tasks.placement import place_dataset, show_placement
from tasks.stages import after, problems_of, results_of, run_stage
from tiering.model.results import FlowResult
from tiering.model.text import plural

RUNNER: TaskRunner[Any] = ThreadPoolTaskRunner(max_workers=1)
"""One dataset at a time, because each may install tables."""


@flow(name="placement", flow_run_name=name_run, task_runner=RUNNER)
def placement(
    data_class: str | None = None,
    dataset: str | None = None,
    at: AwareDatetime | None = None,
    dry_run: bool = False,
) -> FlowResult:
    """Make moves happen earlier or later, depending on how often the data is read, its age and its importance.

    Args:
        data_class: Include only the datasets of this data class. The default is the deployment's class, or all classes
            if the deployment has no class.
        dataset: Limit the run to this dataset.
        at: Treat this as the current time. Changes are real and happen now. The time must include a time zone. It does
            not schedule the run.
        dry_run: Show how each decision is calculated, without saving the decisions.
    """
    chosen = run_stage(choose_datasets, *run_scope(data_class, dataset))
    datasets = chosen.result
    if not datasets:
        return conclude_run(FlowResult("nothing to do: no such dataset moves between tiers"), "Skipped")
    placed = {name: after(chosen).submit(place_dataset, name, run_now(at), owner(), dry_run) for name in datasets}

    date_count = 0
    for result in results_of(placed.values()):
        show_placement(result)
        date_count += result.shifts_changed
        get_run_logger().info(
            "%s: %s; %d dates changed", result.outcome.dataset, result.outcome.heat, result.shifts_changed
        )
    summary = "dry run, nothing was changed" if dry_run else f"{plural(date_count, 'date')} changed"
    return conclude_run(FlowResult(summary, date_count, problems_of(placed)))
