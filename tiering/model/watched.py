"""Data classes for monitoring: time series, and the metrics that are collected from a server in one poll."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from datetime import datetime


@dataclass(frozen=True, slots=True, order=True)
class Series:
    """Identifies a time series of monitoring data by its metric and its label.

    Attributes:
        name: The name of a metric that is defined in `monitor/plan/metrics.py`.
        of: What is measured, such as a database, a disk or a request path. Empty for a global metric.
    """

    name: str
    of: str = ""


@dataclass(frozen=True, slots=True)
class MissingRight:
    """A metric that the monitor's database user is not permitted to read, and how to grant the permission."""

    store: str
    metric: str
    remedy: str

    def __str__(self) -> str:
        return f"The monitor may not read {self.metric} of {self.store}"


@dataclass(frozen=True, slots=True)
class ServerStart:
    """A server's start time, as reported by the server itself.

    Attributes:
        read_at: When the server was asked.
        statistics_reset_at: When PostgreSQL last reset its statistics, which it does after a crash but not after a
            clean restart.
    """

    started_at: datetime
    read_at: datetime
    statistics_reset_at: datetime | None = None


@dataclass(frozen=True, slots=True)
class Sample:
    """The metrics that were collected from one database or service in one poll.

    Attributes:
        values: The current values of gauges.
        counts: Counters since the server started. The monitor shows their rate per second.
        details: For some series, the text that an alert shows instead of the value.
        notified: The series whose current problem a flow has already sent a notification about.
        starts: The start time of each server, by server name.
    """

    values: Mapping[Series, float] = field(default_factory=dict)
    counts: Mapping[Series, float] = field(default_factory=dict)
    missing_rights: tuple[MissingRight, ...] = ()
    details: Mapping[Series, str] = field(default_factory=dict)
    notified: frozenset[Series] = frozenset()
    starts: Mapping[str, ServerStart] = field(default_factory=dict)
