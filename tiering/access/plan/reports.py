"""Define the reports in which clients tell the monitor about their calls, and aggregate them into metrics.

Clients run in the applications' own processes, which are often short-lived. Each client therefore appends a report to a
Redis stream every ten seconds, and Tiering's monitor reads the stream.
"""

from __future__ import annotations

import json
from collections import Counter
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass, field
from typing import Any

from tiering.access.plan.histogram import STEP_MAX, STEP_MIN, count_slower, quantile
from tiering.model.watched import Series

STREAM = "tiering:calls"
FIELD = "report"
LENGTH_MAX = 20_000
"""The maximum length of the Redis stream of client reports. It holds five minutes of reports from 600 clients."""

RATE_SECONDS = 60
SHARE_SECONDS = 300
"""The time windows for aggregation. Ratios and percentiles use the longer one, because they need more calls."""

CACHED = ("hit", "cache", "stale")
FAILED = ("timeout", "unavailable")
QUERIES_MIN = 20
"""The minimum number of queries for reporting a 95th percentile.

With fewer queries the percentile is the maximum, so a single slow query would fire an alert.
"""
DATABASE = "database"
"""The prefix that marks database query latencies in a client report. Other latencies are of client calls."""

COUNT_MAX = 10**12


@dataclass(frozen=True, slots=True)
class ClientReport:
    """One client's activity since its last report to the monitor.

    Attributes:
        reads: The number of reads by key for each outcome, as in the metric `tiering_access_reads`.
        errors: For each kind of call, such as `warm` or `real_time`, the number that failed with a transient error.
        times: A latency histogram (histogram.py) for each kind of call, and for each database. The names of databases
            start with DATABASE.
    """

    reads: Mapping[str, int] = field(default_factory=dict)
    errors: Mapping[str, int] = field(default_factory=dict)
    times: Mapping[str, Mapping[int, int]] = field(default_factory=dict)

    def text(self) -> str:
        """Serialize the report for Redis."""
        return json.dumps({"reads": self.reads, "errors": self.errors, "times": self.times}, separators=(",", ":"))


def parse_report(text: str) -> ClientReport | None:
    """Parse a report; None if it is malformed."""
    try:
        raw = json.loads(text)
        reads, errors = (_parse_counts(raw[name]) for name in ("reads", "errors"))
        times = {}
        for name, steps in raw["times"].items():
            times[str(name)] = {step: count for step, count in _parse_buckets(steps) if STEP_MIN <= step <= STEP_MAX}
    except ValueError, KeyError, TypeError, AttributeError, RecursionError:
        return None
    return ClientReport(reads, errors, times)


def _parse_counts(raw: Any) -> dict[str, int]:
    return {str(name): _parse_count(count) for name, count in raw.items()}


def _parse_buckets(raw: Any) -> Iterator[tuple[int, int]]:
    return ((int(step), _parse_count(count)) for step, count in raw.items())


def _parse_count(raw: Any) -> int:
    if type(raw) is not int or not 0 <= raw <= COUNT_MAX:
        raise ValueError(raw)
    return raw


def aggregate_reports(reports: Iterable[tuple[float, ClientReport]], now: float) -> dict[Series, float]:
    """Aggregate recent (Unix time, report) pairs into metrics. Ratios and percentiles without data are omitted."""
    recent = [(at, report) for at, report in reports if now - at <= SHARE_SECONDS]
    last_minute = _sum_reports([report for at, report in recent if now - at <= RATE_SECONDS])
    window = _sum_reports([report for _, report in recent])
    calls = _count_calls(last_minute)
    metrics = {
        Series("throughput_requests_per_second"): calls / RATE_SECONDS,
        Series("cache_reads_per_second"): sum(last_minute.reads.values()) / RATE_SECONDS,
        Series("slow_query_count"): float(
            sum(count_slower(steps, 1.0) for name, steps in last_minute.times.items() if name.startswith(DATABASE))
        ),
    }
    if calls:
        failed = sum(last_minute.errors.values()) + sum(last_minute.reads.get(name, 0) for name in FAILED)
        metrics[Series("error_rate")] = min(1.0, failed / calls)
    if total := sum(window.reads.values()):
        metrics[Series("cache_hit_ratio")] = sum(window.reads.get(name, 0) for name in CACHED) / total
    for name, steps in window.times.items():
        p95 = quantile(steps, 0.95)
        is_query = name.startswith(DATABASE)
        label = name.removeprefix(DATABASE).strip()
        if p95 is not None and (not is_query or sum(steps.values()) >= QUERIES_MIN):
            metrics[Series("query_execution_time_p95" if is_query else "response_time_p95", label)] = p95
    return metrics


def _count_calls(report: ClientReport) -> int:
    """Count the calls: reads by key, plus the timed calls of all other paths."""
    histograms = (steps for name, steps in report.times.items() if name != "hot" and not name.startswith(DATABASE))
    return sum(report.reads.values()) + sum(sum(steps.values()) for steps in histograms)


def _sum_reports(reports: Iterable[ClientReport]) -> ClientReport:
    reads: Counter[str] = Counter()
    errors: Counter[str] = Counter()
    times: dict[str, Counter[int]] = {}
    for report in reports:
        reads.update(report.reads)
        errors.update(report.errors)
        for name, steps in report.times.items():
            times.setdefault(name, Counter()).update(steps)
    return ClientReport(reads, errors, times)
