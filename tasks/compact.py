"""The Prefect task and artifact for compaction."""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING

from prefect import task

from tasks.artifacts import artifact_key, publish_table
from tasks.options import EFFECT
from tasks.stores import opened
from tiering.model.text import plural

if TYPE_CHECKING:
    from tiering.lifecycle.maintenance.compact import CompactionResult


@task(name="compact files", task_run_name="compact {dataset}", **EFFECT)
def compact_dataset(dataset: str, owner: str, dry_run: bool) -> list[CompactionResult]:
    """Compact a dataset's small lake files, or list what would be compacted."""
    from tiering.lifecycle import install
    from tiering.lifecycle.maintenance import compact
    from tiering.lifecycle.planning import survey

    with opened() as stores:
        if not dry_run:
            install.install_schemas(stores)
        return compact.compact(stores, survey.dataset_named(stores, dataset), owner, dry_run=dry_run)


def show_compacted(joined: Sequence[CompactionResult], dry_run: bool) -> str:
    """Publish the compacted files, and return a summary."""
    rows = [
        {
            "dataset": one.dataset,
            "from": one.begin.isoformat(),
            "to": one.end.isoformat(),
            "files": one.files,
            "rows": one.row_count,
            "bytes before": one.bytes_before,
            "bytes after": one.bytes_after,
        }
        for one in joined
    ]
    text = f"{plural(sum(one.files for one in joined), 'file')} {'would become' if dry_run else 'became'} {len(joined)}"
    publish_table(rows, artifact_key("compact", "all"), f"{text}.")
    return text
