"""Invalidate the whole cache of the application clients, after a change whose keys are too many or unknown.

Cached entries carry the epoch in which they were stored, and every client polls the current one
(access/stores/cache/trust.py). Sessions have no epoch and stay valid.
"""

from __future__ import annotations

import time
from typing import TYPE_CHECKING

from tiering.stores.ledger.cache_epoch import advance_cache_epoch
from tiering.stores.postgres.connection import fetch_value

if TYPE_CHECKING:
    from tiering.stores.opening import Stores

TRUST_SECONDS = 1.0
"""How long a client uses the cache after it last read the epoch."""

CLIENT_NAME = "tiering-access"
"""The `application_name` of the connection on which a client polls the epoch."""


def invalidate_cache(stores: Stores) -> None:
    """Start a new cache epoch, and return once every connected client ignores the entries of earlier ones."""
    with stores.warm.transaction("invalidate", "the cache") as connection:
        advance_cache_epoch(connection)
    # Clients are counted after the commit, because a client that connects later reads the new epoch.
    with stores.warm.transaction("invalidate", "the cache", read_only=True) as connection:
        statement = "SELECT count(*) FROM pg_stat_activity WHERE datname = current_database() AND application_name = %s"
        has_clients = fetch_value(connection, statement, (CLIENT_NAME,))
    if has_clients:
        time.sleep(TRUST_SECONDS)
