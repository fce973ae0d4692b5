"""Look up which people were erased, and which rows were moved or deleted, since a buffered write was accepted.

The answers come from Tiering's metadata tables. Times are exchanged as ages ("so many seconds ago"), so the clocks of
this host and the database server need not agree.
"""

from __future__ import annotations

import time
from typing import Any

from tiering.access.plan.replay import ErasedPeople, PastErasure, PastRemoval
from tiering.access.stores.postgres import AsyncConnection, AsyncPostgres
from tiering.stores.ledger.reader_sql import RECENT_ERASURES, RECENT_REMOVALS


async def erased_since(ledger: AsyncPostgres, since: float, seconds: float) -> ErasedPeople:
    """Return the people who were erased after a time. Raises like `AsyncPostgres.fetch`."""
    return ErasedPeople([PastErasure(*row) for row in await _fetch_since(ledger, RECENT_ERASURES, since, seconds)])


async def removals_since(ledger: AsyncPostgres, dataset: str, since: float, seconds: float) -> list[PastRemoval]:
    """List a dataset's moves and deletes after a time. Raises like `AsyncPostgres.fetch`."""
    return [PastRemoval(*row) for row in await _fetch_since(ledger, RECENT_REMOVALS, since, seconds, dataset)]


async def _fetch_since(
    ledger: AsyncPostgres, statement: str, since: float, seconds: float, *arguments: str
) -> list[tuple[Any, ...]]:
    async def fetch(connection: AsyncConnection) -> list[tuple[Any, ...]]:
        now = time.time()  # before the server's, so that a write which followed an erasure never counts as earlier
        return [(now - age, *rest) for age, *rest in await connection.fetch(statement, now - since, *arguments)]

    return await ledger.run(fetch, seconds, "read", "ledger")
