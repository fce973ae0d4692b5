"""The flow that compacts small lake files, so that Iceberg readers open fewer."""

from __future__ import annotations

from prefect import State, flow
from prefect.states import Completed, Failed
from pydantic import AwareDatetime

from flows.lifecycle import name_run, owner
from tasks import compact as tasks
from tasks.lifecycle import choose_datasets


@flow(name="compact", flow_run_name=name_run)
def compact(
    data_class: str | None = None,
    dataset: str | None = None,
    at: AwareDatetime | None = None,
    dry_run: bool = False,
) -> State[None]:
    """Compact adjacent small lake files, one dataset at a time. A failure in one dataset does not stop the others.

    Args:
        data_class: only the datasets of this class.
        dataset: only this dataset.
        at: used only in the run's name; compaction does not depend on time.
        dry_run: publish what would be compacted, and change nothing.
    """
    joined, problems = [], []
    for name in choose_datasets(data_class, dataset):
        ended = tasks.compact_dataset(name, owner(), dry_run, return_state=True)
        if ended.is_completed():
            joined += ended.result()
        else:
            problems.append(f"{name}: {ended.message}")
    summary = tasks.show_compacted(joined, dry_run)
    if problems:
        return Failed(message=f"{len(problems)} failed; {summary}. {'; '.join(problems[:5])}")
    return Completed(message=summary)
