"""Prefect tasks that compact small Parquet files on S3 into larger files, and publish the result."""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING

from prefect import task

from tasks.artifacts import artifact_key, publish_table
from tasks.options import EFFECT
from tasks.stores import open_task_stores
from tiering import lifecycle
from tiering.lifecycle import integrity, maintenance, planning
from tiering.model.text import plural

if TYPE_CHECKING:
    from tiering.lifecycle.maintenance import CompactionResult


@task(name="prepare compaction", task_run_name="prepare", **EFFECT)
def prepare(dry_run: bool) -> None:
    """Create or migrate Tiering's metadata tables. A dry run changes nothing, and only warns if a database was
    restored.
    """
    with open_task_stores() as stores:
        if dry_run:
            integrity.warn_if_diverged(stores)
        else:
            lifecycle.install_schemas(stores)


@task(name="compact files", task_run_name="compact {dataset}", **EFFECT)
def compact_dataset(dataset: str, owner: str, dry_run: bool) -> list[CompactionResult]:
    """Compact a dataset's small Parquet files into larger ones. With `dry_run`, only list what would be compacted."""
    with open_task_stores() as stores:
        return maintenance.compact_dataset(stores, planning.require_dataset(stores, dataset), owner, dry_run=dry_run)


def show_compacted(results: Sequence[CompactionResult], dry_run: bool) -> str:
    """Publish the compacted files, and return a summary."""
    rows = [
        {
            "dataset": result.dataset,
            "from": result.begin.isoformat(),
            "to": result.end.isoformat(),
            "files": result.files,
            "rows": result.row_count,
            "bytes before": result.bytes_before,
            "bytes after": result.bytes_after,
        }
        for result in results
    ]
    file_count = sum(result.files for result in results)
    text = f"{plural(file_count, 'file')} {'would become' if dry_run else 'became'} {len(results)}"
    publish_table(rows, artifact_key("compact", "all"), f"{text}.")
    return text
