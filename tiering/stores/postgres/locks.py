"""Have a partitioned table to oneself while its partitions change, and keep its users waiting as briefly as can be.

ATTACH PARTITION asks for less, but a statement that has begun keeps the partitions that it found then. An INSERT would
be sent to the late partition and refused there; a SELECT, UPDATE or DELETE would miss the rows that were moved.
"""

from __future__ import annotations

import time

from psycopg2 import sql
from psycopg2.extensions import connection as Connection

from tiering import errors
from tiering.stores.postgres.connection import LOCK_TIMEOUT_MS, execute, fetch, identifier
from tiering.stores.postgres.partitions import regclass

_PAUSE_SECONDS = 0.01


def lock_alone(connection: Connection, table: str) -> None:
    """Lock out everybody else until the caller's transaction ends. The table's partitions are not locked.

    Everybody waits behind one who queues for this lock. So the transactions that use the table now are awaited outside
    the queue: one that stays open holds up the caller only.

    Raises:
        CommitConflict: such a transaction did not end.
    """
    awaited, deadline = _holders(connection, table), time.monotonic() + LOCK_TIMEOUT_MS / 1000
    while awaited:
        if time.monotonic() > deadline:
            cause = f"a long transaction holds it: {', '.join(sorted(holder for _, holder in awaited))}"
            raise errors.CommitConflict("lock", table, cause, "pg_stat_activity says whose it is; it is tried again.")
        time.sleep(_PAUSE_SECONDS)
        awaited &= _holders(connection, table)
    execute(connection, sql.SQL("LOCK TABLE ONLY {} IN ACCESS EXCLUSIVE MODE").format(identifier(table)))


def _holders(connection: Connection, table: str) -> set[tuple[str, str]]:
    """List the other transactions that have a lock on a table, each with words for a person.

    Without VACUUM and ANALYZE: the server's own give way only to one who queues.
    """
    rows = fetch(
        connection,
        """SELECT virtualtransaction, coalesce('pid ' || pid, 'a prepared one') FROM pg_locks
           WHERE relation = to_regclass(%s) AND granted AND mode <> 'ShareUpdateExclusiveLock'
             AND database = (SELECT oid FROM pg_database WHERE datname = current_database())
             AND pid IS DISTINCT FROM pg_backend_pid()""",
        (regclass(table),),
    )
    return {(transaction, holder) for transaction, holder in rows}
