"""Abort database requests that make no progress. Tiering uses this instead of statement and socket timeouts.

A timeout cannot tell whether a silent connection is waiting for hours of healthy work, for a lock, or for a hung
server. One thread per process therefore asks the server about each request that has been waiting for a while.
`postgres/sessions.py` and `mongo/commands.py` implement the asking and the aborting for each database.
docs/reference/operation.md#timeouts has the rules.
"""

from __future__ import annotations

import logging
import os
import threading
import time
from abc import ABC, abstractmethod
from dataclasses import dataclass
from enum import IntEnum
from weakref import WeakSet

from tiering.errors import SettingsError
from tiering.settings import WatchdogSettings, load_watchdog_settings

log = logging.getLogger(__name__)

TICK_SECONDS = 1.0
POLLS_PER_LIMIT = 10
POLL_SECONDS_MAX = 30.0
ANSWER_SECONDS = 10
RUN_EXTRA_SECONDS = 300
"""The extra time for which a request may stall within a flow run, so that the run's watchdog acts first.

If this module aborted the request first, the request would only be retried.
"""

HINT = "Repair the server or end the blocking session, and run again. See docs/reference/operation.md#timeouts."


class RequestState(IntEnum):
    """What a database request is doing, as far as the server shows it.

    Each member's value is a multiplier: a request in that state may show no progress for that many times the limit.
    """

    BLOCKED = 1
    RUNNING = 4  # some phases of healthy work, such as a sort, change no counter
    UNOBSERVABLE = 48  # the server answers, but has no counter for the request or does not show it


@dataclass(frozen=True, slots=True)
class RequestStatus:
    """What a database server reports about a request that is in progress.

    Attributes:
        marker: A text that changes whenever the request makes progress. None if its progress is unknown.
        obstacle: What the request is waiting for, if that is known.
    """

    state: RequestState
    marker: str | None = None
    obstacle: str = ""


class StallClock:
    """Adds up the time for which one request has shown no progress."""

    def __init__(self) -> None:
        self._marker: str | None = None
        self._idle_seconds = 0.0
        self._counted_seconds = 0.0

    def advance(self, status: RequestStatus, elapsed_seconds: float, limit_seconds: float) -> str:
        """Record a poll's result. Return a message if the request has stalled, and otherwise an empty string.

        A `limit_seconds` of 0 means no limit.
        """
        if status.marker not in (None, self._marker):
            self._marker = status.marker
            self._idle_seconds = 0.0
            self._counted_seconds = 0.0
            return ""
        # Capped, so that the time for which this process was suspended does not count.
        elapsed_seconds = min(elapsed_seconds, 2 * poll_interval(limit_seconds) + ANSWER_SECONDS)
        self._idle_seconds += elapsed_seconds
        self._counted_seconds += elapsed_seconds / status.state
        if not limit_seconds or self._counted_seconds < limit_seconds:
            return ""
        cause = f"the request made no progress for {self._idle_seconds:.0f} s"
        return f"{cause}; {status.obstacle}" if status.obstacle else cause


class WatchedRequest(ABC):
    """The base class for something watched for stalls: a request, or a connection that sends requests in turn.

    Attributes:
        stall_cause: The reason why the request was aborted, or an empty string if it was not.
    """

    def __init__(self, limit_seconds: float) -> None:
        self.limit_seconds = limit_seconds
        self.poll_seconds = poll_interval(limit_seconds)
        self.stall_cause = ""
        self._clock: StallClock | None = None
        self._polled_at = 0.0

    @abstractmethod
    def is_waiting(self) -> bool:
        """Return whether a reply is outstanding, without asking the server."""

    @abstractmethod
    def inspect(self) -> RequestStatus:
        """Ask the server for the request's status, waiting at most `ANSWER_SECONDS`."""

    @abstractmethod
    def end(self) -> None:
        """Abort the request, so that the thread waiting for it gets an error.

        This is called again after each poll, for as long as that thread is still waiting.
        """

    def poll(self) -> None:
        """Ask the server about the request if the poll interval has passed, and abort the request if it has stalled."""
        now = time.monotonic()
        if not self.is_waiting():
            self._clock = None
        elif self._clock is None:
            self._clock = StallClock()
            self._polled_at = now
        elif now - self._polled_at >= self.poll_seconds:
            status = self.inspect()
            cause = self._clock.advance(status, now - self._polled_at, self.limit_seconds)
            self._polled_at = now
            if cause and self.is_waiting():
                log.warning("ending a request: %s", cause)
                self.stall_cause = cause
                self.end()


def poll_interval(limit_seconds: float) -> float:
    """Return the seconds between two checks for progress."""
    return min(limit_seconds / POLLS_PER_LIMIT, POLL_SECONDS_MAX)


def read_limit_seconds() -> int:
    """Return `TIERING_NO_PROGRESS_SECONDS`; 0 means no limit."""
    try:
        return load_watchdog_settings().no_progress_seconds
    except SettingsError, OSError:  # a program that builds its own settings may run beside another's `.env`
        return int(WatchdogSettings.model_fields["no_progress_seconds"].default)


class _RequestWatcher:
    """The watched requests of this process, and the thread that polls them while there are any."""

    def __init__(self) -> None:
        self.reset()

    def reset(self) -> None:
        """Forget all requests. A forked child must not end those of its parent."""
        self._lock = threading.Lock()
        self._requests: WeakSet[WatchedRequest] = WeakSet()
        self._thread: threading.Thread | None = None

    def add(self, request: WatchedRequest) -> None:
        """Watch a request for as long as the caller keeps a reference to it."""
        with self._lock:
            self._requests.add(request)
            if self._thread is None or not self._thread.is_alive():
                self._thread = threading.Thread(target=self._run, name="request watcher", daemon=True)
                try:
                    self._thread.start()
                except RuntimeError:  # the interpreter is exiting, and its handlers may still connect
                    self._thread = None

    def _run(self) -> None:
        time.sleep(TICK_SECONDS)
        while self._poll_all():
            time.sleep(TICK_SECONDS)

    def _poll_all(self) -> bool:
        with self._lock:
            requests = list(self._requests)
            if not requests:
                self._thread = None
        for request in requests:
            request.poll()
        return bool(requests)


request_watcher = _RequestWatcher()
if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=request_watcher.reset)
