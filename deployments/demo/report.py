"""The demo's failure, and the summary of the full demo: units, rows, bytes and seconds per transition."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field

from deployments.demo import terminal
from tiering.model import Receipt
from tiering.model.text import format_bytes


class Broken(Exception):
    """A check failed, or the demo cannot continue."""


@dataclass
class Line:
    """The sums of one transition over all its runs."""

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
class Report:
    """Collects receipts by transition, and the runs' own times by flow."""

    lines: dict[str, Line] = field(default_factory=dict)

    def note_run(self, flow: str, wall_s: float, start_s: float) -> None:
        """Add one run: how long it took from submit to end, and from submit to its first line."""
        line = self.lines.setdefault(flow, Line())
        line.runs, line.wall_s, line.start_s = line.runs + 1, line.wall_s + wall_s, line.start_s + start_s

    def note(self, receipts: Sequence[Receipt]) -> None:
        """Add what runs moved."""
        for receipt in receipts:
            line = self.lines.setdefault(str(receipt.transition), Line())
            line.units += 1
            line.rows += receipt.row_count
            line.bytes_before += receipt.bytes_before
            line.bytes_after += receipt.bytes_after
            line.data_s += receipt.seconds
            line.checkpoints += receipt.checkpoints_passed

    def note_sweep(self, copies: int, size_bytes: int, data_s: float) -> None:
        """Add what the sweep destroyed."""
        line = self.lines.setdefault("sweep", Line())
        line.units, line.bytes_before, line.data_s = line.units + copies, line.bytes_before + size_bytes, data_s

    def show(self) -> None:
        """Print the table."""
        head = (
            "transition",
            "units",
            "rows",
            "before",
            "after",
            "ratio",
            "data s",
            "checks",
            "runs",
            "start s",
            "run s",
        )
        terminal.table(head, ((name, *_cells(name, line)) for name, line in self.lines.items()))
        terminal.say(
            "data s: time in the stores, summed over workers. checks: checkpoints passed. start s: mean time from "
            "submitting a run to its start. run s: from submitting to the end, summed over runs. Merges run inside "
            "hot-to-warm. The sweep's units are the copies that it destroyed."
        )


def _cells(name: str, line: Line) -> tuple[object, ...]:
    # A merge's "before" counts only the late rows, so its ratio would mean nothing.
    has_ratio = line.bytes_before and line.bytes_after and name != "merge"
    ratio = f"{line.bytes_after / line.bytes_before:.2f}" if has_ratio else "-"
    sizes = (format_bytes(line.bytes_before), format_bytes(line.bytes_after), ratio)
    runs = (line.runs, f"{line.start_s / line.runs:.1f}", f"{line.wall_s:.1f}") if line.runs else ("-", "-", "-")
    return (f"{line.units:,}", f"{line.rows:,}", *sizes, f"{line.data_s:.1f}", line.checkpoints, *runs)
