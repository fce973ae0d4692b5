"""Define and enforce the limits on memory, connections and waiting time in the lake service.

The lake service is the server through which PostgreSQL reads the Parquet files on S3.
"""

from __future__ import annotations

import threading
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass

from tiering.lake_service.plan.wire import Refusal, SqlState

POLL_SECONDS = 0.1
"""How often a waiting session checks whether it was cancelled."""
SMALL_MESSAGE_BYTES = 1 << 14
"""The maximum message size for a client that has not logged in yet, or is still waiting to read from S3."""


@dataclass(frozen=True, slots=True)
class ServiceLimits:
    """The resource limits of the lake service, through which PostgreSQL reads the Parquet files on S3.

    Attributes:
        readers: how many sessions may read from S3 at once. A single database role may use one fewer. Other sessions
            wait up to `wait_seconds`.
        reader_bytes: the memory per reader: three quarters for DuckDB, and the rest for its cursors' pending rows.
        sessions: how many sessions may be logged in. The same number of additional connections may be logging in or
            sending a cancel request.
        linger_seconds: how long a session keeps its reader slot after reading one time range, because it usually reads
            the next range at once.
        idle_seconds: how long a session outside a transaction stays open. postgres_fdw reconnects by itself.
        stall_seconds: how long a client may be silent in a transaction, or accept no rows.
    """

    readers: int
    reader_bytes: int
    sessions: int = 100
    message_bytes: int = 8 << 20
    login_seconds: float = 30
    wait_seconds: float = 60
    linger_seconds: float = 1
    idle_seconds: float = 60
    stall_seconds: float = 6 * 3600


class ReaderPlaces:
    """A semaphore that limits how many sessions may read Parquet files from S3 at the same time.

    If there is more than one slot, a single database role cannot take them all.
    """

    def __init__(self, count: int) -> None:
        self._count = count
        self._roles: list[str] = []
        self._changed = threading.Condition()

    def acquire(self, role: str, seconds: float) -> bool:
        """Wait up to `seconds` for a reader slot for `role`, and return whether one was acquired."""

        def is_free() -> bool:
            return len(self._roles) < self._count and self._roles.count(role) < max(1, self._count - 1)

        with self._changed:
            if is_acquired := self._changed.wait_for(is_free, seconds):
                self._roles.append(role)
        return is_acquired

    def release(self, role: str) -> None:
        """Release one reader slot held by `role`."""
        with self._changed:
            self._roles.remove(role)
            self._changed.notify_all()


class ServiceUsage:
    """The state shared by all sessions: the free reader and session slots, and counters of the work done."""

    def __init__(self, limits: ServiceLimits) -> None:
        self.limits = limits
        self.readers = ReaderPlaces(limits.readers)
        self.sessions = threading.Semaphore(limits.sessions)
        self.counts = Counter(dict.fromkeys(("connections", "scans", "files", "rows", "errors"), 0))
        self._lock = threading.Lock()

    def count(self, **amounts: int) -> None:
        """Add the given amounts to the service's counters. Thread-safe."""
        with self._lock:
            self.counts.update(amounts)


class Cancellation:
    """Lets another thread end a session's running statement."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._is_requested = False
        self._interrupt: Callable[[], None] | None = None

    def request(self) -> None:
        """Cancel the running statement, if there is one."""
        with self._lock:
            self._is_requested = True
            if self._interrupt:
                self._interrupt()

    def reset(self) -> None:
        """Clear a cancellation request that arrived between two statements."""
        self._is_requested = False

    def check(self) -> None:
        """Raise Refusal if the statement has been cancelled."""
        if self._is_requested:
            raise Refusal(SqlState.CANCELLED, "the statement was cancelled")

    @contextmanager
    def interrupting(self, interrupt: Callable[[], None]) -> Iterator[None]:
        """Call `interrupt` if a cancellation is requested during the `with` block.

        After a cancellation the block always raises Refusal, because an interrupted result may look complete.
        """
        self._interrupt = interrupt
        try:
            self.check()
            yield
        finally:
            with self._lock:
                self._interrupt = None
            self.check()


def out_of_memory(cause: str, advice: str = "") -> Refusal:
    """Build the error for a statement that needs more memory than one session may use."""
    hint = f"Select fewer columns, or raise TIERING_LAKE_SERVICE_READER_BYTES. {advice}"
    return Refusal(SqlState.OUT_OF_MEMORY, cause, hint.rstrip())
