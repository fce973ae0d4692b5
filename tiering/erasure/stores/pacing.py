"""Limit how fast an erasure reads data, so that its scans do not overload the databases and S3."""

from __future__ import annotations

import threading
import time
from collections.abc import Callable

_CREDIT_SECONDS = 1.0
"""The most idle time, in seconds, that the rate limiter lets later reads make up for."""


class ReadPacer:
    """A rate limiter that keeps the combined reads of all threads to an average MB/s. A rate of 0 means no limit."""

    def __init__(
        self,
        megabytes_per_second: float,
        clock: Callable[[], float] = time.monotonic,
        sleep: Callable[[float], None] = time.sleep,
    ) -> None:
        self._bytes_per_second = megabytes_per_second * 1e6
        self._clock = clock
        self._sleep = sleep
        self._lock = threading.Lock()
        self._due_at = clock()

    def wait(self, bytes_read: int) -> None:
        """Sleep long enough after reading `bytes_read` bytes to stay within the rate limit.

        Do not call this inside a transaction.
        """
        if not self._bytes_per_second:
            return
        with self._lock:
            now = self._clock()
            self._due_at = max(self._due_at, now - _CREDIT_SECONDS) + bytes_read / self._bytes_per_second
            seconds = self._due_at - now
        if seconds > 0:
            self._sleep(seconds)
