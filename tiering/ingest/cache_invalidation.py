"""Remove rows from the clients' Redis cache after a bulk load or a migration has changed them in the database."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Iterable, Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from typing import Any

from psycopg2.extensions import connection as Connection

from tiering import errors
from tiering.access import PLAIN_KEY_TYPES, CacheClient, affected_keys, row_key
from tiering.lifecycle import invalidate_cache, invalidate_if_killed
from tiering.model import Dataset
from tiering.stores.opening import Stores
from tiering.stores.postgres import partitions
from tiering.stores.postgres.connection import fetch

log = logging.getLogger(__name__)

ROWS_MAX = 20_000
"""The maximum number of rows whose cache keys are deleted one by one. A larger change clears the whole cache."""

KEYS_AT_ONCE = 2000


class ChangedKeys:
    """Collects the cache keys of the rows that a load writes. `keys` is None if the whole cache must be cleared
    instead.
    """

    def __init__(self, dataset: Dataset, rows_max: int) -> None:
        self.dataset = dataset
        self._rows = 0
        self.rows_max = rows_max
        self.keys: set[str] | None = set()

    def add(self, key: Sequence[str], rows: Iterable[Mapping[str, Any]]) -> None:
        """Record the cache keys of rows before they are committed. `key` lists the primary key's columns in order."""
        for row in rows:
            self._rows += 1
            if self.keys is None or not key or self._rows > self.rows_max:
                self.add_unknown()
                return
            cache_keys = (row_key(self.dataset.name, key, row), *affected_keys(self.dataset, row))
            self.keys.update(cache_key.text for cache_key in cache_keys)

    def add_unknown(self) -> None:
        """Record that some changed rows have unknown cache keys, so the whole cache must be invalidated."""
        self.keys = None


@contextmanager
def invalidate_on_exit(stores: Stores, dataset: Dataset) -> Iterator[ChangedKeys]:
    """Yield a ChangedKeys, and invalidate the cache keys recorded in it when the `with` block ends.

    This happens even if the block fails, because its commit may have succeeded. If the process is killed, the
    whole cache is invalidated.
    """
    changed = ChangedKeys(dataset, ROWS_MAX if stores.heat.url else 0)  # applications may have a Redis all the same
    with invalidate_if_killed(stores) as cancel:
        try:
            yield changed
        finally:
            if changed.keys is None or (changed.keys and not _delete_keys(stores, list(changed.keys))):
                invalidate_cache(stores)
            cancel()


def primary_key(connection: Connection, table: str) -> list[str]:
    """Return the columns of a table's primary key, in the order in which their values appear in a row's cache key.

    Return an empty list if cache keys cannot be built for this table.
    """
    statement = """SELECT a.attname, a.atttypid = ANY(%s::regtype[])
                   FROM pg_index i JOIN unnest(i.indkey) WITH ORDINALITY k(attnum, place) ON true
                   JOIN pg_attribute a ON a.attrelid = i.indrelid AND a.attnum = k.attnum
                   WHERE i.indrelid = to_regclass(%s) AND i.indisprimary ORDER BY k.place"""
    columns = fetch(connection, statement, (list(PLAIN_KEY_TYPES), partitions.regclass(table)))
    return [name for name, _ in columns] if all(is_plain for _, is_plain in columns) else []


def _delete_keys(stores: Stores, keys: Sequence[str]) -> bool:
    """Delete keys from Redis, and return whether that succeeded."""

    async def forget() -> None:
        cache = CacheClient(stores.heat.url)
        try:
            for first in range(0, len(keys), KEYS_AT_ONCE):
                await cache.forget_many(keys[first : first + KEYS_AT_ONCE])
        finally:
            await cache.close()

    try:
        with ThreadPoolExecutor(1) as thread:  # the caller's thread may have a running event loop
            thread.submit(lambda: asyncio.run(forget())).result()
    except errors.TieringError as exc:
        log.info("invalidating the whole cache, because Redis was not reached: %s", exc.cause)
        return False
    return True
