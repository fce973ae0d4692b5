"""Measure the cache servers' memory and the sizes of entries, for warming."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

from tiering import errors
from tiering.access.stores.cache.client import CacheClient
from tiering.access.stores.cache.connection import ServerConnection
from tiering.access.stores.cache.entries import HEADER_BYTES, VALUE, CacheEntry, unpack_entry

TIMEOUT_SECONDS = 2.0
SAMPLES = 128
"""How many keys are sampled to estimate a full server's idle memory."""

KEYS_PER_BATCH = 2000
COLD_SECONDS = 3600
COLD_FREQUENCY = 5
"""Under LFU a new entry's counter starts at 5, so entries below that are evicted before it."""


@dataclass(frozen=True, slots=True)
class ServerMemory:
    """The memory use of one Redis server.

    Attributes:
        limit_bytes: The server's `maxmemory`, or 0 if it has no limit.
        cold_share: The fraction of memory that is rarely read and would be evicted first. It is 0 unless the eviction
            policy is LRU or LFU.
        evicted_keys: The number of keys evicted since the server started.
    """

    server: str
    used_bytes: int
    limit_bytes: int
    cold_share: float = 0.0
    evicted_keys: int = 0


@dataclass(frozen=True, slots=True)
class CacheEntryInfo:
    """The server, size and freshness of one key's cache entry.

    Attributes:
        size_bytes: The entry's size, including Redis overhead, or 0 if there is no valid value.
        fresh_until: The Unix time until which the value is fresh, or 0 if there is no valid value.
    """

    server: str
    size_bytes: int = 0
    fresh_until: float = 0.0


async def read_memory(cache: CacheClient, *, with_idle: bool = True) -> list[ServerMemory]:
    """Read every master's memory use. `with_idle` also samples the idle fraction of masters that are over half full.

    Raises:
        StoreUnavailable: a master does not respond.
    """
    return list(
        await asyncio.gather(*(_server_memory(server, with_idle) for server in await cache.masters(TIMEOUT_SECONDS)))
    )


async def _server_memory(server: ServerConnection, with_idle: bool) -> ServerMemory:
    info = await server.call("INFO", "everything", seconds=TIMEOUT_SECONDS)
    if isinstance(info, Exception):
        raise errors.StoreUnavailable("query", str(server.address), str(info), "Grant the user the ACL rule +info.")
    fields = dict(line.split(":", 1) for line in bytes(info).decode().splitlines() if ":" in line)
    used = int(fields["used_memory"])
    limit = int(fields["maxmemory"])
    policy = fields.get("maxmemory_policy", "")
    is_full = with_idle and bool(limit) and used > limit // 2
    cold = await _cold_share(server, *policy.rpartition("-")[::2]) if is_full else 0.0
    return ServerMemory(str(server.address), used, limit, cold, int(fields.get("evicted_keys", 0)))


async def _cold_share(server: ServerConnection, scope: str, policy: str) -> float:
    """Estimate, from random keys, the fraction of memory that would be evicted before any recently read entry."""
    if policy not in ("lru", "lfu"):
        return 0.0
    samples = await server.call_many([("RANDOMKEY",)] * SAMPLES, TIMEOUT_SECONDS)
    keys = list({key for key in samples if type(key) is bytes})
    if not keys:
        return 0.0
    subcommand = "IDLETIME" if policy == "lru" else "FREQ"
    commands = [
        command for key in keys for command in (("MEMORY", "USAGE", key), ("OBJECT", subcommand, key), ("PTTL", key))
    ]
    replies = await server.call_many(commands, TIMEOUT_SECONDS)
    total = cold = 0
    for size, heat, ttl in zip(replies[::3], replies[1::3], replies[2::3], strict=True):
        if type(size) is int and type(heat) is int:
            is_cold = heat >= COLD_SECONDS if policy == "lru" else heat < COLD_FREQUENCY
            total += size
            cold += size if is_cold and (scope == "allkeys" or ttl >= 0) else 0
    return cold / total if total else 0.0


async def measure_entries(cache: CacheClient, keys: Sequence[str]) -> list[CacheEntryInfo]:
    """Read the server, size and freshness of entries without their values, in one round trip per server.

    A key that is being migrated counts as absent. Raises like `read_memory`.
    """
    groups: dict[ServerConnection, list[int]] = {}
    for index, key in enumerate(keys):
        groups.setdefault(await cache.master_of(key, TIMEOUT_SECONDS), []).append(index)
    entries = [CacheEntryInfo("")] * len(keys)

    async def measure(server: ServerConnection, indexes: list[int]) -> None:
        for begin in range(0, len(indexes), KEYS_PER_BATCH):
            part = indexes[begin : begin + KEYS_PER_BATCH]
            commands = [command for index in part for command in _entry_commands(keys[index])]
            replies = await server.call_many(commands, TIMEOUT_SECONDS)
            for index, header, size in zip(part, replies[::2], replies[1::2], strict=True):
                entries[index] = _parse_entry_info(server, header, size)

    await asyncio.gather(*(measure(*group) for group in groups.items()))
    return entries


def _entry_commands(key: str) -> tuple[tuple[Any, ...], tuple[Any, ...]]:
    return ("GETRANGE", key, 0, HEADER_BYTES - 1), ("MEMORY", "USAGE", key)


def _parse_entry_info(server: ServerConnection, header: Any, size: Any) -> CacheEntryInfo:
    entry = unpack_entry(header, server.stamp) if type(header) is bytes else CacheEntry(b"")
    if entry.state != VALUE or not entry.fresh_until or type(size) is not int:
        return CacheEntryInfo(str(server.address))
    return CacheEntryInfo(str(server.address), size, entry.fresh_until)
