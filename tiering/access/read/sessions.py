"""Read and write sessions and other values that exist only in Redis.

These values stay valid after a failover or a slot migration, and while the database is down. A write waits for a
replica, if there is one, so that the session survives the loss of its master. Values that are cached from a database
need locks to keep them from going stale. These values need no locks, because Redis has the only copy.
"""

from __future__ import annotations

import time
from typing import Any

from pydantic import SecretStr

from tiering import errors
from tiering.access.codec import decode, encode_exactly
from tiering.access.metrics import ClientMetrics
from tiering.access.plan.bypass import (
    bypass_reason,
)
from tiering.access.plan.keys import Key
from tiering.access.stores.cache.client import CacheClient
from tiering.stores.redis.sessions import put_command, session_value


class SessionStore:
    """Reads and writes values that exist only in Redis, such as user sessions. Bound to one event loop."""

    def __init__(self, cache: CacheClient, url: SecretStr | None, metrics: ClientMetrics) -> None:
        self._cache = cache
        self._metrics = metrics
        # Separate connections, so that reads do not queue behind a write's WAIT.
        self._writes = CacheClient(url, copied=True)

    async def get(self, key: Key, seconds: float) -> Any:
        """Return the value; None if it is missing or expired.

        Raises:
            StoreUnavailable: the key's master does not respond. Its replica takes over within seconds.
            AccessDenied: Redis refuses the password or the command.
        """
        try:
            raw = await self._cache.execute(key.text, "GET", key.text, seconds=seconds)
        except errors.StoreUnavailable as exc:
            self._metrics.reads.labels(key.kind.name, "unavailable").inc()
            _raise_if_denied(exc)
            raise
        # Other applications may write these keys too. A value in another format counts as missing.
        value = session_value(raw, time.time())
        self._metrics.reads.labels(key.kind.name, "miss" if value is None else "hit").inc()
        return None if value is None else decode(value)

    async def put(self, key: Key, value: Any, seconds: float) -> bool:
        """Store the value with its kind's TTL, and return whether a replica has it. Raises like `get`."""
        command = put_command(key.text, encode_exactly(value, accepts_equal=True), key.kind.seconds)
        replicas = await self._write(key, command, seconds)
        return isinstance(replicas, int) and replicas > 0  # without a replica, this is SET's reply

    async def forget(self, key: Key, seconds: float) -> None:
        """Delete the value. Raises like `get`."""
        await self._write(key, ("UNLINK", key.text), seconds)

    async def _write(self, key: Key, command: tuple[Any, ...], seconds: float) -> Any:
        try:
            return await self._writes.execute(key.text, *command, seconds=seconds)
        except errors.StoreUnavailable as exc:
            _raise_if_denied(exc)
            raise

    async def close(self) -> None:
        """Close the write connections."""
        await self._writes.close()


def _raise_if_denied(problem: errors.StoreUnavailable) -> None:
    """Raise AccessDenied if a Redis error was caused by the password or the ACL.

    The error is permanent, because a session has no database to fall back on and a retry will not help.
    """
    if bypass_reason(problem.cause).name in ("login", "acl"):
        raise errors.AccessDenied(*problem.args) from None
