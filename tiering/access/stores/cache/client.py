"""Reach the cache: one Redis or a cluster of them, told apart by asking. Async, pipelined, each server with a breaker.

In a cluster a key goes to the master of its slot (servers.py); ASK is followed once.
Does not: know kinds of keys, datasets or a database; decide what to do when there is no cache.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable, Iterable, Sequence
from typing import Any

from pydantic import SecretStr

from tiering import errors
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
    Lease,
    Script,
    unpack,
)
from tiering.access.stores.cache.servers import Servers

FILL_SECONDS = 1.0
"""Longest time for a fill; whoever has the answer does not wait for it."""

COPY_MS = 100
RETRY_SECONDS = 0.005
REDIRECTS_MAX = 100
_PASSING = ("TRYAGAIN", "CLUSTERDOWN", "LOADING", "READONLY", "MASTERDOWN", "BUSY")
_IS_REPLICA = ("READONLY", "MASTERDOWN")
LEAVE_SECONDS = 1.0
"""How old a connection to a replica must be to be given up: its name may lead there for a while yet."""

Words = Callable[[ServerConnection], tuple[Any, ...]]
"""Makes a command for the connection that will carry it: a value is stamped with its server."""


class Cache:
    """The cache behind one URL. Opens no connection until asked; belongs to one event loop.

    Args:
        url: of a server, or of any node of a cluster; None: there is none, and everything raises StoreUnavailable.
        epoch: of the database that the cache stands before (access/stores/cache/trust.py).
        copied: every command waits until a replica has followed, where there is one, for COPY_MS at most, and is
            answered by how many have. For writes alone: whoever asks on the same connection waits too.
    """

    def __init__(self, url: SecretStr | None, epoch: int = 0, *, copied: bool = False) -> None:
        self._servers = Servers(url, epoch)
        self._is_copied = copied

    def __repr__(self) -> str:
        return f"Cache({self._servers})"

    def set_epoch(self, epoch: int) -> None:
        """Begin a new epoch: nothing that was stored before counts any more."""
        self._servers.set_epoch(epoch)

    def breakers(self, now: float) -> dict[str, BreakerState]:
        """How each server's breaker stands."""
        return {str(server.address): server.breaker.state(now) for server in self._servers}

    # -- what stands under keys ----------------------------------------------------------------------------

    async def get(self, key: str, seconds: float = CALL_SECONDS) -> CacheEntry:
        """Look a key up.

        Raises:
            StoreUnavailable: the cache does not answer in time.
        """
        server = self._servers.only
        if server is not None:  # one server, known: the path that counts
            raw = await server.call("GET", key, seconds=seconds)
            if raw is None or type(raw) is bytes:
                return unpack(raw, server.stamp)
        server, raw = await self._run(key, lambda _: ("GET", key), seconds)
        return unpack(raw, server.stamp)

    async def get_many(self, keys: Sequence[str], seconds: float = CALL_SECONDS) -> list[CacheEntry]:
        """Look keys up, in one round trip per server."""
        if not keys:
            return []
        servers = [await self._servers.find(key, seconds) for key in keys]
        groups: dict[ServerConnection, list[int]] = {}
        for place, server in enumerate(servers):
            groups.setdefault(server, []).append(place)
        entries: list[CacheEntry | None] = [None] * len(keys)

        async def ask(server: ServerConnection, places: list[int]) -> None:
            if self._servers.only is server:
                answers = await server.call("MGET", *(keys[place] for place in places), seconds=seconds)
            else:
                answers = await server.call_many([("GET", keys[place]) for place in places], seconds)
            if isinstance(answers, list):
                for place, raw in zip(places, answers, strict=True):
                    if raw is None or type(raw) is bytes:
                        entries[place] = unpack(raw, server.stamp)

        for outcome in await asyncio.gather(*(ask(*group) for group in groups.items()), return_exceptions=True):
            if isinstance(outcome, BaseException) and not isinstance(outcome, errors.TieringError):
                raise outcome
        missing = [place for place, entry in enumerate(entries) if entry is None]
        again = await asyncio.gather(*(self.get(keys[place], seconds) for place in missing))
        for place, entry in zip(missing, again, strict=True):
            entries[place] = entry
        return [entry for entry in entries if entry is not None]

    async def acquire(
        self, key: str, lease: Lease, milliseconds: int, seconds: float = CALL_SECONDS
    ) -> CacheEntry | None:
        """Take the lease of a key that does not exist; else return what stands there.

        A value of another stamp counts as nothing: the lease takes its place. A server that may have forgotten fences
        gives no lease, as if one stood there.
        """

        def words(server: ServerConnection) -> tuple[Any, ...]:
            lease.stamp = server.storing_stamp
            return ("SET", key, lease.content, "NX", "GET", "PX", milliseconds) if lease.stamp else ("GET", key)

        server, raw = await self._run(key, words, seconds)
        if not lease.stamp:
            entry = unpack(raw, server.stamp)
            return entry if entry.fresh_until else CacheEntry(FENCE)
        if raw is None:
            return None
        entry = unpack(raw, server.stamp)
        if entry.header and not entry.fresh_until:
            swapped = await self._eval(FILL_SCRIPT, key, lambda _: (entry.header, lease.content, milliseconds), seconds)
            return None if swapped else await self.get(key, seconds)
        return entry

    async def take_over(self, key: str, lease: Lease, milliseconds: int, left: int) -> bool:
        """Take another's lease that has no more than `left` milliseconds to live: its holder is held up, or dead."""

        def words(server: ServerConnection) -> tuple[Any, ...]:
            lease.stamp = server.storing_stamp
            return lease.content, milliseconds, left

        return bool(await self._eval(TAKE_SCRIPT, key, words, CALL_SECONDS))

    async def fill(self, key: str, expected: bytes, content: Callable[[bytes], bytes], milliseconds: int) -> bool:
        """Put a value in the place of a lease or of a stale value; False when something else stands there by now.

        Args:
            key: of the value.
            expected: the lease, or the header of the stale value.
            content: makes the value from the stamp, which is empty while the server gets no values; empty bytes take
                the lease back.
            milliseconds: to live.
        """
        return bool(
            await self._eval(
                FILL_SCRIPT, key, lambda server: (expected, content(server.storing_stamp), milliseconds), FILL_SECONDS
            )
        )

    async def claim(self, key: str, header: bytes, renewed: Callable[[bytes], bytes]) -> bytes | None:
        """Claim the renewal of a stale value: return its new header, None when somebody else was first."""
        made: list[bytes] = []

        def words(server: ServerConnection) -> tuple[Any, ...]:
            made.append(renewed(server.stamp))
            return header, made[-1]

        return made[-1] if await self._eval(CLAIM_SCRIPT, key, words, CALL_SECONDS) else None

    async def fence(self, keys: Iterable[str], token: bytes, milliseconds: int) -> None:
        """Put up a writer's fence before each key, whatever stands there.

        Raises:
            StoreUnavailable: not every fence is known to stand.
        """
        await self._eval_many(FENCE_SCRIPT, [(key, lambda _: (token, milliseconds)) for key in keys])

    async def unfence(
        self, token: bytes, contents: Sequence[tuple[str, Callable[[bytes], bytes] | None, int]]
    ) -> list[int]:
        """Take fences down and leave values, or nothing: 1 stored, 2 nothing stored, 0 the fence was gone.

        Args:
            token: of the fences.
            contents: for each key what makes its value from the stamp, as for `fill`, or None, and how many
                milliseconds it lives.
        """

        def words(make: Callable[[bytes], bytes] | None, milliseconds: int) -> Words:
            return lambda server: (token, make(server.storing_stamp) if make else b"", milliseconds)

        asked = [(key, words(make, milliseconds)) for key, make, milliseconds in contents]
        return [int(answer) for answer in await self._eval_many(UNFENCE_SCRIPT, asked)]

    async def ask(self, key: str, *words: Any, seconds: float) -> Any:
        """Run a command of the caller's own where a key is; raises as `get`."""
        return (await self._run(key, lambda _: words, seconds))[1]

    def unfence_soon(
        self, token: bytes, contents: Sequence[tuple[str, Callable[[bytes], bytes] | None, int]], since: float
    ) -> bool:
        """As `unfence`, on its way when this returns, before whatever is asked next; nobody waits for the answer.

        A fence that it does not reach expires by itself. Returns False, and sends nothing, where a connection was
        opened after `since`, by the monotonic clock: the fences may be gone.
        """
        groups: dict[ServerConnection, list[tuple[Any, ...]]] = {}
        for key, make, milliseconds in contents:
            server = self._servers.known(key)
            if server is None or not server.is_open or server.opened_at > since or server.breaker.is_tripped:
                return False
            value = make(server.storing_stamp) if make else b""
            groups.setdefault(server, []).append(("EVALSHA", UNFENCE_SCRIPT.sha, 1, key, token, value, milliseconds))
        for server, commands in groups.items():
            server.send(commands, 2 * CALL_SECONDS)
        return True

    async def takes_values(self, key: str, seconds: float) -> None:
        """Wait until the server of a key gets values: some seconds after it began. Raises as `get`."""
        await (await self._servers.find(key, seconds)).takes_values(seconds)

    async def put(self, key: str, content: Callable[[bytes], bytes], milliseconds: int) -> None:
        """Store a value whatever stands there: for keys that have no database behind them."""
        await self._run(key, lambda server: ("SET", key, content(server.stamp), "PX", milliseconds), 2 * CALL_SECONDS)

    async def forget(self, key: str) -> None:
        """Drop what stands under a key; a writer's fence stays."""
        await self._eval(FORGET_SCRIPT, key, lambda _: (), 2 * CALL_SECONDS)

    async def forget_many(self, keys: Sequence[str]) -> None:
        """As `forget`, in one round trip per server."""
        groups: dict[ServerConnection, list[str]] = {self._servers.only: list(keys)} if self._servers.only else {}
        for key in () if groups else keys:
            groups.setdefault(await self._servers.find(key, CALL_SECONDS), []).append(key)

        async def drop(server: ServerConnection, texts: list[str]) -> list[str]:
            parts = [texts] if self._servers.only is server else [[text] for text in texts]
            commands = [("EVALSHA", FORGET_SCRIPT.sha, len(part), *part) for part in parts]
            answers = await server.call_many(commands, 10 * CALL_SECONDS)
            return [
                t for part, answer in zip(parts, answers, strict=True) if isinstance(answer, Exception) for t in part
            ]

        for moved in await asyncio.gather(*(drop(*group) for group in groups.items())):
            await asyncio.gather(*(self.forget(text) for text in moved))

    async def publish(self, channel: str, text: bytes) -> None:
        """Publish a message on a channel."""
        await self._run(channel, lambda _: ("PUBLISH", channel, text), 2 * CALL_SECONDS)

    async def append(self, stream: str, field: str, entry: bytes, length_max: int) -> None:
        """Append to a stream, which forgets its oldest entries beyond a length."""
        words = "XADD", stream, "MAXLEN", "~", length_max, "*", field, entry
        await self._run(stream, lambda _: words, FILL_SECONDS)

    async def agree(self, key: str, proposed: bytes, seconds: int) -> bytes:
        """Store a value unless one stands there; return the one that stands."""
        words = "SET", key, proposed, "NX", "GET", "EX", seconds
        _, existing = await self._run(key, lambda _: words, FILL_SECONDS)
        return proposed if existing is None else bytes(existing)

    async def ping(self) -> None:
        """Check that a server answers."""
        await self._run("", lambda _: ("PING",), 2 * CALL_SECONDS)

    # -- which server --------------------------------------------------------------------------------------

    async def masters(self, seconds: float = 2 * CALL_SECONDS) -> list[ServerConnection]:
        """List the servers that hold keys, by their address; raises as `get`."""
        return await self._servers.masters(seconds)

    async def master_of(self, key: str, seconds: float = 2 * CALL_SECONDS) -> ServerConnection:
        """The server that holds a key, as far as is known; raises as `get`."""
        return await self._servers.find(key, seconds)

    async def _eval(self, script: Script, key: str, arguments: Words, seconds: float) -> Any:
        """Run a script by its name; a server that does not know it is given its text, once."""
        server, answer = await self._run(
            key, lambda server: ("EVALSHA", script.sha, 1, key, *arguments(server)), seconds, is_raw=True
        )
        if isinstance(answer, Exception) and str(answer).startswith("NOSCRIPT"):
            await server.call_many([("SCRIPT", "LOAD", each.text) for each in SCRIPTS], seconds)
            _, answer = await self._run(
                key, lambda server: ("EVAL", script.text, 1, key, *arguments(server)), seconds, is_raw=True
            )
        if isinstance(answer, Exception):
            raise errors.StoreUnavailable("change", key, str(answer), "See Redis's log.")
        return answer

    async def _eval_many(self, script: Script, asked: Sequence[tuple[str, Words]]) -> list[Any]:
        """Run a script for many keys in one round trip per server; what does not answer there is asked singly."""
        seconds = 2 * CALL_SECONDS
        if len(asked) == 1:
            return [await self._eval(script, *asked[0], seconds)]
        groups: dict[ServerConnection, list[int]] = {}
        for place, (key, _) in enumerate(asked):
            groups.setdefault(await self._servers.find(key, seconds), []).append(place)
        answers: list[Any] = [None] * len(asked)

        async def ask(server: ServerConnection, places: list[int]) -> None:
            if not server.is_open:
                try:
                    await server.ready(seconds)
                except errors.StoreUnavailable as exc:
                    if await self._servers.successor(asked[places[0]][0], server, seconds) is None:
                        raise
                    for place in places:
                        answers[place] = exc
                    return
            commands = [("EVALSHA", script.sha, 1, asked[p][0], *asked[p][1](server)) for p in places]
            for place, answer in zip(places, await server.call_many(commands, seconds), strict=True):
                answers[place] = answer

        if len(groups) == 1:
            await ask(*next(iter(groups.items())))
        else:
            await asyncio.gather(*(ask(*group) for group in groups.items()))
        for place, answer in enumerate(answers):
            if isinstance(answer, Exception):
                answers[place] = await self._eval(script, *asked[place], seconds)
        return answers

    async def _run(
        self, key: str, words: Words, seconds: float, *, is_raw: bool = False
    ) -> tuple[ServerConnection, Any]:
        """Run a command where its key is, and follow the key when it moves; StoreUnavailable when time is up."""
        deadline = time.monotonic() + seconds
        server, is_asking = await self._servers.find(key, seconds), False
        redirects, cause = 0, ""
        while redirects < REDIRECTS_MAX:
            left = deadline - time.monotonic()
            if left <= 0:
                if cause:
                    break
                left = RETRY_SECONDS  # it was we who were held up
            if not server.is_open:
                try:
                    await server.ready(left)
                except errors.StoreUnavailable:  # it may have given its keys to others, and be gone for good
                    successor = await self._servers.successor(key, server, deadline - time.monotonic())
                    if successor is None:
                        raise
                    redirects, server = redirects + 1, successor
                    continue
            if is_asking or (self._is_copied and server.has_replica):
                answer = await self._call_around(server, words(server), left, is_asking)
            else:
                answer = await server.call(*words(server), seconds=left)
            if not isinstance(answer, Exception):
                return server, answer
            text = str(answer)
            is_asking = text.startswith("ASK ")
            if is_asking or text.startswith("MOVED "):
                redirects, cause = redirects + 1, "the key keeps moving"
                server = self._servers.redirected(server, text, is_asking)
            elif text.startswith(_PASSING):
                cause = text
                is_old = time.monotonic() - server.opened_at > LEAVE_SECONDS
                if is_old and server is self._servers.only and text.startswith(_IS_REPLICA):
                    server.leave(text)  # its name leads to the new primary, and no map of slots would tell
                self._servers.learn_again()
                await asyncio.sleep(min(RETRY_SECONDS, left))
                server = await self._servers.find(key, max(deadline - time.monotonic(), 0.001))
            elif is_raw:
                return server, answer
            else:
                raise errors.StoreUnavailable("ask", str(server.address), text, "See Redis's log.")
        raise errors.StoreUnavailable("ask", str(server.address), cause, "Try again.")

    async def _call_around(
        self, server: ServerConnection, words: tuple[Any, ...], seconds: float, is_asking: bool
    ) -> Any:
        """Send a command with what must go before it or after it."""
        before = [("ASKING",)] if is_asking else []
        after = [("WAIT", 1, COPY_MS)] if self._is_copied and server.has_replica else []
        answers = await server.call_many([*before, words, *after], seconds)
        answer = answers[len(before)]
        if not after or isinstance(answer, Exception):
            return answer
        if answers[-1] == 0:
            self._servers.learn_again()  # its replica may be gone
        return answers[-1]

    async def close(self) -> None:
        """Close the connections."""
        self._servers.close()
