"""Limit the rate at which an erasure scans the stores."""

from __future__ import annotations

import threading
import time
from collections.abc import Callable

_CREDIT_SECONDS = 1.0
"""The most idle time that counts toward later reads."""


class ReadPacer:
    """Keeps the reads of all threads to a mean rate; 0 means no limit."""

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
        """Pause after a read for as long as the rate requires. Call it outside any transaction."""
        if not self._bytes_per_second:
            return
        with self._lock:
            now = self._clock()
            self._due_at = max(self._due_at, now - _CREDIT_SECONDS) + bytes_read / self._bytes_per_second
            seconds = self._due_at - now
        if seconds > 0:
            self._sleep(seconds)
