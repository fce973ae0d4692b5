"""End Tiering's own transactions as soon as another session waits for one of their locks.

A `lock_timeout` limits how long Tiering waits for others, but PostgreSQL has no setting that limits how long others
wait for Tiering. A background thread therefore polls `pg_locks`. It terminates the blocking session, because cancelling
would interrupt neither a COPY that waits for its client nor a transaction that is between two statements.
"""

from __future__ import annotations

import logging
import secrets
import threading

from tiering import errors
from tiering.stores.postgres.connection import Postgres, fetch
from tiering.stores.postgres.partitions import regclass

log = logging.getLogger(__name__)

POLL_SECONDS = 0.15
PATIENCE_MS = 200
"""How long another session may wait for a lock. Shorter waits, as for the locks of every commit, are tolerated."""

_ANY_WAITER = "SELECT FROM pg_locks WHERE NOT granted LIMIT 1"
# Tiering's other sessions take turns at committing. They count only if they also use the application's table.
_END_BLOCKERS = """
    WITH waiter AS MATERIALIZED (
        SELECT pid FROM pg_locks WHERE NOT granted AND waitstart < clock_timestamp() - %(patience)s * interval '1 ms'),
    blocker AS MATERIALIZED (
        SELECT DISTINCT unnest(pg_blocking_pids(pid)) AS pid FROM waiter LEFT JOIN pg_stat_activity USING (pid)
        WHERE (application_name = current_setting('application_name') OR application_name ~ '^tiering export ')
              IS NOT TRUE
           OR pid IN (SELECT pid FROM pg_locks WHERE relation = to_regclass(%(table)s)))
    SELECT pg_terminate_backend(pid) FROM blocker JOIN pg_stat_activity USING (pid)
    WHERE application_name = 'tiering export ' || %(token)s"""
# SET takes no snapshot, so a transaction that waits for a table lock afterwards sees what was committed meanwhile.
_MARK = "SET LOCAL application_name = 'tiering export {}'; SET LOCAL max_parallel_workers_per_gather = 0"


class LockWatcher:
    """Ends the transactions of `yielding_database` if they block another session. It watches from its creation.

    Attributes:
        yielding_database: The same database as `database`. Only the transactions that are opened through it are ended.
        has_given_way: Whether a transaction was ended. The value is final once `stop` has returned.
    """

    def __init__(self, database: Postgres, table: str) -> None:
        token = secrets.token_hex(4)
        self.yielding_database = database.with_first_statement(_MARK.format(token))
        self.has_given_way = False
        self._database = database
        self._table = table
        self._arguments = {"patience": PATIENCE_MS, "table": regclass(table), "token": token}
        self._is_stopped = threading.Event()
        self._thread = threading.Thread(target=self._watch, name="lock watcher", daemon=True)
        self._thread.start()

    def stop(self) -> None:
        """Stop watching. Call this before a commit, whose outcome would be unknown if its session were terminated."""
        self._is_stopped.set()
        self._thread.join()

    def _watch(self) -> None:
        while not self._is_stopped.wait(POLL_SECONDS):
            try:
                with self._database.transaction("watch the locks on", self._table) as connection:
                    # Nobody waits as a rule, and this check costs a tenth of the other.
                    if fetch(connection, _ANY_WAITER) and fetch(connection, _END_BLOCKERS, self._arguments):
                        self.has_given_way = True
            except errors.TieringError as exc:
                log.debug("the next poll tries again: %s", exc)
