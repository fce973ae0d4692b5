"""The flow that updates the rows of a table in every tier."""

from __future__ import annotations

from typing import Literal

from pydantic import AwareDatetime

import tasks.update
from flows.runs import conclude_run, flow, name_run, owner, run_now
from tasks.stages import run_stage
from tiering.model.results import FlowResult


@flow(name="update", flow_run_name=name_run)
def update(
    dataset: str,
    assignments: list[str],
    where: str,
    reason: str = "",
    max_rows: int | None = None,
    dry_run: bool = False,
    at: AwareDatetime | None = None,
    fire: list[str] | None = None,
    suppress: list[str] | None = None,
    skipped_rows: Literal["leave", "change"] | None = None,
) -> FlowResult:
    """Update the rows of a table that satisfy a condition. A run with the same parameters continues one that failed.

    Prefect keeps the parameters, and an erasure does not reach them. To name a person, use `tiering update`.

    Args:
        dataset: the table to update.
        assignments: one `column = expression` for each column.
        where: which rows, as after WHERE in SQL.
        reason: for the audit trail. To apply a finished update once more, give another one.
        max_rows: change nothing if more rows satisfy the condition.
        dry_run: publish the number of rows in each unit, and change nothing.
        at: pretend it is this time. It needs a time zone, and does not schedule the run.
        fire: triggers that only set a column to the current time, or `all`. The update sets that column in every tier.
        suppress: triggers and rules that do not run, or `all`.
        skipped_rows: what to do with rows that the undo of an earlier update had to skip. Without it, they are refused.
    """
    statement = tasks.update.build_statement(
        dataset, assignments, where, reason, fire or (), suppress or (), skipped_rows
    )
    result = run_stage(tasks.update.update_rows, dataset, statement, max_rows, run_now(at), owner(), dry_run).result
    return conclude_run(FlowResult(tasks.update.show_updated(result, dry_run), result.row_count))
