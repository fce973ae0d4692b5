"""Choose the Redis server for each cache key, for both a standalone Redis and a Redis Cluster.

The kind of server is detected automatically.

A MOVED reply updates the slot map. After a failure, the map is reloaded from any node that responds.
"""

from __future__ import annotations

import asyncio
import contextlib
import time
from collections.abc import Iterator, Sequence
from dataclasses import replace
from typing import Any

from pydantic import SecretStr

from tiering import errors
from tiering.access.plan.bypass import (
    NO_URL,
    NOT_A_CLUSTER,
    SENTINEL,
    UNAVAILABLE,
    bypass_reason,
)
from tiering.access.stores.cache.connection import CALL_SECONDS, RedisAddress, ServerConnection, ignore_failure
from tiering.access.stores.cache.entries import SCRIPTS
from tiering.access.stores.fair_timeout import FairTimeout
from tiering.model.hash_slots import SLOTS, slot_of
from tiering.model.secret import part_of
from tiering.stores.redis.tls import tls_context
from tiering.stores.redis.urls import parse_redis_url

MAP_SECONDS = 0.05
"""The minimum interval between reloads of the slot map."""

CONNECT_SECONDS_MAX = 2.0
NEXT_NODE_SECONDS = 0.02
"""How long one node has to return the slot map before the next is queried too."""


class CacheServers:
    """Holds the connections to the Redis servers at one URL, and routes keys to them.

    `url` and `epoch` are as for `CacheClient`. Bound to one event loop.

    Attributes:
        only: The connection to the single server, once it is known that Redis is not a cluster.
    """

    def __init__(self, url: SecretStr | None, epoch: int) -> None:
        self._first = _parse_address(url) if url else None
        self._seeds = parse_redis_url(url).seeds if url else ()
        self._slow_failure: errors.StoreUnavailable | None = None
        self._epoch = epoch
        self._servers: dict[tuple[str, int], ServerConnection] = {}
        self._slots: list[ServerConnection] | None = None
        self.only: ServerConnection | None = None
        self._mapping: asyncio.Task[None] | None = None
        self._mapped_at = 0.0

    def __str__(self) -> str:
        return str(self._first or "none")

    def __iter__(self) -> Iterator[ServerConnection]:
        return iter(self._servers.values())

    def set_epoch(self, epoch: int) -> None:
        """Switch every connection to a new cache epoch, which makes all values stored before invalid."""
        self._epoch = epoch
        for server in self:
            server.set_epoch(epoch)

    def cached_server(self, key: str) -> ServerConnection | None:
        """Return a key's server if it is known, without any I/O."""
        return self.only or (self._slots[slot_of(key)] if self._slots else None)

    async def masters(self, seconds: float = 2 * CALL_SECONDS) -> list[ServerConnection]:
        """List the masters, sorted by address. Raises like `find`."""
        await self.find("", seconds)
        return sorted({self.only} if self.only else set(self._slots or ()), key=lambda server: str(server.address))

    def follow_redirect(self, server: ServerConnection, text: str, is_asking: bool) -> ServerConnection:
        """Return the target of a MOVED or ASK reply. MOVED also updates the slot map."""
        _, slot, address = text.split()[:3]
        host, _, port = address.rpartition(":")
        target = self._server_at(host or server.address.host, int(port))
        if not is_asking:
            if self._slots is None:
                self._slots = [target] * SLOTS
                self.only = None
            self._assign_slots(int(slot), int(slot), target)
            self.refresh_slot_map()
        return target

    async def find(self, key: str, seconds: float) -> ServerConnection:
        """Return a key's server, loading the slot map if necessary. Raises StoreUnavailable if no node responds."""
        if self.only is None and self._slots is None:
            await self._wait_for_slot_map(seconds)
        if self.only is not None:
            return self.only
        assert self._slots is not None
        server = self._slots[slot_of(key)]
        if not server.is_open and server.breaker.is_tripped:
            self.refresh_slot_map()  # its master may have been replaced
        return server

    async def successor(self, key: str, lost_server: ServerConnection, seconds: float) -> ServerConnection | None:
        """Reload the slot map and return a key's new server; None if the unreachable one still owns the key."""
        self.refresh_slot_map()
        if self._mapping is not None:
            with contextlib.suppress(TimeoutError, errors.StoreUnavailable):
                async with FairTimeout(max(seconds, 0.001)):
                    await asyncio.shield(self._mapping)
        server = self.cached_server(key)
        return server if server is not lost_server else None

    def _server_at(self, host: str, port: int) -> ServerConnection:
        assert self._first is not None
        server = self._servers.get((host, port))
        if server is None:
            server = self._servers[host, port] = ServerConnection(
                replace(self._first, host=host, port=port), self._epoch, [script.text for script in SCRIPTS]
            )
        return server

    def refresh_slot_map(self) -> None:
        """Reload the slot map in the background, at most once per MAP_SECONDS."""
        if self._mapping is None and self.only is None and time.monotonic() - self._mapped_at > MAP_SECONDS:
            self._mapping = asyncio.get_running_loop().create_task(self._load_slot_map())
            self._mapping.add_done_callback(ignore_failure)

    async def _wait_for_slot_map(self, seconds: float) -> None:
        if self._first is None:
            raise errors.StoreUnavailable("query", "Redis", NO_URL, "To use a cache, set TIERING_REDIS_URL.")
        if self._mapping is None:
            self._mapping = asyncio.get_running_loop().create_task(self._load_slot_map())
            self._mapping.add_done_callback(ignore_failure)
        if self._slow_failure is not None and seconds <= CALL_SECONDS:  # leave a read's budget to the database
            raise errors.StoreUnavailable(*self._slow_failure.args)
        try:
            async with FairTimeout(max(seconds, self._first.connect_seconds)):
                await asyncio.shield(self._mapping)
        except TimeoutError:
            raise errors.StoreUnavailable(
                "query", str(self._first), "the request timed out", "Check that Redis is up."
            ) from None

    async def _load_slot_map(self) -> None:
        """Load the slot map, or detect a standalone server, from the first node that responds."""
        began = time.monotonic()
        seeds = [self._server_at(host, port) for host, port in self._seeds]
        untried = sorted(dict.fromkeys([*seeds, *self]), key=lambda server: (server.is_lost, not server.is_open))
        queries: dict[asyncio.Task[list[Any]], ServerConnection] = {}
        failures: list[errors.StoreUnavailable] = []
        try:
            while untried or queries:
                if untried:
                    query = asyncio.create_task(self._query_slots(untried[0]))
                    query.add_done_callback(ignore_failure)
                    queries[query] = untried.pop(0)
                seconds = NEXT_NODE_SECONDS if untried else None
                finished, _ = await asyncio.wait(queries, timeout=seconds, return_when=asyncio.FIRST_COMPLETED)
                for query in finished:
                    try:
                        self._apply_slot_map(queries.pop(query), query.result())
                        return
                    except errors.StoreUnavailable as exc:
                        failures.append(exc)
            failure = min(failures, key=lambda error: bypass_reason(error.cause) is UNAVAILABLE)  # a refusal says more
            if time.monotonic() - began > CALL_SECONDS:
                self._slow_failure = failure
            raise failure
        finally:
            for query in queries:
                query.cancel()
            self._mapping = None
            self._mapped_at = time.monotonic()

    async def _query_slots(self, server: ServerConnection) -> list[Any]:
        """Fetch the cluster's slot ranges from a node, or return an empty list if the server is standalone.

        If the reply is inconclusive, the server's mode is read with HELLO, which no ACL can forbid.
        """
        await server.ensure_connected(CONNECT_SECONDS_MAX)
        ranges = await server.call("CLUSTER", "SLOTS", seconds=2 * CALL_SECONDS)
        if isinstance(ranges, list) and ranges:
            return ranges
        if "cluster support disabled" not in str(ranges):
            hello = await server.call("HELLO", seconds=2 * CALL_SECONDS)
            properties = hello if isinstance(hello, list) else []
            if b"sentinel" in properties:
                raise server.unavailable(SENTINEL)
            if b"standalone" not in properties:
                raise server.unavailable(ranges or "the Redis node has no slot map")
        if len(self._seeds) > 1:  # clients that chose different servers would miss each other's fences
            raise server.unavailable(NOT_A_CLUSTER)
        return []

    def _apply_slot_map(self, source: ServerConnection, ranges: Sequence[Sequence[Any]]) -> None:
        if not ranges:
            self.only = source
            return
        self._slots = self._slots or [source] * SLOTS
        for first, last, master, *replicas in ranges:
            host = bytes(master[0] or b"").decode() or source.address.host
            server = self._server_at(host, int(master[1]))
            server.has_replica = bool(replicas)
            self._assign_slots(int(first), int(last), server)

    def _assign_slots(self, first: int, last: int, server: ServerConnection) -> None:
        """Assign the hash slots `first` to `last` to a server in the local slot map.

        A server that replaces a lost master is treated as just started, because it may lack that master's markers of
        running writes.
        """
        assert self._slots is not None
        previous_owners = set(self._slots[first : last + 1]) - {server}
        if any(owner.is_lost for owner in previous_owners):
            server.mark_started()
        self._slots[first : last + 1] = [server] * (last - first + 1)

    def close(self) -> None:
        """Close the connections."""
        if self._mapping is not None:
            self._mapping.cancel()
        for server in self:
            server.close()


def _parse_address(url: SecretStr) -> RedisAddress:
    parts = parse_redis_url(url)
    password = part_of(url, lambda text: parse_redis_url(SecretStr(text)).password)
    return RedisAddress(
        *parts.seeds[0],
        password=password if parts.password or parts.username else None,
        username=parts.username,
        database=parts.database,
        ssl=tls_context(url),
    )
