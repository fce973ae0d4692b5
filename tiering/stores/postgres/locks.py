"""Lock a partitioned table exclusively while its partitions change, blocking the application as briefly as possible.

ATTACH PARTITION itself needs only a weaker lock. The exclusive lock is needed because a statement that is already
running keeps using the set of partitions that it started with. A concurrent INSERT would be routed to the default
partition and rejected there, and a concurrent SELECT, UPDATE or DELETE would miss the moved rows.
"""

from __future__ import annotations

import time
from collections.abc import Sequence

from psycopg2 import errors as driver_errors
from psycopg2.extensions import connection as Connection

from tiering import errors
from tiering.stores.hints import RETRY_HINT
from tiering.stores.postgres.connection import LOCK_TIMEOUT_MS, execute, execute_format, fetch
from tiering.stores.postgres.liveness import limit_blocking
from tiering.stores.postgres.partitions import regclass

_PAUSE_SECONDS = 0.01

BRIEF_MS = 40
"""How many milliseconds the application's statements may be blocked by one attempt to lock its table."""


def lock_exclusively(connection: Connection, *tables: str) -> None:
    """Take ACCESS EXCLUSIVE locks on tables, but not on their partitions, until the caller's transaction ends.

    A session that is queueing for such a lock blocks all later statements on the table. This function therefore first
    waits, without queueing, for the transactions that currently use the tables. A long transaction then delays only the
    caller.

    Raises:
        CommitConflict: A transaction that uses one of the tables did not end in time.
    """
    limit_blocking(connection)
    await_holders(connection, tables)
    for table in tables:
        execute_format(connection, "LOCK TABLE ONLY {} IN ACCESS EXCLUSIVE MODE", table)


def lock_briefly(connection: Connection, *tables: str, allows_readers: bool = False) -> None:
    """Take ACCESS EXCLUSIVE locks on the application's tables, retrying with very short timeouts to avoid blocking it.

    Later locks in the same transaction time out just as quickly. The caller must not wait for anything else before it
    commits. With `allows_readers`, the lock is SHARE ROW EXCLUSIVE, which conflicts only with writers.
    """
    mode = "SHARE ROW EXCLUSIVE" if allows_readers else "ACCESS EXCLUSIVE"
    limit_blocking(connection, may_wait=False)
    for table in tables:  # blocks no reader or writer, and queues long enough for autovacuum to yield
        execute_format(connection, "LOCK TABLE ONLY {} IN SHARE UPDATE EXCLUSIVE MODE", table)
    deadline = time.monotonic() + LOCK_TIMEOUT_MS / 1000
    while time.monotonic() < deadline:
        _await_holders(connection, tables, deadline, allows_readers)
        execute(connection, "SAVEPOINT lock_briefly")
        until_ms = time.monotonic() * 1000 + BRIEF_MS
        try:
            for table in tables:
                execute(connection, "SET LOCAL lock_timeout = %s", (max(1, int(until_ms - time.monotonic() * 1000)),))
                execute_format(connection, f"LOCK TABLE ONLY {{}} IN {mode} MODE", table)
            execute(connection, "RELEASE lock_briefly; SET LOCAL lock_timeout = %s", (BRIEF_MS // 2,))
            return
        except driver_errors.LockNotAvailable:
            execute(connection, "ROLLBACK TO lock_briefly; RELEASE lock_briefly")
            time.sleep(4 * BRIEF_MS / 1000)
    cause = f"the table is continuously in use by transactions that take longer than {BRIEF_MS} ms"
    raise errors.CommitConflict(
        "lock", tables[0], cause, f"{RETRY_HINT} If this happens often, schedule moves for a quieter hour."
    )


def await_holders(connection: Connection, tables: Sequence[str]) -> None:
    """Wait for the transactions that currently use the tables, without queueing for a lock.

    Raises:
        CommitConflict: One of the transactions did not end in time.
    """
    _await_holders(connection, tables, time.monotonic() + LOCK_TIMEOUT_MS / 1000)


def _await_holders(
    connection: Connection, tables: Sequence[str], deadline: float, allows_readers: bool = False
) -> None:
    blockers = _lock_holders(connection, tables, allows_readers)
    while blockers:
        if time.monotonic() > deadline:
            cause = (
                f"a long transaction holds a lock on the table: {', '.join(sorted(holder for _, holder in blockers))}"
            )
            hint = f"To see who runs that transaction, look in pg_stat_activity. {RETRY_HINT}"
            raise errors.CommitConflict("lock", tables[0], cause, hint)
        time.sleep(_PAUSE_SECONDS)
        blockers &= _lock_holders(connection, tables, allows_readers)


def _lock_holders(connection: Connection, tables: Sequence[str], allows_readers: bool) -> set[tuple[str, str]]:
    """Return the other transactions that hold a lock on any of the tables, each with a description.

    VACUUM and ANALYZE are excluded: autovacuum only yields to a session that is queueing.
    """
    rows = fetch(
        connection,
        """SELECT virtualtransaction, coalesce('pid ' || pid, 'a prepared transaction') FROM pg_locks
           WHERE relation = ANY(%s::regclass[]) AND granted AND mode <> 'ShareUpdateExclusiveLock'
             AND NOT (%s AND mode IN ('AccessShareLock', 'RowShareLock'))
             AND database = (SELECT oid FROM pg_database WHERE datname = current_database())
             AND pid IS DISTINCT FROM pg_backend_pid()""",
        ([regclass(table) for table in tables], allows_readers),
    )
    return {(transaction, holder) for transaction, holder in rows}


def block_unit_changes(connection: Connection) -> None:
    """Prevent changes to the records of where time ranges and their temporary copies are stored, until the transaction
    ends.
    """
    limit_blocking(connection)
    execute(connection, "LOCK TABLE tiering.rehydrated, tiering.unit IN SHARE MODE")
