"""Invalidate the entire Redis cache, after a change that affects too many or unknown cache keys.

Each cache entry is tagged with a version number (the *epoch*), and every client polls the current number (see
access/stores/cache/trust.py). Increasing the number invalidates all entries. User sessions have no such tag and stay
valid.
"""

from __future__ import annotations

import secrets
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from typing import TYPE_CHECKING

from tiering import errors
from tiering.stores.advisory_locks import Lock
from tiering.stores.ledger.cache_epoch import add_writer, advance_cache_epoch, remove_writer
from tiering.stores.postgres.connection import fetch_value

if TYPE_CHECKING:
    from tiering.stores.opening import Stores

TRUST_SECONDS = 1.0
"""How long a client may keep using the Redis cache before it must check again whether the cache was invalidated."""

CLIENT_NAME = "tiering-access"
"""The PostgreSQL `application_name` of the connection on which a client polls for cache invalidations."""


def invalidate_cache(stores: Stores) -> None:
    """Invalidate all entries in the Redis cache, and wait until every connected client has stopped using them."""
    with stores.warm.transaction("invalidate", "the cache") as connection:
        advance_cache_epoch(connection)
    # Clients are counted after the commit, because a client that connects later reads the new epoch.
    with stores.warm.transaction("invalidate", "the cache", read_only=True) as connection:
        statement = "SELECT count(*) FROM pg_stat_activity WHERE datname = current_database() AND application_name = %s"
        has_clients = fetch_value(connection, statement, (CLIENT_NAME,))
    if has_clients:
        time.sleep(TRUST_SECONDS)


@contextmanager
def invalidate_if_killed(stores: Stores) -> Iterator[Callable[[], None]]:
    """Make the clients invalidate their cache when the block ends, or when this process dies in it.

    The block receives a function that cancels this. Call it once the block's changes have been invalidated.
    """
    number = 1 + secrets.randbelow(1 << 30)

    def cancel() -> None:
        # A failure only invalidates the cache once more.
        with suppress(errors.TieringError), stores.warm.transaction("invalidate", "the cache") as connection:
            remove_writer(connection, number)

    # The lock comes first, or the new writer would look dead.
    with stores.warm.hold_session_lock(Lock.CACHE_WRITER.format(number), "invalidate", "the cache"):
        with stores.warm.transaction("invalidate", "the cache") as connection:
            add_writer(connection, number)
        yield cancel
