"""Publish Prefect artifacts about data moves: plans, results, failed quality checks, and cleanup deletions."""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING, Any

from tiering.lifecycle import integrity
from tiering.model import Plan, Receipt, Stay
from tiering.model.space import SpaceUsage
from tiering.model.text import Link, markdown, plural
from tiering.settings import load_settings

from .artifacts import ROWS_MAX, artifact_key, format_time_cell, publish_page, publish_table

if TYPE_CHECKING:
    from tiering.lifecycle import SweepResult
    from tiering.lifecycle.checkpoints import CheckpointReport

STAYS_MAX = 50
NEED_ATTENTION = ("quarantined", "overlap", "leased", "held", "family")
"""The reasons for not moving a time range that may need an operator, because waiting may not resolve them."""


def show_plan(flow_name: str, plan: Plan) -> None:
    """Publish what a dry run would do."""
    rows = [
        {
            "unit": str(move.unit),
            "transition": move.transition.value,
            "rows": move.row_count,
            "bytes": move.size_bytes,
            "due at": format_time_cell(move.due_at),
        }
        for move in plan.moves
    ]
    due = f"{plural(len(rows), 'move')} due{_truncation_note(len(rows))}"
    text = f"Dry run at {format_time_cell(plan.now)}: {due}, {plural(len(plan.stays), 'unit stays', 'units stay')}."
    publish_table(rows, artifact_key(flow_name, plan.dataset, "plan"), text)
    show_stays(flow_name, plan)


def show_stays(flow_name: str, plan: Plan) -> None:
    """Publish why each remaining time range is not being moved.

    Ranges that need attention come first, followed by the ranges that are due soonest.
    """
    if not plan.stays:
        return
    rows = []
    for stay in sorted(plan.stays, key=_urgency)[:STAYS_MAX]:
        why = "; ".join(f"{reason.code}: {reason.text}" for reason in stay.reasons)
        rows.append(
            {"unit": str(stay.unit), "tier": stay.tier.value, "why": why, "until": format_time_cell(stay.next_date)}
        )
    counts = Counter(stay.reasons[0].code for stay in plan.stays)
    summary = ", ".join(f"{count} {code}" for code, count in counts.most_common())
    note = "" if len(plan.stays) <= STAYS_MAX else f"; {STAYS_MAX} shown"
    text = f"{plural(len(plan.stays), 'unit stays', 'units stay')}{note}: {summary}."
    publish_table(rows, artifact_key(flow_name, plan.dataset, "stays"), text)


def show_receipts(
    flow_name: str,
    dataset: str,
    receipts: Sequence[Receipt],
    problems: Mapping[str, str],
    seconds: Mapping[str, float],
    space: SpaceUsage | None = None,
) -> None:
    """Publish a table with the result of each move, problems first, and the time spent in each step."""
    index = integrity.data_docs_url(load_settings())
    has_links = index and any(receipt.has_validation for receipt in receipts)

    def result_of(receipt: Receipt) -> Link | str:
        page = integrity.result_page(receipt.unit.name, receipt.transition)
        return Link("Data Docs", f"{index}{page}") if receipt.has_validation else ""

    rows: list[dict[str, Any]] = [
        {
            "unit": str(receipt.unit),
            "transition": receipt.transition.value,
            "state": receipt.state.value,
            "rows": receipt.row_count,
            "bytes before": receipt.bytes_before,
            "bytes after": receipt.bytes_after,
            "seconds": receipt.seconds,
            "checkpoints": receipt.checkpoints_passed,
            "problem": problems.get(str(receipt.unit)) or receipt.problem,
        }
        | ({"validation": result_of(receipt)} if has_links else {})
        for receipt in receipts
    ]
    rows.sort(key=lambda row: not row["problem"])

    times = ", ".join(f"{name} {value:.1f} s" for name, value in seconds.items())
    row_total = plural(sum(receipt.row_count for receipt in receipts), "row")
    text = f"{plural(len(rows), 'unit')}{_truncation_note(len(rows))}, {row_total}; {times}."
    if space:
        text += f" Disk space: {space}."
    publish_table(rows, artifact_key(flow_name, dataset), text)


def show_quarantine(report: CheckpointReport) -> None:
    """Publish why a time range failed its data quality checks, with a link to the full result.

    It never has sample rows, because an erasure could not remove them from Prefect.
    """
    unit = "/".join(report.subject.split("/")[:2])  # as commands read it, without the generation
    url = integrity.data_docs_url(load_settings(), integrity.result_page(unit))
    hint = f"To see the validation result with sample rows, run `tiering results show {unit}`."
    lines = [
        f"# {markdown(report.subject)} is in quarantine",
        "",
        f"The data quality check at {report.stage} failed, so nothing was moved.",
        "",
        f"{Link('Open the result in Data Docs', url)}. {hint}" if url else f"{hint} {integrity.NO_DATA_DOCS_LINK}",
        "",
    ]
    for failure in report.failures:
        expectation, text, observed = map(markdown, (failure.expectation, failure.description, str(failure.observed)))
        lines += [f"## {expectation}", "", f"{text}. Observed: {observed}", ""]
    lines += [
        f'To move it anyway: `tiering release {unit} --force --reason "…"`.',
        f"Or correct the rows and run `tiering release {unit}`. Tiering blocks writes to their table;",
        "`docs/runbooks/quarantine.md` explains how to allow writes for one transaction.",
    ]
    publish_page("\n".join(lines), artifact_key("quarantine", report.subject))


def show_swept(flow_name: str, results: Sequence[SweepResult], dry_run: bool) -> None:
    """Publish a table of the old copies that the cleanup job deleted, or would delete in a dry run."""
    rows = [
        {"store": item.store, "location": item.location, "bytes": item.size_bytes, "why": item.reason}
        for item in results
    ]
    size = sum(item.size_bytes for item in results)
    kept_count = sum(item.is_kept for item in results)
    copies = f"{plural(len(rows) - kept_count, 'copy', 'copies')}{_truncation_note(len(rows))}"
    kept_note = f"; {kept_count:,} kept" if kept_count else ""
    text = f"{copies}, {plural(size, 'byte')} {'to delete' if dry_run else 'deleted'}{kept_note}."
    publish_table(rows, artifact_key(flow_name), text)


def _truncation_note(count: int) -> str:
    return f" ({ROWS_MAX} shown)" if count > ROWS_MAX else ""


def _urgency(stay: Stay) -> tuple[bool, float, Any]:
    at = stay.next_date
    is_routine = all(reason.code not in NEED_ATTENTION for reason in stay.reasons)
    return is_routine, at.timestamp() if at else float("inf"), stay.unit
