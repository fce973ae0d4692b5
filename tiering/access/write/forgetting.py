"""Invalidate cache keys after a write that has set no fences."""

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
"""Attempts before a new epoch is started. That empties the whole cache, which one slow reply should not cause."""


class CacheInvalidator:
    """Removes keys from Redis or, if it cannot, starts a new epoch. Bound to one event loop."""

    def __init__(self, cache: CacheClient, trust: CacheTrust, metrics: ClientMetrics) -> None:
        self._cache = cache
        self._trust = trust
        self._metrics = metrics

    async def forget(self, keys: Collection[str] | None) -> None:
        """Return once no client serves the present values of these keys, or of any key if they are None.

        Raises:
            StoreUnavailable: neither Redis nor the ledger's database responds.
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
