"""Retry object store requests during an outage, and limit the bandwidth of backups and restores.

Each request is retried individually, so after an outage only the parts that were in flight are transferred again. If
the object store has never answered, its requests are not retried, because no work would be lost and the configured
address may be wrong.
"""

from __future__ import annotations

import logging
import math
import threading
import time
from collections.abc import Callable
from concurrent.futures import CancelledError
from contextvars import copy_context

from tiering.errors import StoreUnavailable, Throttled
from tiering.stores.activity import record_store_call

log = logging.getLogger(__name__)


PAUSE_SECONDS_MIN = 0.25
PAUSE_SECONDS_MAX = 10.0
BURST_SECONDS = 1.0
_WARNING_SECONDS = 60.0
_TICK_SECONDS = 0.5


class RateLimit:
    """A token bucket that threads share. A rate of 0 is no limit."""

    def __init__(self, bytes_per_second: int = 0, clock: Callable[[], float] = time.monotonic) -> None:
        self._bytes_per_second = bytes_per_second
        self._clock = clock
        self._lock = threading.Lock()
        self._free_at = -math.inf

    def reserve(self, size_bytes: int) -> float:
        """Count bytes against the limit, and return the seconds for which the caller must pause."""
        if not self._bytes_per_second:
            return 0.0
        with self._lock:
            now = self._clock()
            self._free_at = max(self._free_at, now - BURST_SECONDS) + size_bytes / self._bytes_per_second
            return max(0.0, self._free_at - now)


class Transfer:
    """Retries and rate-limits the object store requests of one backup or restore. Thread-safe.

    By default, nothing is retried and the rate is unlimited. Create this object in the thread that runs the backup or
    restore step, because Prefect uses that thread's context to assign log lines to a run.
    """

    def __init__(
        self, outage_seconds: float = 0, upload_bytes_per_second: int = 0, download_bytes_per_second: int = 0
    ) -> None:
        self.outage_seconds = outage_seconds
        self.uploads = RateLimit(upload_bytes_per_second)
        self.downloads = RateLimit(download_bytes_per_second)
        self._has_answered = False
        self._warned_at = -math.inf
        self._context = copy_context()

    def run[Result](self, request: Callable[[], Result], cancelled: threading.Event | None = None) -> Result:
        """Send a request that is safe to repeat, and repeat it for up to `outage_seconds` during an outage.

        Raises:
            StoreUnavailable, Throttled: the store has never answered, or has not come back in time.
            CancelledError: `cancelled` was set during the wait.
        """
        deadline = math.inf
        pause_seconds = PAUSE_SECONDS_MIN
        while True:
            try:
                result = request()
            except (StoreUnavailable, Throttled) as exc:
                now = time.monotonic()
                # The first failure sets the deadline. Only `stop_waiting` moves it, and only to an earlier time.
                deadline = min(deadline, now + self.outage_seconds)
                if now >= deadline or not self._has_answered:
                    # Otherwise each queued request would wait for the whole period again.
                    self._has_answered = False
                    raise
                if now - self._warned_at >= _WARNING_SECONDS:
                    self._warned_at = now
                    text = "waiting up to %.0f s for the object store: %s"
                    self._context.copy().run(log.warning, text, deadline - now, exc.cause)
                pause(min(pause_seconds, deadline - now), cancelled)
                pause_seconds = min(2 * pause_seconds, PAUSE_SECONDS_MAX)
            else:
                self._has_answered = True
                return result

    def for_other_store(self) -> Transfer:
        """Return a `Transfer` for requests to another object store, with the same retry period and no rate limits."""
        return Transfer(self.outage_seconds)

    def stop_waiting(self) -> None:
        """Stop retrying during an outage, so that waiting requests fail and do not delay the process's exit."""
        self.outage_seconds = 0

    def record_answer(self) -> None:
        """Note that the object store has answered a request made elsewhere, so that later failures are retried.

        `run` does not retry requests to a store that has never answered, because its address may be wrong.
        """
        self._has_answered = True


def pause(seconds: float, cancelled: threading.Event | None = None) -> None:
    """Sleep, while reporting progress to the watchdog. Use this only for waits that have their own time limit.

    Raises:
        CancelledError: `cancelled` is set.
    """
    deadline = time.monotonic() + seconds
    while (seconds_left := deadline - time.monotonic()) > 0:
        if cancelled and cancelled.is_set():
            raise CancelledError
        record_store_call()
        time.sleep(min(seconds_left, _TICK_SECONDS))
