"""A small PostgreSQL connection pool.

Design decision 28 in `docs/decisions/` explains why the pools of psycopg2 and SQLAlchemy are not used.
"""

from __future__ import annotations

import threading
import time
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager, suppress
from weakref import WeakKeyDictionary

import psycopg2
from psycopg2.extensions import TRANSACTION_STATUS_IDLE
from psycopg2.extensions import connection as Connection

from tiering.errors import StoreUnavailable
from tiering.stores.hints import RETRY_HINT

IDLE_MAX = 4
OPEN_MAX = 20
_IS_WRITABLE = "SELECT NOT pg_is_in_recovery() AND current_setting('default_transaction_read_only') = 'off'"

_Test = Callable[[Connection, float], bool]
"""A function that takes a connection and the time since which it was idle, and says whether to reuse it."""


class ConnectionPool:
    """A pool that lends up to 20 PostgreSQL connections for transactions, and keeps up to 4 open while idle.

    Args:
        connect: A function that opens a new connection.
        wait_seconds: How long to wait for a free connection.
        ping_seconds: A connection that has been idle for this long is tested before use. No server restarts faster than
            this, and testing every time would cost as much as a short transaction.
        read_age_seconds: An older connection is not reused for long reads or session locks, because the URL may point
            to another server by now.
    """

    def __init__(
        self,
        connect: Callable[[], Connection],
        wait_seconds: float = 30.0,
        ping_seconds: float = 0.05,
        read_age_seconds: float = 10.0,
    ) -> None:
        self._connect = connect
        self._wait_seconds = wait_seconds
        self._ping_seconds = ping_seconds
        self._read_age_seconds = read_age_seconds
        self._opened_at: WeakKeyDictionary[Connection, float] = WeakKeyDictionary()
        self._slots = threading.BoundedSemaphore(OPEN_MAX)
        self._idle: list[tuple[Connection, float]] = []

    @contextmanager
    def borrow(self, operation: str, subject: str) -> Iterator[Connection]:
        """Lend a working connection. It returns to the pool unless it is closed or still in a transaction.

        Raises:
            StoreUnavailable: no connection became free in time.
        """
        if not self._slots.acquire(timeout=self._wait_seconds):
            raise StoreUnavailable(
                operation, subject, "there was no free connection in the pool before the timeout", RETRY_HINT
            )
        try:
            with self._lend(self._is_alive) as connection:
                yield connection
        finally:
            self._slots.release()

    def borrow_for_read(self) -> AbstractContextManager[Connection]:
        """Lend a connection for a read that may take a long time. It does not count towards the pool's limit.

        A connection to a read-only server is never reused, because a read would not reveal that the server is no longer
        the primary.
        """
        return self._lend(lambda connection, _: self._is_young(connection) and _ping(connection, _IS_WRITABLE))

    def borrow_for_session(self, prepare: Callable[[Connection], None]) -> AbstractContextManager[Connection]:
        """Lend a recently opened connection, after successfully calling `prepare` on that connection.

        The connection does not count towards the pool's size limit, because the caller borrows further connections
        while holding it.
        """

        def is_usable(connection: Connection, _: float) -> bool:
            with suppress(psycopg2.Error):
                if self._is_young(connection):
                    prepare(connection)
                    return True
            return False

        return self._lend(is_usable, prepare)

    @contextmanager
    def _lend(self, is_usable: _Test, prepare_new: Callable[[Connection], None] | None = None) -> Iterator[Connection]:
        idle = self._idle  # `invalidate` replaces the list
        idle_connection = self._take_idle_connection(is_usable)
        connection = idle_connection or self._connect()
        self._opened_at.setdefault(connection, time.monotonic())
        try:
            if prepare_new and idle_connection is None:
                prepare_new(connection)
            yield connection
        finally:
            is_clean = not connection.closed and connection.get_transaction_status() == TRANSACTION_STATUS_IDLE
            # One in autocommit mode may still hold the locks of a session.
            if is_clean and not connection.autocommit and idle is self._idle and len(idle) < IDLE_MAX:
                idle.append((connection, time.monotonic()))
            else:
                connection.close()

    def _take_idle_connection(self, is_usable: _Test) -> Connection | None:
        with suppress(IndexError):  # no idle connection is left
            while True:
                connection, idle_since = self._idle.pop()
                if is_usable(connection, idle_since):
                    return connection
                connection.close()
        return None

    def _is_alive(self, connection: Connection, idle_since: float) -> bool:
        return time.monotonic() - idle_since < self._ping_seconds or _ping(connection)

    def _is_young(self, connection: Connection) -> bool:
        return time.monotonic() - self._opened_at[connection] < self._read_age_seconds

    def invalidate(self) -> None:
        """Discard all current connections, for use after a failover. Those in use are closed when they are returned."""
        stale_entries = self._idle
        self._idle = []
        with suppress(IndexError):
            while True:
                stale_entries.pop()[0].close()

    def close(self) -> None:
        """Close the idle connections; the pool stays usable."""
        while self._idle:
            self._idle.pop()[0].close()


def _ping(connection: Connection, test: str = "SELECT true") -> bool:
    try:
        with connection.cursor() as cursor:
            cursor.execute(test)
            is_usable = cursor.fetchall() == [(True,)]
        connection.rollback()
    except psycopg2.Error:
        return False
    return is_usable
