"""What a run shows in the Prefect UI: the plan, the receipts, progress, and why a unit is in quarantine."""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping, Sequence
from datetime import datetime
from typing import TYPE_CHECKING, Any

from tasks.artifacts import ROWS_MAX, artifact_key, publish_page, publish_table
from tiering.model import Plan, Receipt, Stay
from tiering.model.text import markdown, one_line

if TYPE_CHECKING:
    from tiering.lifecycle.checkpoints import CheckpointReport
    from tiering.lifecycle.sweep import Swept

STAYS_MAX = 50
NEED_A_LOOK = ("quarantined", "overlap", "leased", "held")
"""Reasons that do not pass by themselves, or not by waiting alone."""


def show_plan(flow_name: str, plan: Plan) -> None:
    """Publish what a dry run would do."""
    rows = [
        {
            "unit": str(move.unit),
            "transition": move.transition.value,
            "rows": move.row_count,
            "bytes": move.size_bytes,
            "due at": _at(move.due_at),
        }
        for move in plan.moves
    ]
    count = _shown(len(rows))
    text = f"Dry run at {plan.now:%Y-%m-%d %H:%M}Z: {len(plan.moves)} moves due{count}, {len(plan.stays)} units stay."
    publish_table(rows, artifact_key(flow_name, plan.dataset, "plan"), text)
    show_stays(flow_name, plan)


def show_stays(flow_name: str, plan: Plan) -> None:
    """Publish why the other units stay: how many for which reason, then those that need a look, then the soonest."""
    if not plan.stays:
        return
    rows = [
        {
            "unit": str(stay.unit),
            "tier": stay.tier.value,
            "why": "; ".join(f"{reason.code}: {reason.text}" for reason in stay.reasons),
            "until": _at(_next_date(stay)),
        }
        for stay in sorted(plan.stays, key=_urgency)[:STAYS_MAX]
    ]
    counts = Counter(stay.reasons[0].code for stay in plan.stays)
    listed = ", ".join(f"{count} {code}" for code, count in counts.most_common())
    shown = "" if len(plan.stays) <= STAYS_MAX else f"; {STAYS_MAX} shown"
    text = f"{len(plan.stays)} units stay{shown}: {listed}."
    publish_table(rows, artifact_key(flow_name, plan.dataset, "stays"), text)


def quarantined(plan: Plan) -> tuple[str, ...]:
    """Name the units that an earlier run put in quarantine."""
    return tuple(str(stay.unit) for stay in plan.stays if any(r.code == "quarantined" for r in stay.reasons))


def show_receipts(
    flow_name: str, dataset: str, receipts: Sequence[Receipt], problems: Mapping[str, str], seconds: Mapping[str, float]
) -> None:
    """Publish what became of each unit, those with a problem first; and where the time went."""
    rows = [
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
        for receipt in receipts
    ]
    rows.sort(key=lambda row: not row["problem"])
    times = ", ".join(f"{name} {value:.1f} s" for name, value in seconds.items())
    text = f"{len(rows)} units{_shown(len(rows))}, {sum(r.row_count for r in receipts):,} rows; {times}."
    publish_table(rows, artifact_key(flow_name, dataset), text)


def show_quarantine(report: CheckpointReport) -> None:
    """Publish why a unit failed its checkpoint: expectation, what was seen, and some of the rows."""
    lines = [
        f"# {markdown(report.subject)} is in quarantine",
        "",
        f"Checkpoint at {report.stage}, nothing was moved.",
        "",
    ]
    for failure in report.failures:
        expectation, text, observed = map(markdown, (failure.expectation, failure.description, str(failure.observed)))
        lines += [f"## {expectation}", "", f"{text}. Observed: {observed}", ""]
        lines += [*(f"    {one_line(sample)}" for sample in failure.samples), ""]
    unit = "/".join(report.subject.split("/")[:2])  # as `tiering release` reads it, with or without generation
    lines += [
        f'Overrule it: `tiering release {unit} --force --reason "…"`.',
        f"Or correct the rows and `tiering release {unit}`: their table is sealed, that is, fenced against writes;",
        "`docs/runbooks/quarantine.md` says how to lift the fence for one transaction.",
    ]
    publish_page("\n".join(lines), artifact_key("quarantine", report.subject))


def show_swept(flow_name: str, swept: Sequence[Swept], dry_run: bool) -> None:
    """Publish what a sweep destroyed, or would."""
    rows = [
        {"store": item.store, "location": item.location, "bytes": item.size_bytes, "why": item.reason} for item in swept
    ]
    size = sum(item.size_bytes for item in swept)
    text = f"{len(rows)} copies{_shown(len(rows))}, {size:,} bytes {'would go' if dry_run else 'gone'}."
    publish_table(rows, artifact_key(flow_name), text)


def _shown(count: int) -> str:
    return f" ({ROWS_MAX} shown)" if count > ROWS_MAX else ""


def _at(instant: datetime | None) -> str:
    return f"{instant:%Y-%m-%d %H:%M}Z" if instant else ""


def _next_date(stay: Stay) -> datetime | None:
    return min((reason.until for reason in stay.reasons if reason.until), default=None)


def _urgency(stay: Stay) -> tuple[bool, float, Any]:
    at = _next_date(stay)
    is_calm = all(reason.code not in NEED_A_LOOK for reason in stay.reasons)
    return is_calm, at.timestamp() if at else float("inf"), stay.unit
