"""Define the error that a failed demo raises, and the summary table that the full demo prints.

The table shows the rows, bytes and seconds for each kind of move between storage tiers.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Sequence
from dataclasses import dataclass, field

from deployments.demo import terminal
from tiering.model import Receipt
from tiering.model.text import format_bytes

COLUMNS = ("transition", "units", "rows", "before", "after", "ratio", "data s", "checks", "runs", "start s", "run s")


class DemoFailed(Exception):
    """A check failed, or the demo cannot continue."""


@dataclass
class TransitionTotals:
    """The total rows, bytes and seconds of all moves of one kind, such as hot-to-warm."""

    units: int = 0
    rows: int = 0
    bytes_before: int = 0
    bytes_after: int = 0
    data_s: float = 0.0
    checkpoints: int = 0
    runs: int = 0
    start_s: float = 0.0
    wall_s: float = 0.0


@dataclass
class DemoReport:
    """Collects the figures for the demo's summary table: totals for each kind of move, and run times for each flow."""

    totals: defaultdict[str, TransitionTotals] = field(default_factory=lambda: defaultdict(TransitionTotals))

    def add_run(self, flow: str, wall_s: float, start_s: float) -> None:
        """Add a flow run to the demo's report.

        `wall_s` is the seconds from the run's submission to its end, and `start_s` from its submission to its start.
        """
        total = self.totals[flow]
        total.runs += 1
        total.wall_s += wall_s
        total.start_s += start_s

    def add_moves(self, receipts: Sequence[Receipt]) -> None:
        """Add committed moves."""
        for receipt in receipts:
            total = self.totals[str(receipt.transition)]
            total.units += 1
            total.rows += receipt.row_count
            total.bytes_before += receipt.bytes_before
            total.bytes_after += receipt.bytes_after
            total.data_s += receipt.seconds
            total.checkpoints += receipt.checkpoints_passed

    def add_sweep(self, copies: int, size_bytes: int, data_s: float) -> None:
        """Add the old copies that the cleanup job deleted to the summary."""
        total = self.totals["sweep"]
        total.units += copies
        total.bytes_before += size_bytes
        total.data_s = data_s

    def show(self) -> None:
        """Print the table."""
        terminal.table(COLUMNS, ((name, *_table_cells(name, total)) for name, total in self.totals.items()))
        terminal.say(
            "data s: time in the stores, summed over workers. checks: checkpoints passed. start s: mean time from "
            "submitting a run to its start. run s: from submitting to the end, summed over runs. Merges run inside "
            "hot-to-warm. The sweep's units are the copies that it destroyed."
        )


def _table_cells(name: str, line: TransitionTotals) -> tuple[object, ...]:
    # A merge's "before" counts only the late rows, so its ratio would mean nothing.
    has_ratio = line.bytes_before and line.bytes_after and name != "merge"
    ratio = f"{line.bytes_after / line.bytes_before:.2f}" if has_ratio else "-"
    sizes = (format_bytes(line.bytes_before), format_bytes(line.bytes_after), ratio)
    runs = (line.runs, f"{line.start_s / line.runs:.1f}", f"{line.wall_s:.1f}") if line.runs else ("-", "-", "-")
    return (f"{line.units:,}", f"{line.rows:,}", *sizes, f"{line.data_s:.1f}", line.checkpoints, *runs)
