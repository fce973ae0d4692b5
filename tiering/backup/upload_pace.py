"""Let a WAL or oplog archiver delay uploads that contain only heartbeats, because each request costs money.

Heartbeats are records that Tiering writes every second to test restores. A recovery restores all databases to the same
time, so every archive must have reached that time. While any archiver sees real writes, the other archivers therefore
upload their heartbeats immediately too. The archivers signal this to each other through their sessions in the warm
PostgreSQL database.
"""

from __future__ import annotations

import logging
import math
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress

from tiering.backup.sources import sources_of
from tiering.backup.stores.postgres.idle import exchange_activity
from tiering.backup.stores.postgres.wal import WalServer
from tiering.errors import PolicyError, TieringError
from tiering.policy.backups import LOG_STORES
from tiering.policy.recovery import read_idle_upload_seconds
from tiering.settings import Settings, read_policies

log = logging.getLogger(__name__)

BUSY_SECONDS = 10.0
"""For how long after an application's write the archiver still uploads Tiering's heartbeat records at once.

The time of that write becomes recoverable only when a later commit, such as a heartbeat, is archived.
"""

_SILENCE_SECONDS = 3.0
_EXCHANGE_SECONDS = 0.5
_RETRY_SECONDS = 5.0


class UploadPace:
    """Decides when a WAL or oplog archiver may delay an upload to save requests, because the database is idle.

    If no settings are given, uploads are never delayed.
    """

    def __init__(self, settings: Settings | None = None) -> None:
        self.interval_seconds = settings.archive_interval_seconds if settings else None
        self._settings = settings
        self._idle_seconds = 0.0
        self._policy_read_at = -math.inf
        self._write_at = time.monotonic()
        self._heartbeat_at = -math.inf
        self._others_idle_until = math.inf

    @property
    def has_heartbeats(self) -> bool:
        """Whether the archiver has seen one of Tiering's once-a-second heartbeat writes in the last few seconds."""
        return time.monotonic() - self._heartbeat_at < _SILENCE_SECONDS

    @property
    def is_busy(self) -> bool:
        """Whether the archiver has recently seen a write by the application, not only Tiering's heartbeats."""
        return time.monotonic() - self._write_at < BUSY_SECONDS

    def record_activity(self, *, is_urgent: bool, has_heartbeat: bool) -> None:
        """Note whether newly received WAL or oplog contains an application's write (`is_urgent`) or a heartbeat."""
        if is_urgent:
            self._write_at = time.monotonic()
        if has_heartbeat:
            self._heartbeat_at = time.monotonic()

    def may_defer(self, waited_seconds: float) -> bool:
        """Return whether the upload of a batch that is `waited_seconds` old may be delayed further."""
        has_write = time.monotonic() - self._write_at <= waited_seconds
        if has_write or self.is_busy or not self.has_heartbeats or time.monotonic() > self._others_idle_until:
            return False
        if self._settings and time.monotonic() - self._policy_read_at > _RETRY_SECONDS:
            self._policy_read_at = time.monotonic()
            self._idle_seconds = 0.0
            with suppress(PolicyError):  # the RPO is unknown, so nothing waits
                self._idle_seconds = read_idle_upload_seconds(read_policies(self._settings.policies))
        return waited_seconds < self._idle_seconds

    @contextmanager
    def follow_other_archivers(self) -> Iterator[None]:
        """During the block, exchange busy or idle status with the archivers of the installation's other servers."""
        settings = self._settings
        stop = threading.Event()
        if settings and sum(len(sources_of(settings, store)) for store in LOG_STORES) > 1:
            self._others_idle_until = -math.inf
            ledger = WalServer(settings.warm_pg_url)
            threading.Thread(target=self._exchange, args=(ledger, stop), name="pace", daemon=True).start()
        try:
            yield
        finally:
            stop.set()

    def _exchange(self, ledger: WalServer, stop: threading.Event) -> None:
        while not stop.is_set():
            try:
                with ledger.open_connection("find the other archivers on") as connection:
                    while not stop.wait(_EXCHANGE_SECONDS):
                        is_other_busy = exchange_activity(connection, is_busy=self.is_busy)
                        # The answer expires, so that nothing is deferred while this database hangs.
                        self._others_idle_until = -math.inf if is_other_busy else time.monotonic() + _SILENCE_SECONDS
            except TieringError as exc:
                log.debug("heartbeats are uploaded at once: %s", exc)
                stop.wait(_RETRY_SECONDS)
