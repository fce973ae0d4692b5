"""Have a partitioned table to oneself while its partitions change, and keep its users waiting as briefly as can be.

ATTACH PARTITION asks for less, but a statement that has begun keeps the partitions that it found then. An INSERT would
be sent to the late partition and refused there; a SELECT, UPDATE or DELETE would miss the rows that were moved.
"""

from __future__ import annotations

import time
from collections.abc import Sequence

from psycopg2 import sql
from psycopg2.extensions import connection as Connection

from tiering import errors
from tiering.stores.postgres.connection import LOCK_TIMEOUT_MS, execute, fetch, identifier
from tiering.stores.postgres.partitions import regclass

_PAUSE_SECONDS = 0.01


def lock_alone(connection: Connection, *tables: str) -> None:
    """Lock out everybody else until the caller's transaction ends. Partitions are not locked with their parent.

    Everybody waits behind one who queues for this lock. So the transactions that use the tables now are awaited
    outside the queue: one that stays open holds up the caller only.

    Raises:
        CommitConflict: such a transaction did not end.
    """
    awaited, deadline = _holders(connection, tables), time.monotonic() + LOCK_TIMEOUT_MS / 1000
    while awaited:
        if time.monotonic() > deadline:
            cause = f"a long transaction holds it: {', '.join(sorted(holder for _, holder in awaited))}"
            hint = "pg_stat_activity says whose it is; it is tried again."
            raise errors.CommitConflict("lock", tables[0], cause, hint)
        time.sleep(_PAUSE_SECONDS)
        awaited &= _holders(connection, tables)
    for table in tables:
        execute(connection, sql.SQL("LOCK TABLE ONLY {} IN ACCESS EXCLUSIVE MODE").format(identifier(table)))


def _holders(connection: Connection, tables: Sequence[str]) -> set[tuple[str, str]]:
    """List the other transactions that have a lock on any of the tables, each with words for a person.

    Without VACUUM and ANALYZE: the server's own give way only to one who queues.
    """
    rows = fetch(
        connection,
        """SELECT virtualtransaction, coalesce('pid ' || pid, 'a prepared one') FROM pg_locks
           WHERE relation = ANY(%s::regclass[]) AND granted AND mode <> 'ShareUpdateExclusiveLock'
             AND database = (SELECT oid FROM pg_database WHERE datname = current_database())
             AND pid IS DISTINCT FROM pg_backend_pid()""",
        ([regclass(table) for table in tables],),
    )
    return {(transaction, holder) for transaction, holder in rows}
