"""Invalidate cache keys after a write that did not fence (lock) them beforehand, such as a journal flush."""

from __future__ import annotations

import logging
import time
from collections.abc import Collection

from tiering import errors
from tiering.access.metrics import ClientMetrics
from tiering.access.stores.cache.client import CacheClient
from tiering.access.stores.cache.trust import TRUST_SECONDS, CacheTrust

log = logging.getLogger(__name__)

ATTEMPTS = 3
"""How often deleting cache keys is tried before the whole cache is invalidated instead.

One slow reply should not be enough to empty the cache.
"""


class CacheInvalidator:
    """Deletes keys from Redis, and invalidates the whole cache if that fails. Bound to one event loop."""

    def __init__(self, cache: CacheClient, trust: CacheTrust, metrics: ClientMetrics) -> None:
        self._cache = cache
        self._trust = trust
        self._metrics = metrics

    async def forget(self, keys: Collection[str] | None) -> None:
        """Invalidate `keys`, or the whole cache if None, and return once no client can serve the old values.

        Raises:
            StoreUnavailable: Neither Redis nor the database with Tiering's metadata responds.
        """
        if keys is not None:
            if not keys or self._trust.is_bypassed(time.monotonic(), TRUST_SECONDS):
                return
            for _ in range(ATTEMPTS):
                try:
                    await self._cache.forget_many(list(keys))
                    return
                except errors.TieringError as exc:
                    log.info("cache invalidation failed: %s", exc.cause)
        self._metrics.bypassed.inc()
        await self._trust.distrust(TRUST_SECONDS)
