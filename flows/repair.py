"""The Prefect flow that restores accidentally deleted or changed rows from a backup, once an operator approves."""

from __future__ import annotations

from contextlib import ExitStack

from pydantic import AwareDatetime

import tasks.repair
from flows.runs import cancel_unapproved, conclude_run, failed, flow, name_run_as, owner
from tasks.approval import request_approval
from tasks.stages import after, run_stage
from tiering.model.repair import RepairRequest
from tiering.model.results import FlowResult
from tiering.model.text import plural


@flow(name="repair", flow_run_name=name_run_as("repair {table}"))
def repair(
    table: str = "",
    to: AwareDatetime | None = None,
    replace: bool = False,
    columns: list[str] | None = None,
    into: str = "",
    collection: bool = False,
    reason: str = "",
    insert_missing: bool = False,
    fire: list[str] | None = None,
    suppress: list[str] | None = None,
    same_rows: bool = False,
    keep_hours: float | None = None,
) -> FlowResult | None:
    """Get rows back after a mistaken DELETE, UPDATE or DROP. The run shows the differences and pauses for approval.

    To repair only some rows, use `tiering repair --where`. A condition may name a person, and Prefect would keep it.

    Args:
        table: The dataset to repair. You can also name any other table of your database, as `schema.table`.
        to: Take the rows from this time, just before the mistake. The time must include a time zone.
        replace: Also reset changed rows to their earlier values. By default, only missing rows are inserted.
        columns: Compare and replace only these columns or top-level fields.
        into: Copy the recovered rows into a new table or collection with this name, and leave your table unchanged.
        collection: Turn this on if `table` is the name of a MongoDB collection.
        reason: Record this reason permanently in the audit trail. Do not include personal data.
        insert_missing: Insert the missing rows even when `replace` and `columns` limit the repair to some columns.
        fire: Let these triggers and rules run. `all` means every trigger and rule that is not listed in `suppress`.
        suppress: Do not run these triggers and rules. `all` means every trigger and rule that is not listed in `fire`.
        same_rows: If Tiering suspects that a key was reused for a new row, confirm that the row was only updated.
        keep_hours: Keep the restored backup on the worker for this many hours (at most 24), so that further runs with
            the same `to` are faster. Use 0 to remove it.
    """
    if not table or to is None:
        return failed(None, "set `table` to the table to repair, and `to` to a time before the mistake")
    request = RepairRequest(
        table, to, "", replace, tuple(columns or ()), into, collection, reason,
        inserts_missing=insert_missing, fire=tuple(fire or ()), suppress=tuple(suppress or ()),
        trusts_keys=same_rows, keep_hours=keep_hours,
    )  # fmt: skip
    with ExitStack() as resources:
        compared = run_stage(tasks.repair.compare_rows, resources, request)
        side_copy, plan = compared.result
        if plan.obstacles:
            tasks.repair.show_repair(plan)
            return conclude_run(FlowResult(plan.verdict, 0, plan.problems))
        approved_by = request_approval(plan)
        if approved_by is None:
            return cancel_unapproved()
        actor = f"{owner()}, approved by {approved_by}"
        report = after(compared).run(tasks.repair.put_rows_back, side_copy, actor).result
    tasks.repair.show_repair(report)
    summary = f"{report.verdict}: {plural(report.written_count, 'row')} written; approved by {approved_by}"
    return conclude_run(FlowResult(summary, report.written_count, report.problems or report.omissions))
