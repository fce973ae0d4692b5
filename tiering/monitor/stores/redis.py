"""Look at a Redis, or at all masters of a cluster; and read on in a stream."""

from __future__ import annotations

from typing import Any

from pydantic import SecretStr

from tiering.model.watched import Look, Series
from tiering.stores.redis.errors import connect_redis, redis_mapped

BATCH = 5000


class RedisLook:
    """One Redis, looked at again and again. For one thread at a time."""

    def __init__(self, url: SecretStr, timeout_seconds: float) -> None:
        self._url, self._timeout_seconds = url, timeout_seconds
        self._client: Any = None

    def _connected(self) -> Any:
        if self._client is None:
            self._client = connect_redis(self._url, self._timeout_seconds)
        return self._client

    def look(self) -> Look:
        """Ask all masters.

        Raises:
            StoreUnavailable: one does not answer.
        """
        with redis_mapped("look at", "Redis"):
            client = self._connected()
            where = {"target_nodes": client.PRIMARIES} if hasattr(client, "PRIMARIES") else {}
            told = client.info(**where)
        return _look({"": told} if "redis_version" in told else told)

    def read_on(self, stream: str, since: str) -> list[tuple[str, dict[str, str]]]:
        """Return the entries of a stream after the one of this name, oldest first; raises as `look`."""
        found: list[tuple[str, dict[str, str]]] = []
        with redis_mapped("read", stream):
            while entries := self._connected().xrange(stream, min=f"({since}", count=BATCH):
                found += entries
                since = entries[-1][0]
        return found

    def close(self) -> None:
        """Close the connections."""
        if self._client is not None:
            self._client.close()


def _look(masters: dict[str, dict[str, Any]]) -> Look:
    shares, values, counts = [], {}, {}
    for name, told in masters.items():
        if limit := int(told.get("maxmemory", 0)):
            shares.append(int(told["used_memory"]) / limit)
        for count in ("evicted_keys", "expired_keys"):
            counts[Series(count, name)] = float(told.get(count, 0))
        for key, replica in told.items():
            if key.startswith("slave") and isinstance(replica, dict) and "lag" in replica:
                place = f"redis, {replica.get('ip')}:{replica.get('port')}"
                values[Series("replication_lag", place)] = float(replica["lag"])
    if shares:
        values[Series("cache_memory_utilization")] = max(shares)
    return Look(values, counts)
