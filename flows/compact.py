"""The Prefect flow that merges small Parquet files on S3 into larger files, so that queries have fewer to open."""

from __future__ import annotations

from typing import Any

from prefect.task_runners import TaskRunner, ThreadPoolTaskRunner
from pydantic import AwareDatetime

import tasks.compact
from flows.runs import conclude_run, flow, name_run, owner
from tasks.lifecycle import choose_datasets
from tasks.parameters import run_scope
from tasks.stages import after, problems_of, results_of, run_stage
from tiering.model.results import FlowResult

RUNNER: TaskRunner[Any] = ThreadPoolTaskRunner(max_workers=1)
"""One dataset at a time, because compaction sorts in memory."""


@flow(name="compact", flow_run_name=name_run, task_runner=RUNNER)
def compact(
    data_class: str | None = None,
    dataset: str | None = None,
    at: AwareDatetime | None = None,
    dry_run: bool = False,
) -> FlowResult:
    """Combine small Parquet files on S3, one dataset at a time. A failure in one dataset does not stop the others.

    Args:
        data_class: Include only the datasets of this data class. The default is the deployment's class, or all classes
            if the deployment has no class.
        dataset: Limit the run to this dataset.
        at: This time appears only in the name of the run. Changes are real and happen now.
        dry_run: Show what would be done in an artifact, without changing anything.
    """
    chosen = run_stage(choose_datasets, *run_scope(data_class, dataset))
    datasets = chosen.result
    if not datasets:
        return conclude_run(FlowResult("nothing to do: no such dataset moves between tiers"), "Skipped")
    prepared = after(chosen).run(tasks.compact.prepare, dry_run)
    compacted = {
        name: after(prepared).submit(tasks.compact.compact_dataset, name, owner(), dry_run) for name in datasets
    }

    results = [result for dataset_results in results_of(compacted.values()) for result in dataset_results]
    summary = tasks.compact.show_compacted(results, dry_run)
    return conclude_run(FlowResult(summary, len(results), problems_of(compacted)))
