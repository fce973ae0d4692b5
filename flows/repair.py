"""The flow that gets rows back from a backup, after an approval."""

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
    where: str = "",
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

    Args:
        table: a dataset, or any table of the hot database as `schema.table`.
        to: a time just before the mistake, with time zone.
        where: which rows, by their values at that time: SQL as after WHERE, or a MongoDB filter. Default: all.
        replace: also give changed rows their earlier values. Default: only insert the missing rows.
        columns: compare and replace only these columns or top-level fields.
        into: copy the missing and changed rows to this new table or collection instead.
        collection: `table` names a MongoDB collection.
        reason: for the audit trail, where it stays; do not name a person.
        insert_missing: with `replace` and `columns`, also insert the missing rows.
        fire: the triggers and rules that fire; `all` stands for those that are not named.
        suppress: the triggers and rules that do not fire; `all` likewise.
        same_rows: rows whose key seems to be used again were only updated.
        keep_hours: keep the side copy on the worker, for runs with the same `to`: at most 24; 0 removes it.
    """
    if not table or to is None:
        return failed(None, "set `table`, and `to` to a time before the mistake")
    request = RepairRequest(
        table, to, where, replace, tuple(columns or ()), into, collection, reason,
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
    return conclude_run(FlowResult(summary, report.written_count, report.problems))
