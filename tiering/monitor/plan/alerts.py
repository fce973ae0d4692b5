"""The alerts, and whether one rings. `infra/prometheus/alerts.yaml` is written from the same table.

An alert rings when its condition has held at every look for so long. A store that does not answer says nothing about
its numbers: what was known of them stands for GAP_SECONDS, and then it is the silence that rings.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, replace
from enum import StrEnum

from tiering.model.watched import Series

GAP_SECONDS = 300.0
"""As Prometheus does."""

HOUR, DAY = 3600.0, 86_400.0


class Severity(StrEnum):
    """How soon a person should look."""

    CRITICAL = "critical"
    WARNING = "warning"


@dataclass(frozen=True, slots=True)
class Alert:
    """One alert.

    Attributes:
        name: of the alert, and of its section in docs/runbooks/alerts.md.
        number: that is judged, for each thing that it belongs to.
        limit: beyond which the condition holds.
        for_seconds: it has to hold so long.
        severity: how soon a person should look.
        text: what is wrong.
        first: what to do first.
        is_below: it rings below the limit, not above.
        traffic: a number without place, and what it has to reach: without traffic a ratio says nothing.
        again_seconds: after which a person is told again while it rings.
    """

    name: str
    number: str
    limit: float
    for_seconds: float
    severity: Severity
    text: str
    first: str
    is_below: bool = False
    traffic: tuple[str, float] | None = None
    again_seconds: float = 4 * HOUR


ALERTS = (
    Alert("CacheHitRatioLow", "cache_hit_ratio", 0.8, 300, Severity.CRITICAL,
          "The cache answers too few reads.",
          "Was Redis restarted? `tiering warm --any-day` fills it.", is_below=True,
          traffic=("cache_reads_per_second", 1.0)),
    Alert("QueriesSlow", "query_execution_time_p95", 1.0, 300, Severity.CRITICAL,
          "More than one query in twenty takes over a second.",
          "Look who waits for whom: `SELECT pid, pg_blocking_pids(pid), query FROM pg_stat_activity`."),
    Alert("ReplicationLags", "replication_lag", 60.0, 60, Severity.CRITICAL,
          "A replica is more than a minute behind.",
          "Is the replica up, and is its disk full? Never drop the slot `tiering`: backups hang on it."),
    Alert("RegionFarBehind", "region_lag", 30.0, 0, Severity.CRITICAL,
          "Another region's copy lacks more than is allowed to be lost.",
          "`tiering regions` says which, and whether it could take over: docs/runbooks/alerts.md."),
    Alert("ErrorRateHigh", "error_rate", 0.05, 120, Severity.CRITICAL,
          "More than one call in twenty fails.",
          "`tiering health` says which store does not answer; docs/runbooks/server-down.md goes on.",
          traffic=("throughput_requests_per_second", 0.2)),
    Alert("StoreSilent", "silence", 300.0, 0, Severity.CRITICAL,
          "A store has not answered for five minutes.",
          "`tiering status` shows what runs; `tiering doctor` says why a server refuses."),
    Alert("RegionBehind", "region_lag", 10.0, 0, Severity.WARNING,
          "Another region's copy falls behind.",
          "Is the line between the regions up? `tiering regions` names every copy.", again_seconds=DAY),
    Alert("StorageFills", "storage_utilization", 0.8, 600, Severity.WARNING,
          "A disk is more than four fifths full.",
          "See what grows: docs/runbooks/full-disk-or-bucket.md.", again_seconds=DAY),
    Alert("ConnectionPoolFills", "connection_pool_utilization", 0.7, 300, Severity.WARNING,
          "A database has few connections left.",
          "End who is `idle in transaction`: `SELECT pid, application_name, state FROM pg_stat_activity`.",
          again_seconds=DAY),
    Alert("SlowQueries", "slow_query_count", 10.0, 180, Severity.WARNING,
          "More than ten queries a minute take over a second.",
          "See who waits for whom, as for QueriesSlow.", again_seconds=DAY),
    Alert("CacheMemoryFills", "cache_memory_utilization", 0.85, 600, Severity.WARNING,
          "Redis has little memory left.",
          "A cache may be full: act only if the hit ratio falls as well.", again_seconds=7 * DAY),
)  # fmt: skip
BY_NAME = {alert.name: alert for alert in ALERTS}


@dataclass(frozen=True, slots=True)
class Standing:
    """How long the condition of an alert has held.

    Attributes:
        since: the look at which it began to hold.
        seen_at: the last look that had the number.
        is_ringing: it has held for long enough.
    """

    since: float
    seen_at: float
    value: float
    is_ringing: bool


Standings = Mapping[tuple[str, str], Standing]
"""(Alert, what it belongs to) → how it stands; absent: its condition does not hold."""


def holds(alert: Alert, value: float, values: Mapping[Series, float]) -> bool:
    """Tell whether the condition of an alert holds for a value."""
    if alert.traffic is not None and values.get(Series(alert.traffic[0]), 0.0) < alert.traffic[1]:
        return False
    return value < alert.limit if alert.is_below else value > alert.limit


def judge(before: Standings, values: Mapping[Series, float], now: float) -> dict[tuple[str, str], Standing]:
    """Say how all alerts stand after a look.

    Args:
        before: how they stood.
        values: that the look found.
        now: its instant, in seconds.
    """
    found = {}
    for alert in ALERTS:
        for series, value in values.items():
            if series.name == alert.number and holds(alert, value, values):
                earlier = before.get((alert.name, series.of))
                since = earlier.since if earlier else now
                is_ringing = now - since >= alert.for_seconds
                found[alert.name, series.of] = Standing(since, now, value, is_ringing)
    for key, standing in before.items():
        is_unknown = Series(BY_NAME[key[0]].number, key[1]) not in values
        if is_unknown and now - standing.seen_at <= GAP_SECONDS:
            is_ringing = now - standing.since >= BY_NAME[key[0]].for_seconds
            found[key] = replace(standing, is_ringing=is_ringing)
    return found
