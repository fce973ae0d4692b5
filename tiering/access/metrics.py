"""The client's Prometheus metrics: cache hits, latency, circuit breakers and the journal."""

from __future__ import annotations

from functools import partial

from prometheus_client import CollectorRegistry, Counter, Gauge, Histogram

_SECONDS = (0.0001, 0.00025, 0.0005, 0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1, 2.5, 5, 10, 30)


class Metrics:
    """The metrics `tiering_access_…`. Two clients in one process need separate registries or one shared Metrics."""

    def __init__(self, registry: CollectorRegistry | None = None) -> None:
        self.registry = registry or CollectorRegistry()
        counter, gauge = partial(Counter, registry=self.registry), partial(Gauge, registry=self.registry)
        histogram = partial(Histogram, buckets=_SECONDS, registry=self.registry)
        self.reads = counter("tiering_access_reads", "Reads by key kind and outcome.", ["kind", "outcome"])
        self.seconds = histogram(
            "tiering_access_seconds", "Call latency by path: hot (a cache miss), warm, cold, or a write mode.", ["path"]
        )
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
