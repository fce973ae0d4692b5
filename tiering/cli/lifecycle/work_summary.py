"""Summarize the plan and the result of `tiering run` without a kind, in one line for each dataset and kind of work."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field
from datetime import datetime
from pathlib import Path
from typing import TYPE_CHECKING

from tiering.cli import output
from tiering.cli.lifecycle import first_run, tenants
from tiering.cli.lifecycle.transitions import planned_name, shown_name
from tiering.model import Transition
from tiering.model.text import abbreviate, format_bytes, plural

if TYPE_CHECKING:
    from tiering.lifecycle import DueWorkResult
    from tiering.model import Dataset, Receipt, Unit
    from tiering.stores.opening import Stores

_LEAVING = ("to-cold", "hot-to-warm")
_DESCRIPTIONS = {
    "to-cold": "move to the lake",
    "hot-to-warm": "move to the warm tier",
    "merge": "rewrite, adding late rows",
    "compress": "compress",
    "storage-class": "change the storage class",
    "expire": "DELETE (past the retention)",
}


@dataclass(frozen=True, slots=True)
class Work:
    """The moves of one kind for one dataset. All their rows are from before `before`.

    The number of rows is None for a child table whose rows were not counted.
    """

    dataset: str
    kind: str
    row_count: int | None
    before: datetime


@dataclass
class WorkPlan:
    """The work that is due, and what else the user should know before it is done. Large counts are estimates."""

    work: list[Work] = field(default_factory=list)
    notes: list[str] = field(default_factory=list)

    def table(self) -> output.Table:
        """Return the plan as a table."""
        return work_table("plan" if self.work else "due now", self.work, is_plan=True)


def work_table(title: str, work: Sequence[Work], *, is_plan: bool = False) -> output.Table:
    """Lay out planned or finished work."""
    from tiering.lifecycle.planning import COUNTED_MAX

    rows = []
    for item in work:
        row_count: int | str = "with its parent" if item.row_count is None else item.row_count
        if is_plan and (item.row_count or 0) >= COUNTED_MAX:
            # Counting stops at that number, and a table without statistics has no better estimate.
            row_count = f"{'at least' if item.row_count == COUNTED_MAX else 'about'} {item.row_count:,}"
        before = f"{item.before:%Y-%m-%d %H:%M}".removesuffix(" 00:00")
        rows.append((item.dataset, _DESCRIPTIONS.get(item.kind, item.kind), row_count, before))
    return output.Table(title, ["dataset", "work", "rows", "older than"], rows)


def _add_up(moves: Iterable[tuple[Unit, str, int]]) -> list[Work]:
    row_counts = Counter[tuple[str, str]]()
    ends: dict[tuple[str, str], datetime] = {}
    for unit, kind, row_count in moves:
        key = (unit.dataset, kind)
        row_counts[key] += row_count
        ends[key] = max(unit.end, ends.get(key, unit.end))
    return [Work(*key, row_counts[key], end) for key, end in ends.items()]


def plan_work(stores: Stores, datasets: Sequence[Dataset], new_datasets: Sequence[Dataset], now: datetime) -> WorkPlan:
    """Plan the due work without changing anything. This also works before the installation."""
    from tiering.lifecycle.schema import require_sources

    require_sources(stores, new_datasets)
    plan = WorkPlan()
    for root in datasets:
        if root.parent:
            continue
        if any(member in new_datasets for member in root.family):
            _plan_new_family(stores, root, now, plan)
        else:
            _plan_family(stores, root, now, plan)
    return plan


def _plan_new_family(stores: Stores, root: Dataset, now: datetime, plan: WorkPlan) -> None:
    from tiering.lifecycle.planning import survey_first_run

    moves = survey_first_run(stores, root, now)
    if moves is None:
        plan.notes.append(f"Tiering will create the table {root.hot_table}.")
    for move in moves or ():
        kind = shown_name(move.transition)
        plan.work.append(Work(root.name, kind, move.row_count, move.before))
        plan.work += [Work(child.name, kind, None, move.before) for child in root.family[1:]]
    if root.tenant_retention:
        plan.notes.append(f"The rows of {root.name} that are past their tenant's retention will be DELETED.")
    if not root.has_rows and root.policy.retention:
        plan.notes.append(f"The files of {root.name} that are older than {root.policy.retention} will be DELETED.")


def _plan_family(stores: Stores, root: Dataset, now: datetime, plan: WorkPlan) -> None:
    from tiering.lifecycle import explain_plans

    explained = explain_plans(stores, root.family, now, is_routine=True)
    moves = [
        estimate.move for estimate in explained.plans.estimates if estimate.move.transition is not Transition.EXPIRE
    ]
    work = _add_up((move.unit, planned_name(move.transition, root.policy.skips_warm), move.row_count) for move in moves)
    plan.work += work
    if leaving := [item for item in work if item.dataset == root.name and item.kind in _LEAVING]:
        for child in explained.plans.children:
            plan.work.append(Work(child.dataset, leaving[0].kind, child.row_count, leaving[0].before))
    # Unlike the planned expiries, these include the rows that must first leave the hot tier.
    plan.work += [Work(rows.dataset, "expire", rows.row_count, rows.before) for rows in explained.past_retention]
    for name, reasons in explained.notes.items():
        plan.notes += [f"{name}: {reason.text}." for reason in reasons]
    plan.notes += [f"{wait.dataset}: {wait.text}." for wait in explained.plans.waits]
    plan.notes += [f"{expiry}." for expiry in tenants.preview_expiries(stores, [root], now)]


def show_plan(
    stores: Stores,
    datasets: Sequence[Dataset],
    new_datasets: Sequence[Dataset],
    lake: Path | None,
    now: datetime,
    as_json: bool,
) -> None:
    """Print what a run would do."""
    from tiering.lifecycle import run_sweep

    plan = plan_work(stores, datasets, new_datasets, now)
    copies = [] if new_datasets else [copy for copy in run_sweep(stores, now, "", dry_run=True) if not copy.is_kept]
    if copies:
        plan.notes.append(f"The run will delete {plural(len(copies), 'old copy', 'old copies')} of moved rows.")
    document = {
        "now": now,
        "dry_run": True,
        "to_install": [dataset.name for dataset in new_datasets],
        "work": plan.work,
        "swept": copies,
        "notes": plan.notes,
    }
    output.emit(document, as_json, plan.table())
    output.notes([*plan.notes, *first_run.describe_installation(stores, new_datasets, lake)])
    output.note("Nothing was changed. To go ahead, run `tiering run`.")


def summarize_result(datasets: Sequence[Dataset], result: DueWorkResult) -> list[Work]:
    """Add up the finished moves. A time range that only passed through the warm tier is counted once."""
    from tiering.lifecycle.plan import is_finished

    receipts = [receipt for moves in result.moves for receipt in moves.receipts if is_finished(receipt)]
    without_warm = {dataset.name for dataset in datasets if dataset.policy.skips_warm}
    last_receipts = {receipt.unit.name: receipt for receipt in receipts}

    def is_passage(receipt: Receipt) -> bool:
        is_last = last_receipts[receipt.unit.name] is receipt
        return receipt.transition is Transition.HOT_TO_WARM and receipt.unit.dataset in without_warm and not is_last

    return _add_up((r.unit, shown_name(r.transition), r.row_count) for r in receipts if not is_passage(r))


def describe_cleanup(result: DueWorkResult) -> list[str]:
    """Describe what the sweep and the compaction did."""
    texts = []
    if deleted := [copy for copy in result.swept if not copy.is_kept]:
        size = format_bytes(sum(copy.size_bytes for copy in deleted))
        texts.append(f"Deleted {plural(len(deleted), 'old copy', 'old copies')} and leftovers ({size}).")
    if kept := [copy for copy in result.swept if copy.is_kept]:
        reason = kept[0].reason.removeprefix("kept: ")
        texts.append(f"Kept {plural(len(kept), 'old copy', 'old copies')} for now ({kept[0].location}: {reason}).")
    if result.compacted:
        file_count = sum(file.files for file in result.compacted)
        texts.append(f"Combined {plural(file_count, 'small file')} into {len(result.compacted):,}.")
    return texts


def describe_quarantine(units: Sequence[str]) -> str:
    """Name the time ranges that cannot move until a person releases them."""
    return f"In quarantine: {abbreviate(units)}. See docs/runbooks/quarantine.md."


def suggest_next_steps(result: DueWorkResult, work: Sequence[Work], *, is_first: bool) -> list[str]:
    """Say what the user will probably want to do next."""
    if not work:
        is_idle = not result.out_of_time and not any(
            moves.report.describe_waits() or moves.report.leased for moves in result.moves
        )
        return ["No rows were due. To see when the next ones are, run `tiering plan`."] if is_idle else []
    expired = {item.dataset: item.row_count for item in work if item.kind == "expire"}
    moved = [item.dataset for item in work if item.kind in _LEAVING and item.row_count != expired.get(item.dataset)]
    if not moved:
        return []
    steps = [f"To read all rows, run `tiering query 'SELECT count(*) FROM {moved[0]}'`."]
    if is_first:
        steps.append(f"To get the disk space back now, run `tiering shrink {moved[0]} --now`.")
        steps.append(f"To move the rows back, run `tiering untier {moved[0]}`.")
        steps.append(
            "To keep moving old rows, run `tiering run` every day, or schedule it: docs/handbook/production.md."
        )
    return steps
