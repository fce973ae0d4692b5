"""The numbers that are watched: what each is called, what it means, and how a person reads its value."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import dataclass

from tiering.model.text import significant
from tiering.model.watched import Look, Series


@dataclass(frozen=True, slots=True)
class Number:
    """One number.

    Attributes:
        name: that it has everywhere; `tiering_` goes before it in Prometheus.
        unit: "share", "seconds", "bytes", "per second" or "count".
        of: what `Series.of` names; empty: it stands alone.
        text: what it says, in a sentence.
    """

    name: str
    unit: str
    of: str
    text: str


NUMBERS = (
    Number("cache_hit_ratio", "share", "", "Reads by key that the cache answered, of the last five minutes."),
    Number("cache_reads_per_second", "per second", "", "Reads by key of all applications, of the last minute."),
    Number("response_time_p95", "seconds", "path", "Of twenty calls of an application, nineteen were as fast."),
    Number("throughput_requests_per_second", "per second", "", "Calls of all applications, of the last minute."),
    Number("error_rate", "share", "", "Calls that failed because a store or the time was missing."),
    Number(
        "query_execution_time_p95", "seconds", "database", "Of twenty queries of applications, nineteen were as fast."
    ),
    Number("slow_query_count", "count", "", "Queries of applications that took a second or more, in the last minute."),
    Number("connection_pool_utilization", "share", "database", "Connections in use, of those that the server allows."),
    Number(
        "replication_lag", "seconds", "replica", "How far a replica is behind, or for how long it was not heard of."
    ),
    Number("region_lag", "seconds", "copy", "How far another region's copy of a store is behind the primary."),
    Number("cache_memory_utilization", "share", "", "Memory in use, of the fullest Redis master."),
    Number("eviction_rate", "per second", "", "Keys that Redis gave up for want of memory."),
    Number("key_expiration_rate", "per second", "", "Keys of Redis whose time was over."),
    Number("data_freshness", "seconds", "dataset", "Age of the newest row; of bars in trading time."),
    Number("available_storage_space", "bytes", "disk", "Room that is left."),
    Number("storage_utilization", "share", "disk", "Room that is taken."),
    Number("storage_latency_p95", "seconds", "store", "Of twenty small writes or questions, nineteen were as fast."),
    Number("storage_throughput", "per second", "disk", "Bytes read and written."),
    Number("disk_io_utilization", "share", "disk", "Part of the time in which the disk had work."),
    Number("quarantined_units", "count", "", "Units that wait for a person: `tiering explain`."),
    Number("backup_age", "seconds", "store", "Since the newest backup began that did not fail."),
    Number("proven_backup_age", "seconds", "store", "Since the newest backup began that a server was started on."),
    Number("drill_age", "seconds", "", "Since the newest drill of a recovery that passed."),
    Number("late_runs", "count", "", "Flow runs that should have begun: is there a worker?"),
    Number("silence", "seconds", "store", "For how long a store has not answered."),
)
BY_NAME = {number.name: number for number in NUMBERS}

RATES = {
    "evicted_keys": "eviction_rate",
    "expired_keys": "key_expiration_rate",
    "disk_bytes": "storage_throughput",
    "disk_busy_seconds": "disk_io_utilization",
}
"""What is counted → the number that its growth a second is."""

TOGETHER = ("eviction_rate", "key_expiration_rate")
"""Rates of several servers that are one number."""


def rates(before: Mapping[Series, float], now: Mapping[Series, float], seconds: float) -> dict[Series, float]:
    """Turn counts into rates. A count that fell began anew with its server: what it has now came since."""
    found: dict[Series, float] = {}
    for series, count in now.items():
        if series in before and seconds > 0:
            grown = count - before[series] if count >= before[series] else count
            name = RATES[series.name]
            rate = Series(name, "" if name in TOGETHER else series.of)
            found[rate] = found.get(rate, 0.0) + grown / seconds
    return {series: min(1.0, rate) if BY_NAME[series.name].unit == "share" else rate for series, rate in found.items()}


def together(looks: Iterable[Look]) -> Look:
    """Put the looks at several stores together."""
    values: dict[Series, float] = {}
    counts: dict[Series, float] = {}
    for look in looks:
        values |= look.values
        counts |= look.counts
    return Look(values, counts)


def shown(number: Number, value: float) -> str:
    """Write a value for a person, with its unit."""
    if number.unit == "share":
        return f"{100 * value:.1f} %"
    if number.unit == "seconds":
        return shown_seconds(value)
    if number.unit == "bytes" or number.name == "storage_throughput":
        return _scaled(value, "B") + ("/s" if number.unit == "per second" else "")
    return f"{value:,.0f}" if number.unit == "count" else f"{value:,.1f}/s"


def shown_seconds(seconds: float) -> str:
    """Write a length of time in the unit that suits it."""
    if seconds < 1:
        return f"{significant(1000 * seconds)} ms"
    for name, length in (("days", 86_400), ("h", 3600), ("min", 60)):
        if seconds >= 2 * length:
            return f"{significant(seconds / length)} {name}"
    return f"{significant(seconds)} s"


def _scaled(value: float, unit: str) -> str:
    for prefix in ("", "k", "M", "G", "T"):
        if abs(value) < 1000:
            return f"{significant(value)} {prefix}{unit}"
        value /= 1000
    return f"{value:,.0f} P{unit}"
