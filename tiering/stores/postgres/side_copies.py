"""Let an erasure of personal data remove the restored databases that `tiering repair` keeps, on any machine.

A process that keeps such a database (a side copy) holds a shared advisory lock in Tiering's metadata database. The
process removes its side copy when another session waits for that lock, or when the process loses the lock. Once the
erasure has acquired the lock exclusively, no connected process can still have a side copy.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager

from tiering import errors
from tiering.stores.advisory_locks import Lock
from tiering.stores.postgres.connection import Postgres, execute, fetch, map_errors, take_advisory_lock

REMOVAL_SECONDS_MAX = 300
_WAITERS = """SELECT FROM pg_locks WHERE locktype = 'advisory' AND NOT granted
              AND pg_backend_pid() = ANY(pg_blocking_pids(pid))"""


@contextmanager
def register_side_copy(ledger: Postgres) -> Iterator[Callable[[], bool]]:
    """Announce, during the block, that this process keeps a restored database, so that erasures wait for its removal.

    The yielded function returns whether an erasure is waiting, or raises StoreUnavailable.
    """
    with closing(ledger.connect("keep a side copy")) as connection, map_errors("keep", "a side copy"):
        connection.autocommit = True
        execute(connection, "SELECT pg_advisory_lock_shared(hashtextextended(%s, 0))", (Lock.SIDE_COPY,))
        yield lambda: bool(fetch(connection, _WAITERS))


def end_kept_side_copies(ledger: Postgres) -> None:
    """Ask all processes to remove the restored databases that they keep for `tiering repair`, and wait until they have.

    Raise LeaseHeld if a process does not respond in time.
    """
    try:
        with ledger.transaction("remove", "side copies", lock_timeout_ms=REMOVAL_SECONDS_MAX * 1000) as connection:
            take_advisory_lock(connection, Lock.SIDE_COPY)
    except errors.CommitConflict as exc:
        hint = "End the process `tiering.repair.keeper` on the machine where `tiering repair` ran, and try again."
        raise errors.LeaseHeld(
            "remove",
            "the side copy of a repair",
            "the process that keeps this temporary restored database does not answer",
            hint,
        ) from exc
