"""A watchdog that runs inside PostgreSQL and terminates stuck Tiering sessions that no timeout can end.

The watchdog is a long-running SQL statement on a second connection. It is needed in two cases:

- A backend that is waiting for its client during a COPY ignores `statement_timeout` and `transaction_timeout`, and
  obeys only `pg_terminate_backend`. See `ProcessClientReadInterrupt` and `ProcessClientWriteInterrupt` in PostgreSQL's
  postgres.c.
- The sessions of pg_dump and pg_repack must run with their idle timeouts turned off.
"""

from __future__ import annotations

import ctypes
import logging
import select
import threading
from collections.abc import Callable
from functools import lru_cache

import psycopg2
from psycopg2 import sql
from psycopg2.extensions import connection as Connection

from tiering.stores.postgres import pq

log = logging.getLogger(__name__)

APPLICATION_NAME = "tiering watchdog"
SETTINGS = {"statement_timeout": "0", "idle_session_timeout": "75s", "jit": "off"}
LOGIN_SCRIPT = "SET ROLE NONE; SELECT pg_terminate_backend(pid) FROM pg_stat_get_activity(0)"
"""SQL that checks at login that `pg_terminate_backend` has not been revoked. It terminates no session."""

_ANSWER_MS = 5000
_WATCH = sql.SQL(
    """DO $$ DECLARE backend record; last_progress text; progressed_at timestamptz;
    BEGIN
        RAISE INFO 'armed';
        LOOP
            PERFORM pg_sleep(0.5), pg_stat_clear_snapshot();
            SELECT a.state, a.wait_event_type, concat(a.query_start, c.bytes_processed) AS progress INTO backend
            FROM pg_stat_get_activity({pid}) a LEFT JOIN pg_stat_progress_copy c USING (pid)
            WHERE a.backend_start < now() AND pg_get_userbyid(a.usesysid) = session_user;
            EXIT WHEN NOT FOUND;
            IF backend.state = 'idle' AND {program} = '' THEN
                RETURN;
            ELSIF (backend.wait_event_type, backend.progress) IS DISTINCT FROM ('Client', last_progress) THEN
                last_progress := backend.progress;
                progressed_at := clock_timestamp();
            ELSIF clock_timestamp() > progressed_at + make_interval(secs => {seconds}) THEN
                PERFORM pg_terminate_backend({pid});
            END IF;
        END LOOP;
        PERFORM pg_terminate_backend(pid) FROM pg_stat_activity WHERE application_name = nullif({program}, '');
    EXCEPTION WHEN query_canceled THEN RETURN;
    END $$"""
)


class ServerWatchdog:
    """Terminates a PostgreSQL session whose client has frozen, using a statement that runs on a second connection.

    If the server refuses the second connection, work continues without the watchdog. The class is not thread-safe.
    """

    def __init__(self, connect: Callable[[], Connection]) -> None:
        self._connect = connect
        self._connection: Connection | None = None
        self._statement: sql.Composed | None = None

    @property
    def is_armed(self) -> bool:
        """Whether the watchdog is currently watching a session."""
        return self._statement is not None

    def arm(self, pid: int, limit_seconds: int, program: str) -> None:
        """Start watching the backend `pid`, and terminate it if it waits `limit_seconds` for this client.

        Once that backend has ended, the sessions whose application name is `program` are terminated too.
        """
        self._statement = _WATCH.format(
            pid=sql.Literal(pid), seconds=sql.Literal(limit_seconds), program=sql.Literal(program)
        )
        self._start()

    def renew(self) -> None:
        """Restart the watchdog's countdown, if the watchdog is armed."""
        if self.is_armed:
            self._cancel()
            self._start()

    def disarm(self) -> None:
        """Stop watching, and cancel the watchdog's statement at once.

        The statement's snapshot would otherwise keep the caller's next VACUUM from removing rows.
        """
        self._statement = None
        self._cancel()

    def close(self) -> None:
        """Close the watchdog's connection. Its statement keeps running until the watched session or transaction
        ends.
        """
        if self._connection:
            self._connection.close()
            self._connection = None

    def _open(self) -> Connection | None:
        try:
            connection = self._connect()
        except psycopg2.Error as exc:
            _warn_once(" ".join(str(exc).split()))
            return None
        connection.autocommit = True
        return connection

    def _start(self) -> None:
        self._connection = self._connection or self._open()
        if self._connection and self._statement:
            statement = self._statement.as_string(self._connection).encode()
            if not pq.send_query(self._connection.pgconn_ptr, statement):
                self.close()

    def _cancel(self) -> None:
        """Cancel the watchdog's running statement. If the server does not confirm the cancellation, close the
        connection.
        """
        if not self._connection:
            return
        address = self._connection.pgconn_ptr
        poller = select.poll()
        poller.register(self._connection, select.POLLIN)
        if poller.poll(_ANSWER_MS):  # for "armed": an earlier cancellation would be lost
            request = threading.Thread(target=request_cancel, args=(pq.get_cancel(address),), daemon=True)
            request.start()
            request.join(_ANSWER_MS / 1000)  # a request that is still under way could hit the next statement
            while not request.is_alive() and poller.poll(_ANSWER_MS) and pq.consume_input(address):
                while not pq.is_busy(address):
                    if not (result := pq.get_result(address)):
                        return
                    pq.clear_result(result)
        self.close()


def request_cancel(request: int) -> None:
    """Send a cancel request through libpq, which needs no free connection.

    The request has no timeout, and psycopg2's own cancel method would hold the GIL meanwhile.
    """
    message = ctypes.create_string_buffer(256)
    pq.cancel(request, message, len(message))
    pq.free_cancel(request)


@lru_cache
def _warn_once(cause: str) -> None:
    log.warning("no watchdog connection, so the server keeps this process's locks if it freezes in a COPY: %s", cause)
