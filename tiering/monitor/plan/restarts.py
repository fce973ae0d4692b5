"""Detect restarts of database servers, and report the restarts as metrics.

Without these metrics, a server that comes back within seconds would be noticed only because some flow runs failed.
"""

from __future__ import annotations

from collections.abc import Mapping
from datetime import UTC, datetime

from tiering.model.text import TimeStyle, format_time
from tiering.model.watched import Sample, Series, ServerStart
from tiering.monitor.plan.alerts import Key, series_of

REPORT_SECONDS = 120.0
"""How long the metric of a restart is 1: enough for a notification, and for Prometheus to scrape it."""

UNCLEAN_SHUTDOWN = ("UncleanShutdown", "")


class RestartTracker:
    """Detects restarts of database servers, and an unclean shutdown of the monitor itself.

    `killed_at` is the time of the previous monitor's last poll, if that monitor was not stopped cleanly.
    """

    def __init__(self, killed_at: datetime | None = None) -> None:
        self._killed_at = killed_at
        self._read_at: dict[str, datetime] = {}
        self._restarts: dict[Key, tuple[float, str]] = {}

    def observe(self, starts: Mapping[str, ServerStart], now: float) -> set[Key]:
        """Record each server's start time, and return the alert keys of the restarts that were detected just now."""
        details: dict[Key, str] = {}
        if self._killed_at:
            details[UNCLEAN_SHUTDOWN] = f"Tiering was last running at {_format_time(self._killed_at)}."
            self._killed_at = None
        for server, start in starts.items():
            # Not a comparison of start times: after a failover, the URL leads to a server that started long ago.
            read_at = self._read_at.get(server)
            if read_at and start.started_at > read_at:
                has_crashed = start.statistics_reset_at and start.statistics_reset_at > read_at
                subject = "The server had crashed, and" if has_crashed else "The server"
                details["ServerRestarted", server] = f"{subject} started again at {_format_time(start.started_at)}."
            self._read_at[server] = start.read_at
        self._restarts |= {key: (now, detail) for key, detail in details.items()}
        return set(details)

    def sample(self, now: float) -> Sample:
        """Return the restart metrics, which are 1 for `REPORT_SECONDS` after a restart is noticed."""
        values = {Series("server_restarted", server): 0.0 for server in self._read_at}
        values[series_of(UNCLEAN_SHUTDOWN)] = 0.0
        details = {}
        for key, (noticed_at, detail) in self._restarts.items():
            values[series_of(key)] = float(now - noticed_at <= REPORT_SECONDS)
            details[series_of(key)] = detail
        return Sample(values, details=details)


def _format_time(at: datetime) -> str:
    return format_time(at.astimezone(UTC), TimeStyle.SECOND_UTC)
