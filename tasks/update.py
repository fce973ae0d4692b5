"""The Prefect task that updates a dataset's rows, including moved rows, and the artifact with its row counts."""

from __future__ import annotations

from collections.abc import Sequence
from datetime import datetime
from typing import TYPE_CHECKING

from prefect import get_run_logger, task

from tasks.artifacts import artifact_key, publish_table
from tasks.options import EFFECT
from tasks.stores import open_task_stores
from tiering import corrections
from tiering.lifecycle import integrity, planning
from tiering.model.text import plural

if TYPE_CHECKING:
    from tiering.corrections import UpdateStatement
    from tiering.corrections.plan import Deleted


def build_statement(
    dataset: str,
    assignments: Sequence[str],
    where: str,
    reason: str,
    fire: Sequence[str] = (),
    suppress: Sequence[str] = (),
    skipped_rows: str | None = None,
) -> UpdateStatement:
    """Build an `UpdateStatement` from a flow run's parameters; raise BadArgument if they are invalid."""
    expressions = corrections.parse_assignments(dataset, assignments)
    triggers = corrections.TriggerChoice(tuple(fire), tuple(suppress))
    choice = corrections.SkippedRows(skipped_rows) if skipped_rows else None
    return corrections.UpdateStatement(expressions, where, reason, triggers, choice)


@task(name="update rows", task_run_name="update {dataset}", **EFFECT)
def update_rows(
    dataset: str, statement: UpdateStatement, rows_max: int | None, now: datetime, owner: str, dry_run: bool
) -> Deleted:
    """Select and update the rows in one task, because their keys stay in memory. A retry continues the update."""
    with open_task_stores() as stores:
        target = planning.require_dataset(stores, dataset)
        if dry_run:
            integrity.warn_if_diverged(stores)
            selected = corrections.select_update(stores, target, statement, now)
            get_run_logger().info("The SQL was evaluated with %s.", selected.search.settings.used)
            return selected.rows.summary()
        return corrections.update_rows(
            stores, corrections.select_update(stores, target, statement, now, rows_max), now, owner
        )


def show_updated(result: Deleted, dry_run: bool) -> str:
    """Publish the number of updated rows in each time range, and return a summary.

    Row values are left out, because an erasure of personal data could not remove them from Prefect.
    """
    rows = [{"unit": unit.unit, "tier": str(unit.tier), "rows": unit.row_count} for unit in result.units]
    text = f"{plural(result.row_count, 'row')} {'would be updated' if dry_run else 'updated'}"
    if result.number:
        text += f" as update {result.number}"
    publish_table(rows, artifact_key("update", result.dataset), f"{text}.")
    return text
