"""The access client's asynchronous cache operations, on a standalone Redis or a Redis Cluster.

Commands are pipelined, and each server has a circuit breaker. In a cluster, a command goes to the master of its key's
slot (servers.py) and follows MOVED and ASK redirects.

A *lease* is a reader's right to fill a key, a *fence* marks a key whose data is being written, and a *stamp* identifies
the Redis process and epoch in which a value was stored. See entries.py.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable, Iterable, Sequence
from typing import Any

from pydantic import SecretStr

from tiering import errors
from tiering.access.plan.bypass import (
    STARTING,
)
from tiering.access.stores.breaker import BreakerState
from tiering.access.stores.cache.connection import CALL_SECONDS, ServerConnection
from tiering.access.stores.cache.entries import (
    CLAIM_SCRIPT,
    FENCE,
    FENCE_SCRIPT,
    FILL_SCRIPT,
    FORGET_SCRIPT,
    SCRIPTS,
    TAKE_SCRIPT,
    UNFENCE_SCRIPT,
    CacheEntry,
    FillLease,
    LuaScript,
    unpack_entry,
)
from tiering.access.stores.cache.servers import CacheServers

FILL_SECONDS = 1.0
"""The timeout for storing a loaded value in the cache. Callers that have the value do not wait for that."""

WAIT_MS = 100
RETRY_SECONDS = 0.005
REDIRECTS_MAX = 100
_RETRYABLE = ("TRYAGAIN", "CLUSTERDOWN", "LOADING", "READONLY", "MASTERDOWN", "BUSY")
_IS_REPLICA = ("READONLY", "MASTERDOWN")
RECONNECT_SECONDS = 1.0
"""The minimum age at which a connection to a demoted master is dropped. DNS may still point to it for a while."""

CommandBuilder = Callable[[ServerConnection], tuple[Any, ...]]
"""A function that builds a Redis command for the connection that will send it.

This is needed because a cached value includes a stamp that identifies the server process it is stored on.
"""


class CacheClient:
    """An asynchronous client for the Redis cache at one URL. Connects lazily, and is bound to one event loop.

    Args:
        url: The address of a server, or of a cluster's nodes. With None, every operation raises StoreUnavailable.
        epoch: The current cache epoch, a counter in PostgreSQL. Entries from other epochs are invalid (trust.py).
        copied: Whether to wait for a replica. If the server has one, each command is followed by a WAIT of up to
            WAIT_MS, whose reply is returned. Use this only for writes, because WAIT blocks the whole connection.
        bypassed: A function that is called with the cause when a key cannot be locked for filling or writing.
    """

    def __init__(
        self,
        url: SecretStr | None,
        epoch: int = 0,
        *,
        copied: bool = False,
        bypassed: Callable[[str], None] = lambda cause: None,
    ) -> None:
        self._bypassed = bypassed
        self._servers = CacheServers(url, epoch)
        self._is_copied = copied

    def __repr__(self) -> str:
        return f"Cache({self._servers})"

    def set_epoch(self, epoch: int) -> None:
        """Switch to a new cache epoch, which makes all entries that were stored before it invalid."""
        self._servers.set_epoch(epoch)

    def breakers(self, now: float) -> dict[str, BreakerState]:
        """Return the state of each server's circuit breaker."""
        return {str(server.address): server.breaker.state(now) for server in self._servers}

    # -- entries -------------------------------------------------------------------------------------------

    async def get(self, key: str, seconds: float = CALL_SECONDS) -> CacheEntry:
        """Read a key's cache entry.

        Raises:
            StoreUnavailable: Redis does not respond in time.
        """
        server = self._servers.only
        if server is not None:  # fast path for a standalone server
            raw = await server.call("GET", key, seconds=seconds)
            if raw is None or type(raw) is bytes:
                return unpack_entry(raw, server.stamp)
        server, raw = await self._run_command(key, lambda _: ("GET", key), seconds)
        return unpack_entry(raw, server.stamp)

    async def get_many(self, keys: Sequence[str], seconds: float = CALL_SECONDS) -> list[CacheEntry]:
        """Read many entries, in one round trip per server."""
        if not keys:
            return []
        servers = [await self._servers.find(key, seconds) for key in keys]
        groups: dict[ServerConnection, list[int]] = {}
        for index, server in enumerate(servers):
            groups.setdefault(server, []).append(index)
        entries: list[CacheEntry | None] = [None] * len(keys)

        async def send(server: ServerConnection, indexes: list[int]) -> None:
            if self._servers.only is server:
                replies = await server.call("MGET", *(keys[index] for index in indexes), seconds=seconds)
            else:
                replies = await server.call_many([("GET", keys[index]) for index in indexes], seconds)
            if isinstance(replies, list):
                for index, raw in zip(indexes, replies, strict=True):
                    if raw is None or type(raw) is bytes:
                        entries[index] = unpack_entry(raw, server.stamp)

        for outcome in await asyncio.gather(*(send(*group) for group in groups.items()), return_exceptions=True):
            if isinstance(outcome, BaseException) and not isinstance(outcome, errors.TieringError):
                raise outcome
        missing = [index for index, entry in enumerate(entries) if entry is None]
        retried_entries = await asyncio.gather(*(self.get(keys[index], seconds) for index in missing))
        for index, entry in zip(missing, retried_entries, strict=True):
            entries[index] = entry
        return [entry for entry in entries if entry is not None]

    async def acquire(
        self, key: str, lease: FillLease, milliseconds: int, seconds: float = CALL_SECONDS
    ) -> CacheEntry | None:
        """Acquire the lease to fill a missing key and return None, or else return the key's current entry.

        A value from another server process or cache epoch counts as missing. A server that has just started may have
        lost the markers of running writes (fences), so it grants no leases and reports a fence instead.
        """

        def build_command(server: ServerConnection) -> tuple[Any, ...]:
            lease.stamp = server.storing_stamp
            return ("SET", key, lease.content, "NX", "GET", "PX", milliseconds) if lease.stamp else ("GET", key)

        server, raw = await self._run_command(key, build_command, seconds)
        if not lease.stamp:
            entry = unpack_entry(raw, server.stamp)
            if entry.fresh_until:
                return entry
            self._bypassed(server.restriction or STARTING)
            return CacheEntry(FENCE)
        if raw is None:
            return None
        entry = unpack_entry(raw, server.stamp)
        if entry.header and not entry.fresh_until:
            swapped = await self._eval(FILL_SCRIPT, key, lambda _: (entry.header, lease.content, milliseconds), seconds)
            return None if swapped else await self.get(key, seconds)
        return entry

    async def take_over(self, key: str, lease: FillLease, milliseconds: int, left: int) -> bool:
        """Take over another reader's lease to fill a key, if it has at most `left` milliseconds of TTL left.

        The holder of such an old lease is stalled or dead. Return whether the lease was taken over.
        """

        def build_args(server: ServerConnection) -> tuple[Any, ...]:
            lease.stamp = server.storing_stamp
            return lease.content, milliseconds, left

        return bool(await self._eval(TAKE_SCRIPT, key, build_args, CALL_SECONDS))

    async def fill(self, key: str, expected: bytes, content: Callable[[bytes], bytes], milliseconds: int) -> bool:
        """Replace a lease or a stale value with a new value. Return False if the key holds something else by now.

        Args:
            key: The key to fill.
            expected: What the key must still hold: the caller's lease, or the header of the stale value.
            content: A function that builds the entry from the server's stamp, which is empty while the server accepts
                no values. If the function returns empty bytes, the lease is only released.
            milliseconds: The TTL of the new value.
        """
        return bool(
            await self._eval(
                FILL_SCRIPT, key, lambda server: (expected, content(server.storing_stamp), milliseconds), FILL_SECONDS
            )
        )

    async def claim(self, key: str, header: bytes, renewed: Callable[[bytes], bytes]) -> bytes | None:
        """Claim the refresh of a stale value. Return its new header, or None if another client was first."""
        new_headers: list[bytes] = []

        def build_args(server: ServerConnection) -> tuple[Any, ...]:
            new_headers.append(renewed(server.stamp))
            return header, new_headers[-1]

        return new_headers[-1] if await self._eval(CLAIM_SCRIPT, key, build_args, CALL_SECONDS) else None

    async def fence(self, keys: Iterable[str], token: bytes, milliseconds: int) -> None:
        """Replace each key's content with a fence, which stops readers from caching the key during a write.

        Raises:
            StoreUnavailable: at least one fence may not be set.
        """
        try:
            await self._eval_many(FENCE_SCRIPT, [(key, lambda _: (token, milliseconds)) for key in keys])
        except errors.StoreUnavailable as exc:
            self._bypassed(exc.cause)
            raise

    async def unfence(
        self, token: bytes, contents: Sequence[tuple[str, Callable[[bytes], bytes] | None, int]]
    ) -> list[int]:
        """Remove the write markers (fences) that were set with `token`, optionally storing new values instead.

        Each item of `contents` holds a key, a function that builds its new value as for `fill` (or None), and the TTL
        in milliseconds. Return one code per key: 1 if the value was stored, 2 if nothing was stored, and 0 if the fence
        was already gone.
        """

        def args_builder(build_value: Callable[[bytes], bytes] | None, milliseconds: int) -> CommandBuilder:
            return lambda server: (token, build_value(server.storing_stamp) if build_value else b"", milliseconds)

        requests = [(key, args_builder(build_value, milliseconds)) for key, build_value, milliseconds in contents]
        return [int(reply) for reply in await self._eval_many(UNFENCE_SCRIPT, requests)]

    async def execute(self, key: str, *command: Any, seconds: float) -> Any:
        """Run any command on the server that holds `key`. Raises like `get`."""
        return (await self._run_command(key, lambda _: command, seconds))[1]

    def unfence_soon(
        self, token: bytes, contents: Sequence[tuple[str, Callable[[bytes], bytes] | None, int]], since: float
    ) -> bool:
        """Send the commands that remove a write's markers (fences), like `unfence`, without awaiting the reply.

        The commands are queued ahead of all later ones, and a fence that they miss expires by its TTL. Return False and
        send nothing if a connection was opened after the monotonic time `since`, because the fences may have been lost.
        """
        groups: dict[ServerConnection, list[tuple[Any, ...]]] = {}
        for key, build_value, milliseconds in contents:
            server = self._servers.cached_server(key)
            if server is None or not server.is_open or server.opened_at > since or server.breaker.is_tripped:
                return False
            value = build_value(server.storing_stamp) if build_value else b""
            groups.setdefault(server, []).append(("EVALSHA", UNFENCE_SCRIPT.sha, 1, key, token, value, milliseconds))
        for server, commands in groups.items():
            server.send(commands, 2 * CALL_SECONDS)
        return True

    async def wait_until_storing(self, key: str, seconds: float) -> None:
        """Wait until a key's server accepts values, which is a few seconds after it starts. Raises like `get`."""
        await (await self._servers.find(key, seconds)).wait_until_storing(seconds)

    async def put(self, key: str, content: Callable[[bytes], bytes], milliseconds: int) -> None:
        """Store a value unconditionally. Only for keys that have no database source."""
        await self._run_command(
            key, lambda server: ("SET", key, content(server.stamp), "PX", milliseconds), 2 * CALL_SECONDS
        )

    async def forget(self, key: str) -> None:
        """Delete a key from the cache, unless it holds the marker of a running write (a fence)."""
        await self._eval(FORGET_SCRIPT, key, lambda _: (), 2 * CALL_SECONDS)

    async def forget_many(self, keys: Sequence[str]) -> None:
        """Delete many keys like `forget`, in one round trip per server."""
        groups: dict[ServerConnection, list[str]] = {self._servers.only: list(keys)} if self._servers.only else {}
        for key in () if groups else keys:
            groups.setdefault(await self._servers.find(key, 2 * CALL_SECONDS), []).append(key)

        async def drop(server: ServerConnection, texts: list[str]) -> list[str]:
            parts = [texts] if self._servers.only is server else [[text] for text in texts]
            commands = [("EVALSHA", FORGET_SCRIPT.sha, len(part), *part) for part in parts]
            replies = await server.call_many(commands, 10 * CALL_SECONDS)
            return [t for part, reply in zip(parts, replies, strict=True) if isinstance(reply, Exception) for t in part]

        for failed_keys in await asyncio.gather(*(drop(*group) for group in groups.items())):
            await asyncio.gather(*(self.forget(text) for text in failed_keys))

    async def publish(self, channel: str, text: bytes) -> None:
        """Publish a message on a channel."""
        await self._run_command(channel, lambda _: ("PUBLISH", channel, text), 2 * CALL_SECONDS)

    async def append(self, stream: str, field: str, entry: bytes, length_max: int) -> None:
        """Append to a stream, and trim it to about `length_max` entries."""
        command = "XADD", stream, "MAXLEN", "~", length_max, "*", field, entry
        await self._run_command(stream, lambda _: command, FILL_SECONDS)

    async def set_default(self, key: str, proposed: bytes, seconds: int) -> bytes:
        """Store a value unless the key exists, and return the key's value."""
        command = "SET", key, proposed, "NX", "GET", "EX", seconds
        _, existing = await self._run_command(key, lambda _: command, FILL_SECONDS)
        return proposed if existing is None else bytes(existing)

    async def ping(self) -> None:
        """Check that a server responds."""
        await self._run_command("", lambda _: ("PING",), 2 * CALL_SECONDS)

    # -- routing -------------------------------------------------------------------------------------------

    async def masters(self, seconds: float = 2 * CALL_SECONDS) -> list[ServerConnection]:
        """List the masters, sorted by address. Raises like `get`."""
        return await self._servers.masters(seconds)

    async def master_of(self, key: str, seconds: float = 2 * CALL_SECONDS) -> ServerConnection:
        """Return a key's master according to the cached slot map. Raises like `get`."""
        return await self._servers.find(key, seconds)

    async def _eval(self, script: LuaScript, key: str, arguments: CommandBuilder, seconds: float) -> Any:
        """Run a script with EVALSHA. On NOSCRIPT, load the scripts and retry once with EVAL."""
        server, reply = await self._run_command(
            key, lambda server: ("EVALSHA", script.sha, 1, key, *arguments(server)), seconds, is_raw=True
        )
        if isinstance(reply, Exception) and str(reply).startswith("NOSCRIPT"):
            await server.call_many([("SCRIPT", "LOAD", lua.text) for lua in SCRIPTS], seconds)
            _, reply = await self._run_command(
                key, lambda server: ("EVAL", script.text, 1, key, *arguments(server)), seconds, is_raw=True
            )
        if isinstance(reply, Exception):
            raise server.unavailable(reply, "change")
        return reply

    async def _eval_many(self, script: LuaScript, requests: Sequence[tuple[str, CommandBuilder]]) -> list[Any]:
        """Run a script for many keys in one round trip per server. Keys that fail are retried individually."""
        seconds = 2 * CALL_SECONDS
        if len(requests) == 1:
            return [await self._eval(script, *requests[0], seconds)]
        groups: dict[ServerConnection, list[int]] = {}
        for index, (key, _) in enumerate(requests):
            groups.setdefault(await self._servers.find(key, seconds), []).append(index)
        replies: list[Any] = [None] * len(requests)

        async def send(server: ServerConnection, indexes: list[int]) -> None:
            if not server.is_open:
                try:
                    await server.ensure_connected(seconds)
                except errors.StoreUnavailable as exc:
                    if await self._servers.successor(requests[indexes[0]][0], server, seconds) is None:
                        raise
                    for index in indexes:
                        replies[index] = exc
                    return
            commands = [("EVALSHA", script.sha, 1, requests[p][0], *requests[p][1](server)) for p in indexes]
            for index, reply in zip(indexes, await server.call_many(commands, seconds), strict=True):
                replies[index] = reply

        if len(groups) == 1:
            await send(*next(iter(groups.items())))
        else:
            await asyncio.gather(*(send(*group) for group in groups.items()))
        for index, reply in enumerate(replies):
            if isinstance(reply, Exception):
                replies[index] = await self._eval(script, *requests[index], seconds)
        return replies

    async def _run_command(
        self, key: str, build_command: CommandBuilder, seconds: float, *, is_raw: bool = False
    ) -> tuple[ServerConnection, Any]:
        """Run a command on a key's server, following redirects. Raises StoreUnavailable at the deadline."""
        deadline = time.monotonic() + seconds
        server = await self._servers.find(key, seconds)
        is_asking = False
        redirects = 0
        cause = ""
        while redirects < REDIRECTS_MAX:
            seconds_left = deadline - time.monotonic()
            if seconds_left <= 0:
                if cause:
                    break
                seconds_left = RETRY_SECONDS  # this process was stalled; the server has not failed
            if not server.is_open:
                try:
                    await server.ensure_connected(seconds_left)
                except errors.StoreUnavailable:  # it may have been removed after its slots moved
                    successor = await self._servers.successor(key, server, deadline - time.monotonic())
                    if successor is None:
                        raise
                    redirects = redirects + 1
                    server = successor
                    continue
            if is_asking or (self._is_copied and server.has_replica):
                reply = await self._call_with_asking_and_wait(server, build_command(server), seconds_left, is_asking)
            else:
                reply = await server.call(*build_command(server), seconds=seconds_left)
            if not isinstance(reply, Exception):
                return server, reply
            text = str(reply)
            is_asking = text.startswith("ASK ")
            if is_asking or text.startswith("MOVED "):
                redirects = redirects + 1
                cause = "the key keeps moving between the nodes of the Redis cluster"
                server = self._servers.follow_redirect(server, text, is_asking)
            elif text.startswith(_RETRYABLE):
                cause = text
                is_old = time.monotonic() - server.opened_at > RECONNECT_SECONDS
                if is_old and server is self._servers.only and text.startswith(_IS_REPLICA):
                    server.disconnect(text)  # reconnect: without a slot map, only DNS leads to the new master
                self._servers.refresh_slot_map()
                await asyncio.sleep(min(RETRY_SECONDS, seconds_left))
                server = await self._servers.find(key, max(deadline - time.monotonic(), 0.001))
            elif is_raw:
                return server, reply
            else:
                raise server.unavailable(text)
        raise errors.StoreUnavailable(
            "query", str(server.address), cause, "Check that Redis is up, and repeat the call."
        )

    async def _call_with_asking_and_wait(
        self, server: ServerConnection, command: tuple[Any, ...], seconds: float, is_asking: bool
    ) -> Any:
        """Send a command, with ASKING before it and WAIT after it as needed."""
        before = [("ASKING",)] if is_asking else []
        after = [("WAIT", 1, WAIT_MS)] if self._is_copied and server.has_replica else []
        replies = await server.call_many([*before, command, *after], seconds)
        reply = replies[len(before)]
        if not after or isinstance(reply, Exception):
            return reply
        if replies[-1] == 0:
            self._servers.refresh_slot_map()  # its replica may be gone
        return replies[-1]

    async def close(self) -> None:
        """Close the connections."""
        self._servers.close()
