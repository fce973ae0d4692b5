"""Remember a database's replicas, so that the monitor keeps reporting a replica's lag after it disconnects.

The primary server measures the lag only of replicas that are connected to it.
"""

from __future__ import annotations

from collections.abc import Mapping

from tiering.model.watched import Series

REMEMBER_SECONDS = 86_400.0
"""How long a disconnected replica is reported as failed, if no configuration says whether it should exist."""

Lags = Mapping[str, float | None]
"""The lag of each replica in seconds; None if the server does not know it."""


class ReplicaTracker:
    """Tracks the replicas of one database, and when each was last known to be up to date."""

    def __init__(self, store: str) -> None:
        self._store = store
        self._current_at: dict[str, float] = {}

    def __contains__(self, name: str) -> bool:
        return name in self._current_at

    def observe(self, lags: Lags, now: float) -> dict[Series, float]:
        """Return the `replication_lag` metric for these replicas, and forget all other replicas.

        If a replica's lag is unknown, the time since it was last up to date is reported.
        """
        current_at = self._current_at
        self._current_at = {name: current_at.get(name, now) if lag is None else now - lag for name, lag in lags.items()}
        return {Series("replication_lag", f"{self._store}, {name}"): now - at for name, at in self._current_at.items()}

    def with_missing(self, connected: Lags, now: float) -> Lags:
        """Return the lags of the connected replicas, plus an unknown lag for each recently disconnected replica.

        Each new address replaces one disconnected replica, because a restarted container gets a new address.
        """
        disconnected = sorted((at, name) for name, at in self._current_at.items() if name not in connected)
        replaced = len(connected.keys() - self._current_at.keys())
        return {**connected, **{name: None for at, name in disconnected[replaced:] if now - at < REMEMBER_SECONDS}}
