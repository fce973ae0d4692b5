"""How much memory the cache's servers have left, and how large its entries are: asked by warming before and after.

Does not: decide what may be loaded (access/plan/warming.py).
"""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

from tiering import errors
from tiering.access.stores.cache.client import Cache
from tiering.access.stores.cache.connection import ServerConnection
from tiering.access.stores.cache.entries import HEADER_BYTES, VALUE, CacheEntry, unpack

ASK_SECONDS = 2.0
SAMPLES = 128
"""Keys that are looked at to learn how much of a full server nobody reads."""

AT_ONCE = 2000
COLD_SECONDS = 3600
COLD_FREQUENCY = 5
"""Under LFU a new entry begins at 5: what is below goes before it."""


@dataclass(frozen=True, slots=True)
class ServerMemory:
    """One server's memory.

    Attributes:
        server: as `Entry.server` names it.
        limit_bytes: its `maxmemory`; 0: it has none.
        cold_share: of what it holds, that it would give up first and nobody read for an hour; 0 where its policy
            gives up other things first, or nothing.
        evicted_keys: given up since it started.
    """

    server: str
    used_bytes: int
    limit_bytes: int
    cold_share: float = 0.0
    evicted_keys: int = 0


@dataclass(frozen=True, slots=True)
class Entry:
    """What stands under a key.

    Attributes:
        size_bytes: with everything that the server adds; 0: there is nothing.
        fresh_until: of a value, in seconds since 1970; 0: there is none that counts.
    """

    server: str
    size_bytes: int = 0
    fresh_until: float = 0.0


async def read_memory(cache: Cache, *, how_cold: bool = True) -> list[ServerMemory]:
    """Ask every master for its memory. `how_cold`: look also how much of a full one nobody reads.

    Raises:
        StoreUnavailable: one does not answer.
    """
    return list(await asyncio.gather(*(_room(server, how_cold) for server in await cache.masters(ASK_SECONDS))))


async def _room(server: ServerConnection, how_cold: bool) -> ServerMemory:
    info = await server.call("INFO", "everything", seconds=ASK_SECONDS)
    if isinstance(info, Exception):
        raise errors.StoreUnavailable("ask", str(server.address), str(info), "Its user needs the right to INFO.")
    facts = dict(line.split(":", 1) for line in bytes(info).decode().splitlines() if ":" in line)
    used, limit = int(facts["used_memory"]), int(facts["maxmemory"])
    policy = facts.get("maxmemory_policy", "")
    is_full = how_cold and bool(limit) and used > limit // 2
    cold = await _cold_share(server, *policy.rpartition("-")[::2]) if is_full else 0.0
    return ServerMemory(str(server.address), used, limit, cold, int(facts.get("evicted_keys", 0)))


async def _cold_share(server: ServerConnection, which: str, policy: str) -> float:
    """Estimate from random keys which share of a server's memory is evicted before anything that is read now."""
    if policy not in ("lru", "lfu"):
        return 0.0
    samples = await server.call_many([("RANDOMKEY",)] * SAMPLES, ASK_SECONDS)
    keys = list({key for key in samples if type(key) is bytes})
    if not keys:
        return 0.0
    word = "IDLETIME" if policy == "lru" else "FREQ"
    asked = [command for key in keys for command in (("MEMORY", "USAGE", key), ("OBJECT", word, key), ("PTTL", key))]
    answers = await server.call_many(asked, ASK_SECONDS)
    total = cold = 0
    for size, heat, lives in zip(answers[::3], answers[1::3], answers[2::3], strict=True):
        if type(size) is int and type(heat) is int:
            is_cold = heat >= COLD_SECONDS if policy == "lru" else heat < COLD_FREQUENCY
            total += size
            cold += size if is_cold and (which == "allkeys" or lives >= 0) else 0
    return cold / total if total else 0.0


async def measure_entries(cache: Cache, keys: Sequence[str]) -> list[Entry]:
    """Read server, size and freshness of entries, without their values, in one round trip per server.

    A key that is just moving to another server counts as absent. Raises as `read_memory`.
    """
    groups: dict[ServerConnection, list[int]] = {}
    for place, key in enumerate(keys):
        groups.setdefault(await cache.master_of(key, ASK_SECONDS), []).append(place)
    entries = [Entry("")] * len(keys)

    async def ask(server: ServerConnection, places: list[int]) -> None:
        for begin in range(0, len(places), AT_ONCE):
            part = places[begin : begin + AT_ONCE]
            asked = [command for place in part for command in _entry_commands(keys[place])]
            answers = await server.call_many(asked, ASK_SECONDS)
            for place, header, size in zip(part, answers[::2], answers[1::2], strict=True):
                entries[place] = _entry(server, header, size)

    await asyncio.gather(*(ask(*group) for group in groups.items()))
    return entries


def _entry_commands(key: str) -> tuple[tuple[Any, ...], tuple[Any, ...]]:
    return ("GETRANGE", key, 0, HEADER_BYTES - 1), ("MEMORY", "USAGE", key)


def _entry(server: ServerConnection, header: Any, size: Any) -> Entry:
    held = unpack(header, server.stamp) if type(header) is bytes else CacheEntry(b"")
    if held.state != VALUE or not held.fresh_until or type(size) is not int:
        return Entry(str(server.address))
    return Entry(str(server.address), size, held.fresh_until)
