"""An operation's figures, the targets that they must meet, and their table. Pure."""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field

from tests.support.memory import PEAK_MB_MAX

TRANSACTION_SECONDS_MAX = 90
LAG_SECONDS_MAX = 15
CPU_GROWTH_MAX = 1.25


@dataclass
class Figures:
    """What one operation cost. docs/reference/performance.md#sizing says how each figure is measured.

    Attributes:
        rows_read: by table. Partitions count for their parent.
        hot_rows: the number of rows in each of the application's tables afterwards.
    """

    row_count: int = 0
    seconds: float = 0.0
    cpu_seconds: float = 0.0
    postgres_cpu_seconds: float = 0.0
    peak_mb: float = 0.0
    peak_process: str = ""
    backend_peak_mb: float = 0.0
    wal_mb: float = 0.0
    rows_read: dict[str, int] = field(default_factory=dict)
    hot_rows: dict[str, int] = field(default_factory=dict)
    transaction_seconds: float = 0.0
    transaction_query: str = ""
    lag_seconds: float = 0.0
    writer_p99_ms: float = 0.0
    writer_max_ms: float = 0.0
    writer_errors: list[str] = field(default_factory=list)
    s3_requests: int = 0
    s3_up_mb: float = 0.0
    s3_down_mb: float = 0.0

    @property
    def cpu_us_per_row(self) -> float:
        return 1e6 * (self.cpu_seconds + self.postgres_cpu_seconds) / self.row_count


@dataclass(frozen=True)
class Targets:
    """The limits that only some operations have. `hot_share_read` applies to each hot table."""

    wal_mb: float = math.inf
    hot_share_read: float = math.inf


SMALL_CHANGE = Targets(wal_mb=5)
IDLE = Targets(hot_share_read=0.01)
ONE_SCAN = Targets(hot_share_read=1 + IDLE.hot_share_read)
"""The monitor keeps polling during the scan."""


def find_misses(figures: Figures, targets: Targets, smaller_cpu_us_per_row: float = math.inf) -> Iterator[str]:
    """Describe each target that an operation has missed."""
    if figures.wal_mb >= targets.wal_mb:
        yield f"wrote {figures.wal_mb:.1f} MB of WAL; the limit is {targets.wal_mb}"
    for process, peak_mb in ((figures.peak_process, figures.peak_mb), ("a backend", figures.backend_peak_mb)):
        if peak_mb > PEAK_MB_MAX:
            yield f"{process} took {peak_mb:.0f} MB of memory; the limit is {PEAK_MB_MAX}"
    if figures.transaction_seconds > TRANSACTION_SECONDS_MAX:
        yield f"a transaction lasted {figures.transaction_seconds:.0f} s; the limit is {TRANSACTION_SECONDS_MAX}"
    if figures.lag_seconds >= LAG_SECONDS_MAX:
        yield f"the replica was {figures.lag_seconds:.1f} s behind; the limit is {LAG_SECONDS_MAX}"
    for table, row_count in figures.hot_rows.items():
        share = figures.rows_read.get(table, 0) / row_count
        if share >= targets.hot_share_read:
            yield f"read {share:.1%} of {table}; the limit is {targets.hot_share_read:.0%}"
    if figures.cpu_us_per_row > CPU_GROWTH_MAX * smaller_cpu_us_per_row:
        yield f"CPU time per row grew from {smaller_cpu_us_per_row:.2f} to {figures.cpu_us_per_row:.2f} µs"
    if figures.writer_errors:
        yield f"the writer failed: {figures.writer_errors[0]}"


def find_smaller_result(results: Sequence[Mapping], size_gb: float, operation: str) -> Mapping | None:
    """Return the largest of the smaller results that have this operation: fixed costs distort it the least."""
    smaller = [result for result in results if result["gb"] < size_gb and operation in result["operations"]]
    return max(smaller, key=lambda result: result["gb"], default=None)


def percentile_99(values: Sequence[float]) -> float:
    return sorted(values)[math.ceil(0.99 * len(values)) - 1]


COLUMNS: dict[str, Callable[[Figures], str]] = {
    "Time, s": lambda figures: f"{figures.seconds:,.0f}",
    "CPU s: ours + PostgreSQL": lambda figures: f"{figures.cpu_seconds:.1f} + {figures.postgres_cpu_seconds:.1f}",
    "CPU µs per row": lambda figures: f"{figures.cpu_us_per_row:,.1f}",
    "Peak MB: ours; a backend": lambda figures: f"{figures.peak_mb:.0f}; {figures.backend_peak_mb:.0f}",
    "WAL, MB": lambda figures: f"{figures.wal_mb:,.1f}",
    "Rows read": lambda figures: f"{sum(figures.rows_read.values()):,}",
    "Oldest transaction, s": lambda figures: f"{figures.transaction_seconds:.1f}",
    "Replica lag, s": lambda figures: f"{figures.lag_seconds:.1f}",
    "Writer's p99, ms": lambda figures: f"{figures.writer_p99_ms:,.0f}",
    "S3 requests": lambda figures: f"{figures.s3_requests:,}",
    "S3 MB: up; down": lambda figures: f"{figures.s3_up_mb:,.0f}; {figures.s3_down_mb:,.0f}",
}


def format_table(operations: Mapping[str, Figures]) -> str:
    """Write the figures as a Markdown table."""
    lines = [f"| Operation | {' | '.join(COLUMNS)} |", "|---|" + "--:|" * len(COLUMNS)]
    for name, figures in operations.items():
        cells = [format_cell(figures) for format_cell in COLUMNS.values()]
        lines.append(f"| `{name}` | {' | '.join(cells)} |")
    return "\n".join(lines)


def format_details(figures: Figures) -> list[str]:
    """Write one operation's figures, with the process, the tables and the query behind them."""
    cells = [f"{title} = {format_cell(figures)}" for title, format_cell in COLUMNS.items()]
    tables = [f"{table} {count:,}" for table, count in Counter(figures.rows_read).most_common(4)]
    return [
        " | ".join(cells[:5]),
        " | ".join(cells[5:]),
        f"most read: {'; '.join(tables)}",
        f"largest process: {figures.peak_process}",
        f"oldest transaction: {figures.transaction_query[:160] or 'none was seen'}",
    ]
