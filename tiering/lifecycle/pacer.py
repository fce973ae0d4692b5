"""Slow down bulk writes to PostgreSQL, by pausing between transactions while replicas or the WAL archive lag behind."""

from __future__ import annotations

import logging
import time
from collections.abc import Callable
from dataclasses import dataclass, field

from psycopg2.extensions import connection as Connection

from tiering import errors
from tiering.lifecycle.stores import table_space
from tiering.model import Dataset
from tiering.model.text import format_bytes
from tiering.stores.opening import Stores
from tiering.stores.pacing import POLL_SECONDS, STALLED_SECONDS, Lag, wait_for_lag
from tiering.stores.postgres.connection import Postgres

log = logging.getLogger(__name__)


@dataclass(slots=True)
class WritePacer:
    """Pauses bulk writes to a database while its replicas or WAL archive are too far behind. 0 or None disables a
    limit.
    """

    database: Postgres
    subject: str
    replica_lag_seconds: float
    wal_bytes_max: int | None
    stalled_seconds: float = STALLED_SECONDS
    _polled_at: float = float("-inf")
    _unreadable_limits: set[str] = field(default_factory=set)

    def wait(self) -> None:
        """Wait until replicas and the WAL archive have caught up enough for the next write. Call this between
        transactions.

        Raises:
            StoreUnavailable: A replica, replication slot or archive is too far behind, and is not catching up.
        """
        if time.monotonic() < self._polled_at + POLL_SECONDS:
            return
        wait_for_lag("replicas", self.subject, self._find_replica_lag, self.stalled_seconds)
        wait_for_lag("the WAL budget", self.subject, self._find_wal_lag, self.stalled_seconds)
        self._polled_at = time.monotonic()

    def _find_replica_lag(self) -> Lag | None:
        if not self.replica_lag_seconds:
            return None
        seconds, size_bytes, replica = self._read("replica_lag_seconds", table_space.find_replay_lag) or (0, 0, "")
        if seconds <= self.replica_lag_seconds / 2:
            return None
        cause = f"the replica {replica} is {seconds:.1f} s behind"
        hint = (
            "Check that the replica replays WAL. If the delay is intended, raise the dataset's `replica_lag_seconds`."
        )
        return Lag(size_bytes, cause, hint, seconds > self.replica_lag_seconds)

    def _find_wal_lag(self) -> Lag | None:
        if not self.wal_bytes_max:
            return None
        size_bytes, reader = self._read("sweep.wal_budget", table_space.find_wal_lag) or (0, "")
        if size_bytes < self.wal_bytes_max:
            return None
        # An archive takes only whole segments, so no wait would bring its lag below one.
        if size_bytes <= (self._read("sweep.wal_budget", table_space.read_wal_segment_bytes) or 0):
            return None
        hint = f"Check that it is receiving WAL, or raise `sweep.wal_budget` ({format_bytes(self.wal_bytes_max)})."
        return Lag(size_bytes, f"{reader} is {format_bytes(size_bytes)} of WAL behind", hint)

    def _read[Reading](self, limit: str, read: Callable[[Connection], Reading]) -> Reading | None:
        if limit in self._unreadable_limits:
            return None
        try:
            with self.database.transaction("measure the lag of", self.database.name) as connection:
                return read(connection)
        except errors.PermanentError as exc:  # the views may be revoked, and Aurora can refuse WAL functions
            log.warning("`%s` is not enforced on %s: %s", limit, self.database.name, exc.cause)
            self._unreadable_limits.add(limit)
            return None


def pacer_of(stores: Stores, database: Postgres, dataset: Dataset) -> WritePacer:
    """Return an object that pauses bulk writes according to the dataset's limits for replica lag and unarchived WAL."""
    return WritePacer(database, dataset.name, dataset.replica_lag_seconds, stores.policies.budget.wal_bytes)
