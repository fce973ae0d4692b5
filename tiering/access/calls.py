"""Latency and error counts of a client's calls, for its Prometheus metrics and its reports to the monitor."""

from __future__ import annotations

import time
from collections import Counter, defaultdict
from functools import cache

from tiering import errors
from tiering.access.metrics import Metrics
from tiering.access.plan.histogram import step_of
from tiering.access.plan.reports import DATABASE, Report


class Calls:
    """Counts calls and queries since the last report. Bound to one event loop."""

    def __init__(self, metrics: Metrics) -> None:
        self._metrics = metrics
        self._reads: dict[str, int] = {}
        self._errors: Counter[str] = Counter()
        self._times: defaultdict[str, Counter[int]] = defaultdict(Counter)
        self._histogram_of = cache(metrics.seconds.labels)

    def timed(self, path: str) -> _TimedCall:
        """Time the call in a `with` block, and count a transient error as a failure."""
        return _TimedCall(self, path)

    def note_call(self, path: str, seconds: float, problem: BaseException | None) -> None:
        """Record a finished call."""
        if isinstance(problem, errors.TransientError):
            self._errors[path] += 1
            self._metrics.errors.labels(path).inc()
        self._histogram_of(path).observe(seconds)
        self.note(path, seconds)

    def note(self, name: str, seconds: float) -> None:
        """Record a latency."""
        self._times[name][step_of(seconds)] += 1

    def note_query(self, database: str, seconds: float) -> None:
        """Record a database query's latency, including the wait for a connection."""
        self.note(f"{DATABASE} {database}", seconds)

    def take(self) -> Report | None:
        """Return and reset the counts; None if there was no activity."""
        reads: Counter[str] = Counter()
        for family in self._metrics.reads.collect():
            for sample in family.samples:
                if sample.name.endswith("_total"):
                    reads[sample.labels["outcome"]] += int(sample.value)
        new = {outcome: count - self._reads.get(outcome, 0) for outcome, count in reads.items()}
        self._reads = dict(reads)
        report = Report({name: count for name, count in new.items() if count}, self._errors, dict(self._times))
        self._errors, self._times = Counter(), defaultdict(Counter)
        return report if report.reads or report.times else None


class _TimedCall:
    """Times one call. `contextmanager` would be too slow for 10,000 single-row writes per second."""

    __slots__ = ("_began", "_calls", "_path")

    def __init__(self, calls: Calls, path: str) -> None:
        self._calls, self._path = calls, path

    def __enter__(self) -> None:
        self._began = time.perf_counter()

    def __exit__(self, kind: object, problem: BaseException | None, trace: object) -> None:
        self._calls.note_call(self._path, time.perf_counter() - self._began, problem)
