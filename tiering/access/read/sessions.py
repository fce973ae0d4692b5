"""Sessions and other values that only Redis holds.

They are valid on whichever server has them (a promoted replica, another master that their slot went to), and whether
the database answers or not. Writing waits until a replica has followed, where there is one: a session survives its
master. The fences and leases of by_key.py are not needed: there is no database that could have a newer value.
"""

from __future__ import annotations

import time
from typing import Any

from pydantic import SecretStr

from tiering import errors
from tiering.access.codec import decode, encode
from tiering.access.metrics import Metrics
from tiering.access.plan.keys import Key
from tiering.access.stores.cache.client import Cache
from tiering.stores.redis.sessions import put_command, value_of


class Sessions:
    """Values without a source. Belongs to one event loop."""

    def __init__(self, cache: Cache, url: SecretStr | None, metrics: Metrics) -> None:
        self._cache, self._metrics = cache, metrics
        # Connections of their own: readers do not wait behind a write that waits for its replica.
        self._writes = Cache(url, copied=True)

    async def get(self, key: Key, seconds: float) -> Any:
        """Return the value; None: there is none, or it is over.

        Raises:
            StoreUnavailable: the key's master does not answer; its replica takes over within seconds.
        """
        try:
            raw = await self._cache.ask(key.text, "GET", key.text, seconds=seconds)
        except errors.StoreUnavailable:
            self._metrics.reads.labels(key.kind.name, "unavailable").inc()
            raise
        # Applications without this client may write such keys as well: what we cannot read is no session of ours.
        value = value_of(raw, time.time())
        self._metrics.reads.labels(key.kind.name, "miss" if value is None else "hit").inc()
        return None if value is None else decode(value)

    async def put(self, key: Key, value: Any, seconds: float) -> bool:
        """Store the value for as long as its kind lives; tell whether a replica has it too. Raises as `get`."""
        words = put_command(key.text, encode(value), key.kind.seconds)
        followed = await self._writes.ask(key.text, *words, seconds=seconds)
        return isinstance(followed, int) and followed > 0  # without a replica to wait for, SET's own answer

    async def forget(self, key: Key, seconds: float) -> None:
        """Drop the value for good; raises as `get`."""
        await self._writes.ask(key.text, "UNLINK", key.text, seconds=seconds)

    async def close(self) -> None:
        """Close the connections for writing."""
        await self._writes.close()
