"""The flow that compacts small lake files, so that Iceberg readers open fewer."""

from __future__ import annotations

from typing import Any

from prefect import flow
from prefect.task_runners import TaskRunner, ThreadPoolTaskRunner
from pydantic import AwareDatetime

import tasks.compact
from flows.runs import conclude_run, inherits_parameters, name_run, owner
from tasks.lifecycle import choose_datasets
from tasks.outcomes import error_of, states_of
from tiering.model.results import FlowResult

RUNNER: TaskRunner[Any] = ThreadPoolTaskRunner(max_workers=1)
"""One dataset at a time, because compaction sorts in memory."""


@inherits_parameters
@flow(name="compact", flow_run_name=name_run, task_runner=RUNNER)
def compact(
    data_class: str | None = None,
    dataset: str | None = None,
    at: AwareDatetime | None = None,
    dry_run: bool = False,
) -> FlowResult:
    """Compact adjacent small lake files, one dataset at a time. A failure in one dataset does not stop the others.

    Args:
        data_class: only the datasets of this class. Default: the deployment's class, or else all.
        dataset: only this dataset.
        at: used only in the run's name; compaction does not depend on time.
        dry_run: publish what would be compacted, and change nothing.
    """
    datasets = choose_datasets(data_class, dataset)
    if not datasets:
        return conclude_run(FlowResult("nothing to do: no such dataset moves between tiers"), "Skipped")
    tasks.compact.prepare(dry_run)
    futures = tasks.compact.compact_dataset.map(datasets, owner(), dry_run)

    results = []
    problems = {}
    for name, state in zip(datasets, states_of(futures), strict=True):
        if state.is_completed():
            results += state.result()
        else:
            problems[name] = error_of(state)
    summary = tasks.compact.show_compacted(results, dry_run)
    return conclude_run(FlowResult(summary, len(results), problems))
