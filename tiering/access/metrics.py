"""The access client's Prometheus metrics, and the latency and error counts that it reports to the monitor."""

from __future__ import annotations

import logging
import time
from bisect import bisect_left
from collections import Counter, defaultdict
from functools import partial
from itertools import accumulate
from typing import override

from prometheus_client import CollectorRegistry, Gauge, Histogram
from prometheus_client import Counter as PrometheusCounter
from prometheus_client.core import HistogramMetricFamily
from prometheus_client.registry import Collector

from tiering import errors
from tiering.access.plan.bypass import (
    NO_URL,
    STARTING,
    UNTRUSTED,
    bypass_reason,
    describe_bypass,
)
from tiering.access.plan.histogram import bucket_of
from tiering.access.plan.reports import DATABASE, ClientReport

log = logging.getLogger(__name__)

QUIET_SECONDS = 300.0
"""A reason to bypass the cache is logged again only after it has not occurred for this long."""

_SECONDS = (0.0001, 0.00025, 0.0005, 0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1, 2.5, 5, 10, 30)


class LatencyHistogram(Collector):
    """A lock-free collector for the Prometheus histogram `tiering_access_seconds`.

    The library's histogram takes two locks per value, which costs a fifth of the time of a buffered write.
    """

    _labelnames = ("path",)

    def __init__(self) -> None:
        self._counts: defaultdict[str, list[int]] = defaultdict(lambda: [0] * (len(_SECONDS) + 1))
        self._sums: defaultdict[str, float] = defaultdict(float)

    def observe(self, path: str, seconds: float) -> None:
        """Record the duration of one call. `path` is the kind of call, such as `warm` or `real_time`."""
        self._counts[path][bisect_left(_SECONDS, seconds)] += 1
        self._sums[path] += seconds

    def describe(self) -> list[HistogramMetricFamily]:
        """Describe the metric, so that a Prometheus registry can reject a duplicate registration."""
        return self.collect()

    @override
    def collect(self) -> list[HistogramMetricFamily]:
        text = "Call latency by path: hot (a cache miss), warm, cold, or a write mode."
        family = HistogramMetricFamily("tiering_access_seconds", text, labels=self._labelnames)
        bounds = [*(str(float(bound)) for bound in _SECONDS), "+Inf"]
        for path, counts in list(self._counts.items()):
            family.add_metric([path], list(zip(bounds, accumulate(counts), strict=True)), self._sums.get(path, 0.0))
        return [family]


class ClientMetrics:
    """The client's Prometheus metrics, named `tiering_access_…`.

    Two clients in one process need separate registries, or must share one `ClientMetrics`.
    """

    def __init__(self, registry: CollectorRegistry | None = None) -> None:
        self.registry = registry or CollectorRegistry()
        counter = partial(PrometheusCounter, registry=self.registry)
        gauge = partial(Gauge, registry=self.registry)
        histogram = partial(Histogram, buckets=_SECONDS, registry=self.registry)
        self.reads = counter("tiering_access_reads", "Reads by key kind and outcome.", ["kind", "outcome"])
        self.seconds = LatencyHistogram()
        self.registry.register(self.seconds)
        self.errors = counter("tiering_access_errors", "Calls that timed out or found a store unavailable.", ["path"])
        self.hit_seconds = histogram("tiering_access_hit_seconds", "Cache hit latency, sampled 1 in 64.")
        self.breaker = gauge("tiering_access_breaker", "Circuit breaker: 0 closed, 1 half-open, 2 open.", ["store"])
        self.writes = counter("tiering_access_rows_written", "Rows written by dataset and mode.", ["dataset", "mode"])
        self.bypassed = counter("tiering_access_bypassed", "Writes that bypassed the cache and invalidated it.")
        self.journal_rows = gauge("tiering_access_journal_rows", "Acknowledged rows not yet in their database.")
        self.journal_seconds = gauge("tiering_access_journal_seconds", "Age of the oldest row in the journal.")
        self.rejected = counter("tiering_access_rows_rejected", "Journal rows that their database rejected.")
        self.evicted = gauge("tiering_access_evicted_keys", "Keys that Redis has evicted since it started.")
        self.used_bytes = gauge("tiering_access_used_bytes", "Memory used by Redis.")
        self.uncached = counter("tiering_access_uncached", "Loads and writes without the cache, by reason.", ["reason"])
        self._quiet_until: dict[str, float] = {}
        self._uncacheable_kinds: set[str] = set()

    def note_bypass(self, cause: str) -> None:
        """Count a load or write that had to bypass the cache. Only the first bypass of an outage is logged."""
        reason = bypass_reason(cause)
        now = time.monotonic()
        self.uncached.labels(reason.name).inc()
        if now >= self._quiet_until.get(reason.name, now):
            level = logging.INFO if cause in (NO_URL, STARTING) else logging.WARNING
            log.log(level, "%s. %s", describe_bypass(cause), reason.hint)
        self._quiet_until[reason.name] = now + QUIET_SECONDS
        if cause != STARTING:  # this client's own writes now make the cache untrusted, which is no news
            self._quiet_until[bypass_reason(UNTRUSTED).name] = now + QUIET_SECONDS

    def note_uncacheable(self, kind: str, problem: str) -> None:
        """Count a loaded value that cannot be cached exactly, and log the first one of its key kind."""
        self.uncached.labels("value").inc()
        if kind not in self._uncacheable_kinds:
            self._uncacheable_kinds.add(kind)
            log.warning("a value of kind %s is loaded on every read (%s). Convert it to built-in types.", kind, problem)


class CallCounter:
    """Counts calls and queries since the last report. Bound to one event loop."""

    def __init__(self, metrics: ClientMetrics) -> None:
        self._metrics = metrics
        self._reads: dict[str, int] = {}
        self._errors: Counter[str] = Counter()
        self._times: defaultdict[str, Counter[int]] = defaultdict(Counter)

    def time_call(self, path: str) -> _TimedCall:
        """Time the call in a `with` block, and count a transient error as a failure."""
        return _TimedCall(self, path)

    def record_call(self, path: str, seconds: float, problem: BaseException | None) -> None:
        """Record a finished call."""
        if isinstance(problem, errors.TransientError):
            self._errors[path] += 1
            self._metrics.errors.labels(path).inc()
        self._metrics.seconds.observe(path, seconds)
        self.record_latency(path, seconds)

    def record_latency(self, name: str, seconds: float) -> None:
        """Record a latency."""
        self._times[name][bucket_of(seconds)] += 1

    def note_query(self, database: str, seconds: float) -> None:
        """Record a database query's latency, including the wait for a connection."""
        self.record_latency(f"{DATABASE} {database}", seconds)

    def take_report(self) -> ClientReport | None:
        """Return and reset the counts; None if there was no activity."""
        reads: Counter[str] = Counter()
        for family in self._metrics.reads.collect():
            for sample in family.samples:
                if sample.name.endswith("_total"):
                    reads[sample.labels["outcome"]] += int(sample.value)
        deltas = {outcome: count - self._reads.get(outcome, 0) for outcome, count in reads.items()}
        self._reads = dict(reads)
        report = ClientReport({name: count for name, count in deltas.items() if count}, self._errors, dict(self._times))
        self._errors = Counter()
        self._times = defaultdict(Counter)
        return report if report.reads or report.times else None


class _TimedCall:
    """Times one call. `contextmanager` would be too slow for 10,000 single-row writes per second."""

    __slots__ = ("_began", "_calls", "_path")

    def __init__(self, calls: CallCounter, path: str) -> None:
        self._calls = calls
        self._path = path

    def __enter__(self) -> None:
        self._began = time.perf_counter()

    def __exit__(self, kind: object, problem: BaseException | None, trace: object) -> None:
        self._calls.record_call(self._path, time.perf_counter() - self._began, problem)
