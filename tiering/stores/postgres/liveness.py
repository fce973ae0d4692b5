"""Make PostgreSQL end a session whose client has stopped responding, so that its locks and snapshot are released.

TCP keepalives detect neither a frozen process nor a lost client behind a proxy. Tiering's sessions therefore have idle
timeouts, and a background thread pings the sessions that are waiting for slow work elsewhere. No timeout interrupts a
COPY that is waiting for its client, so each COPY has a `ServerWatchdog`. The limits are listed in
docs/reference/operation.md#locks-and-connections.
"""

from __future__ import annotations

import logging
import os
import threading
import time
from collections.abc import Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext, suppress
from typing import Any, override
from weakref import WeakSet

import psycopg2
from psycopg2.extensions import TRANSACTION_STATUS_ACTIVE, TRANSACTION_STATUS_IDLE, TRANSACTION_STATUS_INTRANS
from psycopg2.extensions import connection as Connection
from psycopg2.extensions import cursor as Cursor

from tiering.stores.fence import WriteFence
from tiering.stores.postgres.server_watchdog import ServerWatchdog

log = logging.getLogger(__name__)

SILENCE_SECONDS = 75
BLOCKING_SILENCE_SECONDS = 12
"""How long a client may be silent in a transaction whose locks may block the application's writes."""

SILENCE_SETTINGS = {
    "idle_in_transaction_session_timeout": f"{SILENCE_SECONDS}s",
    # For a server that is sending: it is not idle then, and Linux sends no keepalives.
    "tcp_user_timeout": "60000",
    "tcp_keepalives_idle": "30",
    "tcp_keepalives_interval": "10",
    "tcp_keepalives_count": "3",
}

PING = "-- tiering is alive"
"""The statement sent as a ping. Being empty, it takes no snapshot and is accepted in a failed transaction."""

_TIMEOUTS = ("idle_in_transaction_session_timeout", "tcp_user_timeout")
_PINGS_PER_LIMIT = 6
_TICK_SECONDS = 0.5


class _WatchedCursor(Cursor):
    @override
    def copy_expert(self, sql: Any, file: Any, size: int = 8192) -> None:
        with watch_copy(self.connection):
            super().copy_expert(sql, file, size)


class PingedConnection(Connection):
    """A psycopg2 connection that a background thread pings, so that the server's idle timeout does not end it.

    A lock keeps a ping from interrupting a COPY, and from starting a new transaction just after a commit.
    """

    def __init__(self, dsn: str) -> None:
        super().__init__(dsn)
        self._ping_lock = threading.RLock()
        self._watchdog: ServerWatchdog | None = None
        self._is_copying = False
        self._holds_session = False
        self.fence = WriteFence()
        self._reset_limit()

    def start_pings(self, watchdog: ServerWatchdog) -> None:
        """Keep this session's transactions alive for as long as this process runs."""
        self._watchdog = watchdog
        self.cursor_factory = _WatchedCursor
        _pinger.add(self)

    @override
    def commit(self) -> None:
        if self.fence.watches_writes and self._has_written():
            self.fence.admit_write()
        with self._ping_lock:
            self._reset_limit()
            super().commit()

    @override
    def rollback(self) -> None:
        with self._ping_lock:
            self._reset_limit()
            super().rollback()

    @override
    def close(self) -> None:
        with self._ping_lock:
            super().close()
            if self._watchdog:
                self._watchdog.close()

    def _has_written(self) -> bool:
        if self.readonly or self.get_transaction_status() != TRANSACTION_STATUS_INTRANS:
            return False
        with self.cursor() as cursor:
            cursor.execute("SELECT WHERE pg_current_xact_id_if_assigned() IS NOT NULL")
            return bool(cursor.rowcount)

    def _reset_limit(self) -> None:
        self._limit_seconds = SILENCE_SECONDS
        self._may_wait = True
        self._pinged_at: float | None = None

    def _is_in_use(self) -> bool:
        return self._holds_session or self.get_transaction_status() != TRANSACTION_STATUS_IDLE

    def _start_ping_if_due(self, now: float) -> None:
        pinged_at = self._pinged_at
        if not self._is_in_use():
            self._release_watchdog()
        elif pinged_at is None:
            self._pinged_at = now
        elif self._may_wait and now - pinged_at >= self._limit_seconds / _PINGS_PER_LIMIT:
            self._pinged_at = now
            # In a thread of its own, so that a hung server does not cost us our sessions on another.
            threading.Thread(target=self._ping, name="session ping", daemon=True).start()

    def _release_watchdog(self) -> None:
        if self._watchdog and self._ping_lock.acquire(blocking=False):
            if not self._watchdog.is_armed:
                self._watchdog.close()
            self._ping_lock.release()

    def _ping(self) -> None:
        if not self._ping_lock.acquire(blocking=False):
            return
        try:
            if self._is_in_use() and self._watchdog:
                self._watchdog.renew()
            is_busy = self._is_copying or self.get_transaction_status() == TRANSACTION_STATUS_ACTIVE
            if self._is_in_use() and not is_busy:
                Cursor(self).execute(PING)
        except psycopg2.InterfaceError:
            pass  # its user has just closed it
        except psycopg2.Error as exc:  # also raised for an empty statement
            if self.closed:  # its user will not get the server's reason
                log.warning("an idle PostgreSQL session of this process was closed: %s", " ".join(str(exc).split()))
        finally:
            self._ping_lock.release()

    @contextmanager
    def _watch(self, watchdog: ServerWatchdog, program: str) -> Iterator[None]:
        with self._ping_lock:
            is_nested = watchdog.is_armed
            if not is_nested:
                watchdog.arm(self.get_backend_pid(), self._limit_seconds, program)
        try:
            with nullcontext() if program else self._copying():
                yield
        finally:
            with self._ping_lock:
                if not is_nested:
                    watchdog.disarm()

    @contextmanager
    def _copying(self) -> Iterator[None]:
        """Disable the session's idle timeouts during a COPY, so that only the watchdog detects an unresponsive client.

        Pings normally keep those timeouts from expiring. A connection cannot be pinged while the client is still
        reading the COPY's data, even if the server has already sent every row.
        """
        with self._ping_lock:
            Cursor(self).execute(_select_limit(0))
            self._is_copying = True
        try:
            yield
        finally:
            self._is_copying = False
            # An error has reverted the settings.
            if not self.closed and self.get_transaction_status() == TRANSACTION_STATUS_INTRANS:
                Cursor(self).execute(_select_limit(self._limit_seconds))


def _select_limit(seconds: int) -> str:
    return "SELECT " + ", ".join(f"set_config('{name}', '{seconds}s', true)" for name in _TIMEOUTS)


def limit_blocking(connection: Connection, *, lock_timeout_ms: int | None = None, may_wait: bool = True) -> None:
    """Make PostgreSQL end this transaction quickly if this process stops responding.

    Call this before taking a lock that blocks the application.

    Args:
        connection: A connection that is not in autocommit mode.
        lock_timeout_ms: If given, also set `lock_timeout` for the transaction.
        may_wait: Whether to keep the transaction alive with pings. If false, the server also ends it when this process
            is merely waiting for another system.
    """
    statement = _select_limit(BLOCKING_SILENCE_SECONDS)
    if lock_timeout_ms is not None:
        statement += f", set_config('lock_timeout', '{lock_timeout_ms:d}ms', true)"
    if isinstance(connection, PingedConnection):
        connection._limit_seconds = BLOCKING_SILENCE_SECONDS
        connection._may_wait &= may_wait
    with connection.cursor() as cursor:
        cursor.execute(statement)


def hold_session(connection: Connection, limit_seconds: int = SILENCE_SECONDS) -> None:
    """Prepare a connection to hold a session-level lock or a temporary replication slot.

    The connection switches to autocommit, and the server ends it if this process is silent for `limit_seconds`.
    """
    assert isinstance(connection, PingedConnection)
    connection.autocommit = True
    connection._holds_session = True
    connection._limit_seconds = limit_seconds
    with connection.cursor() as cursor:
        cursor.execute("SET idle_session_timeout = %s", (f"{limit_seconds}s",))


def release_session(connection: Connection) -> None:
    """Release the advisory locks of a session, and undo `hold_session`."""
    assert isinstance(connection, PingedConnection)
    with connection._ping_lock, connection.cursor() as cursor:
        cursor.execute("SELECT pg_advisory_unlock_all(), set_config('idle_session_timeout', '0', false)")
        connection._holds_session = False
        connection.autocommit = False


def watch_copy(connection: Connection) -> AbstractContextManager[None]:
    """Return a context manager in which PostgreSQL ends a running COPY if this process stops responding."""
    return watch_program(connection, "")


def watch_program(connection: Connection, application_name: str) -> AbstractContextManager[None]:
    """Have the server end a child program's sessions whenever it ends the session of `connection`.

    `connection` must be in a transaction, or prepared with `hold_session`.
    """
    if isinstance(connection, PingedConnection) and connection._watchdog:
        return connection._watch(connection._watchdog, application_name)
    return nullcontext()


class _Pinger:
    """Runs the background thread that pings this process's PostgreSQL connections, as long as any are open."""

    def __init__(self) -> None:
        self.reset()

    def reset(self) -> None:
        """Forget all connections. A forked child must not write to those of its parent."""
        self._lock = threading.Lock()
        self._connections: WeakSet[PingedConnection] = WeakSet()
        self._is_running = False

    def add(self, connection: PingedConnection) -> None:
        """Ping a connection until it is closed."""
        with self._lock, suppress(RuntimeError):  # the interpreter is exiting, and its handlers may still connect
            self._connections.add(connection)
            if not self._is_running:
                threading.Thread(target=self._run, name="session pinger", daemon=True).start()
                self._is_running = True

    def _run(self) -> None:
        while self._ping_all():
            time.sleep(_TICK_SECONDS)

    def _ping_all(self) -> bool:
        with self._lock:
            connections = [connection for connection in self._connections if not connection.closed]
            self._is_running = bool(connections)
        for connection in connections:
            with suppress(psycopg2.InterfaceError, RuntimeError):  # it was just closed, or no thread can start
                connection._start_ping_if_due(time.monotonic())
        return bool(connections)


_pinger = _Pinger()
if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=_pinger.reset)
