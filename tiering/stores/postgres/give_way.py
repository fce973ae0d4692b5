"""End Tiering's own transactions as soon as another session waits for one of their locks.

A `lock_timeout` limits how long Tiering waits for others, but PostgreSQL has no setting that limits how long others
wait for Tiering. A background thread therefore polls `pg_locks`. It terminates the blocking session, because cancelling
would interrupt neither a COPY that waits for its client nor a transaction that is between two statements.

If the thread cannot do that, for example because the role has reached its connection limit, it cancels the watched
statements instead, and the caller must take another route.
"""

from __future__ import annotations

import secrets
import threading
from collections.abc import Iterator
from contextlib import contextmanager

from psycopg2.extensions import connection as Connection

from tiering import errors
from tiering.stores.postgres import pq
from tiering.stores.postgres.connection import Postgres, fetch
from tiering.stores.postgres.partitions import regclass
from tiering.stores.postgres.server_watchdog import request_cancel
from tiering.stores.postgres.sessions import AS_LOGIN_ROLE

POLL_SECONDS = 0.15
PATIENCE_MS = 200
"""How long another session may wait for a lock. Shorter waits, as for the locks of every commit, are tolerated."""
FAILED_POLLS_MAX = 3
"""How many polls in a row may fail. One fails whenever a pooled connection has been closed by the server."""

_ANY_WAITER = "SELECT to_regclass(%s)::oid FROM pg_locks WHERE NOT granted LIMIT 1"
# Tiering's other sessions take turns at committing. They count only if they also use the application's table.
_END_BLOCKERS = f"""{AS_LOGIN_ROLE}
    WITH waiter AS MATERIALIZED (
        SELECT pid FROM pg_locks WHERE NOT granted AND waitstart < clock_timestamp() - %(patience)s * interval '1 ms'),
    blocker AS MATERIALIZED (
        SELECT DISTINCT unnest(pg_blocking_pids(pid)) AS pid FROM waiter LEFT JOIN pg_stat_activity USING (pid)
        WHERE (application_name = current_setting('application_name') OR application_name ~ '^tiering export ')
              IS NOT TRUE
           OR pid IN (SELECT pid FROM pg_locks WHERE relation = %(table)s::oid))
    SELECT pg_terminate_backend(pid) FROM blocker JOIN pg_stat_activity USING (pid)
    WHERE application_name = 'tiering export ' || %(token)s"""
# SET takes no snapshot, so a transaction that waits for a table lock afterwards sees what was committed meanwhile.
_MARK = "SET LOCAL application_name = 'tiering export {}'; SET LOCAL max_parallel_workers_per_gather = 0"


class LockWatcher:
    """Ends the transactions of `yielding_database` if they block another session. It watches from its creation.

    Attributes:
        yielding_database: The same database as `database`. Only the transactions that are opened through it are ended.
        has_given_way: Whether a transaction was ended. The value is final once `stop` has returned.
        failure: Why the watcher has stopped working, or "" while it works.
    """

    def __init__(self, database: Postgres, table: str) -> None:
        token = secrets.token_hex(4)
        self._connections: set[Connection] = set()
        self.yielding_database = database.with_first_statement(_MARK.format(token), self._watching)
        self.has_given_way = False
        self.failure = ""
        self._lock = threading.Lock()
        self._database = database
        self._table = table
        self._arguments = {"patience": PATIENCE_MS, "token": token}
        self._is_stopped = threading.Event()
        self._thread = threading.Thread(target=self._watch, name="lock watcher", daemon=True)
        self._thread.start()

    def stop(self) -> None:
        """Stop watching. Call this before a commit, whose outcome would be unknown if its session were terminated."""
        self._is_stopped.set()
        self._thread.join()

    @contextmanager
    def _watching(self, connection: Connection) -> Iterator[None]:
        with self._lock:
            self._connections.add(connection)
        try:
            if self.failure:
                raise errors.StoreUnavailable("watch the locks on", self._table, self.failure)
            yield
        finally:
            with self._lock:  # no cancellation may reach the connection's next user
                self._connections.remove(connection)

    def _watch(self) -> None:
        failed_count = 0
        while not self._is_stopped.wait(POLL_SECONDS):
            if self.failure:
                self._cancel_statements()  # repeatedly, because a cancellation between two statements is lost
                continue
            try:
                self._poll()
                failed_count = 0
            except errors.TieringError as exc:
                failed_count += 1
                if failed_count == FAILED_POLLS_MAX:
                    self.failure = exc.cause

    def _poll(self) -> None:
        with self._database.transaction("watch the locks on", self._table) as connection:
            # Nobody waits as a rule, and this check costs a tenth of the other.
            for (table_oid,) in fetch(connection, _ANY_WAITER, (regclass(self._table),)):
                if fetch(connection, _END_BLOCKERS, self._arguments | {"table": table_oid}):
                    self.has_given_way = True

    def _cancel_statements(self) -> None:
        with self._lock:
            for connection in self._connections:
                if not connection.closed:
                    request_cancel(pq.get_cancel(connection.pgconn_ptr))
