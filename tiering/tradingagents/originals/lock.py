"""A lock that keeps erasures and backups from overlapping with the copying or archiving of MongoDB documents.

Erasures of personal data, backups, `tiering adopt` and the removal of old documents from MongoDB all use the PostgreSQL
advisory lock `Lock.ADOPT`.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager

from pydantic import SecretStr

from tiering.errors import CommitConflict, LeaseHeld
from tiering.stores.advisory_locks import Lock
from tiering.stores.opening import Stores
from tiering.stores.postgres.connection import Postgres

BACKUP_WAIT_SECONDS = 600
"""How long a backup waits for a run that is moving documents out of MongoDB."""


def wait_for_adoption(stores: Stores, wait_seconds: float) -> None:
    """Wait until neither `tiering adopt` nor `tiering gateway trim` is running, or raise LeaseHeld on timeout."""
    with stores.warm.hold_session_lock(Lock.ADOPT, "wait for", "`tiering adopt`", wait_seconds):
        pass


@contextmanager
def lock_for_backup(ledger_url: SecretStr, source: str) -> Iterator[None]:
    """Block `tiering adopt` and `tiering gateway trim` during a backup, by holding `Lock.ADOPT`.

    This opens its own PostgreSQL connection, because a backup has none open. Raises CommitConflict if the lock cannot
    be acquired in time, or is lost.
    """
    with closing(Postgres(ledger_url, "warm PostgreSQL")) as ledger, ExitStack() as held:
        lock = ledger.hold_session_lock(Lock.ADOPT, "back up", source, BACKUP_WAIT_SECONDS)
        try:
            is_held = held.enter_context(lock)
        except LeaseHeld:
            raise CommitConflict(
                "back up",
                source,
                "`tiering adopt` or `tiering gateway trim` is still running, and could move documents during the "
                "backup",
                "Run the backup again when that command has finished.",
            ) from None
        yield
        if not is_held():
            raise CommitConflict(
                "back up",
                source,
                "the backup lost the lock that prevents documents from being moved while it runs",
                "Run the backup again later.",
            )
