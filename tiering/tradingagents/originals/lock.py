"""The lock under which originals are saved and documents are trimmed."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager, suppress

from pydantic import SecretStr
from tenacity import Retrying, retry_if_exception_type, stop_after_delay

from tiering import errors
from tiering.stores.opening import Stores
from tiering.stores.postgres.connection import Postgres

_OPERATION = "adopt"

BACKUP_ATTEMPTS = 300
"""Each attempt waits for two seconds."""


@contextmanager
def lock_originals(stores: Stores, wait_seconds: float = 0) -> Iterator[None]:
    """Hold the lock that admits one of follow, trim and restore at a time. Raises LeaseHeld if it stays taken."""
    hint = "Try again when the running `tiering adopt` or trim has finished."
    is_held = retry_if_exception_type(errors.LeaseHeld)
    with ExitStack() as locks:
        for attempt in Retrying(retry=is_held, stop=stop_after_delay(wait_seconds), reraise=True):
            with attempt:
                locks.enter_context(stores.warm.lock_operation(_OPERATION, "the platform's database", hint))
        yield


@contextmanager
def lock_for_backup(ledger_url: SecretStr, source: str) -> Iterator[None]:
    """Hold the same lock for a backup, which has no open stores. Raises CommitConflict if it stays taken."""
    with closing(Postgres(ledger_url, "warm PostgreSQL")) as ledger, ExitStack() as locks:
        for _ in range(BACKUP_ATTEMPTS):
            with suppress(errors.LeaseHeld):
                locks.enter_context(ledger.lock_operation(_OPERATION, source, ""))
                break
        else:
            raise errors.CommitConflict("back up", source, "`tiering adopt` or a trim is still running", "Retry.")
        yield
