"""How this client's calls went: for its own metrics, and every ten seconds in a report for whoever watches them all."""

from __future__ import annotations

import time
from collections import Counter, defaultdict
from functools import cache

from tiering import errors
from tiering.access.metrics import Metrics
from tiering.access.plan.histogram import step_of
from tiering.access.plan.reports import DATABASE, Report


class Calls:
    """Counts calls and queries since the last report. Belongs to one event loop."""

    def __init__(self, metrics: Metrics) -> None:
        self._metrics = metrics
        self._reads: dict[str, int] = {}
        self._errors: Counter[str] = Counter()
        self._times: defaultdict[str, Counter[int]] = defaultdict(Counter)
        self._histogram_of = cache(metrics.seconds.labels)

    def timed(self, path: str) -> _TimedCall:
        """Time the call in a `with` block, and count it where a store or the time fails it."""
        return _TimedCall(self, path)

    def note_call(self, path: str, seconds: float, problem: BaseException | None) -> None:
        """Count a call that has ended."""
        if isinstance(problem, errors.TransientError):
            self._errors[path] += 1
            self._metrics.errors.labels(path).inc()
        self._histogram_of(path).observe(seconds)
        self.note(path, seconds)

    def note(self, name: str, seconds: float) -> None:
        """Count how long something took."""
        self._times[name][step_of(seconds)] += 1

    def note_query(self, database: str, seconds: float) -> None:
        """Count how long a database took, its connection included."""
        self.note(f"{DATABASE} {database}", seconds)

    def take(self) -> Report | None:
        """Return what happened since the last time; None: nothing."""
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
    """One call. Not a generator's context manager: writers of single rows come by the ten thousand a second."""

    __slots__ = ("_began", "_calls", "_path")

    def __init__(self, calls: Calls, path: str) -> None:
        self._calls, self._path = calls, path

    def __enter__(self) -> None:
        self._began = time.perf_counter()

    def __exit__(self, kind: object, problem: BaseException | None, trace: object) -> None:
        self._calls.note_call(self._path, time.perf_counter() - self._began, problem)
