"""Print the timelines in `tiering status` that show which periods of each dataset are in which storage tier."""

from __future__ import annotations

import shutil
from datetime import timedelta
from typing import Any

from tiering import errors
from tiering.cli import output
from tiering.context import load_policies
from tiering.model import Tier
from tiering.model.text import format_bytes
from tiering.monitor import collect_maps, plan
from tiering.monitor.plan import SYMBOLS, TIERS, DatasetMap
from tiering.settings import load_settings
from tiering.stores.opening import open_stores


def read_maps() -> list[DatasetMap] | None:
    """Read which time ranges of each dataset are in which tier. On an error, print the reason and return None."""
    try:
        settings = load_settings()
        with (
            output.progress("mapping"),
            open_stores(settings, load_policies(settings.policies), migrates=False) as stores,
        ):
            return collect_maps(stores)
    except errors.TieringError as exc:
        output.note(f"No data map: {exc}")
        return None


def to_document(data_map: DatasetMap) -> dict[str, Any]:
    """Convert the overview of where a dataset's rows are stored to a dict for `tiering status --json`."""
    begin, end = data_map.span or (None, None)
    counts = {"held": int(data_map.is_held.sum()), "quarantined": len(data_map.quarantined), "gaps": len(data_map.gaps)}
    return {
        "dataset": data_map.dataset.name,
        "begin": begin,
        "end": end,
        "tiers": data_map.totals,
        **counts,
        "moved_at": data_map.moved_at,
        "problem": data_map.problem,
        "unfinished": [
            {"kind": work.kind, "number": work.number or None, "cause": work.cause, "remedy": work.remedy}
            for work in data_map.unfinished
        ],
    }


def print_maps(maps: list[DatasetMap]) -> None:
    """Print a timeline for each non-empty dataset that shows which periods are in which tier, followed by a legend."""
    length = max(20, min(40, shutil.get_terminal_size().columns - 100))
    tiers = TIERS[::-1]
    rows = []
    for data_map in maps:
        if data_map.span:
            first = data_map.span[0].date()
            last = (data_map.span[1] - timedelta(seconds=1)).date()
            count = sum(total.rows for total in data_map.totals.values())
            held = "all" if data_map.is_wholly_held else ""
            sizes = [_format_tier_size(data_map, tier) for tier in tiers]
            rows.append([data_map.dataset.name, first, data_map.text_strip(length), last, *sizes, count, held])
    headers = ["dataset", "from", "oldest to newest", "to", *tiers, "rows", "held"]
    output.print_text("")
    output.emit(None, False, output.Table("data map", headers, rows, optional=["rows", "to", "from"]))
    if rows:
        output.print_text("  ".join(f"{symbol} {kind}" for kind, symbol in SYMBOLS.items()))
    if any(data_map.needs_attention for data_map in maps):  # only then are the alert rules imported
        for issue in plan.data_issues(maps):
            output.note(f"{issue.title}: {issue.detail}. {issue.remedy}")


def _format_tier_size(data_map: DatasetMap, tier: Tier) -> str:
    if data_map.problem and tier is Tier.HOT:
        return "unknown"
    return format_bytes(data_map.totals[tier].size_bytes) if data_map.totals[tier].units else ""
