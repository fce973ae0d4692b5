"""How much of a Redis Cluster is in use, and what was noted about it.

A cache that gives up old keys for new ones is always full. So a sample of its keys is asked when each was used last:
what nobody wanted for an hour could go.
Does not: decide (scaling/plan/decide.py).
"""

from __future__ import annotations

from contextlib import closing
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from pydantic import SecretStr
from redis import Redis
from redis.exceptions import ResponseError

from tiering import errors
from tiering.stores.redis.errors import connect_redis, redis_mapped
from tiering.stores.redis.slots import connected_to
from tiering.stores.redis.topology import Topology

KEYS_SAMPLED = 200
IDLE_SECONDS_MAX = 3600


@dataclass(frozen=True, slots=True)
class MemoryUse:
    """What one master has in memory.

    Attributes:
        master: host:port.
        slots: that it serves.
        taken_bytes: memory in use, whether anybody wants what is there or not.
        used_bytes: the part of it whose keys were read or written within the last hour, by a sample.
        bytes_max: that it may take.
        is_being_copied: a replica or a backup is getting all that it has.
    """

    master: str
    slots: int
    taken_bytes: int
    used_bytes: int
    bytes_max: int
    is_being_copied: bool


def measure_use(url: SecretStr, topology: Topology) -> list[MemoryUse]:
    """Measure every master.

    Raises:
        StoreUnavailable: one does not answer.
        PermanentError: one has no limit, so that there is no share of it.
    """
    found = []
    for master in topology.masters:
        name = f"{master.host}:{master.port}"
        with connected_to(url, master) as node:
            told = node.info()
            limit, taken = int(told["maxmemory"]), int(told["used_memory"])
            if not limit:
                hint = "Set its maxmemory; a share of no limit says nothing."
                raise errors.PermanentError("measure", f"Redis {name}", "it has no limit of memory", hint)
            slots = sum(end - begin + 1 for begin, end in master.slots)
            copies = [one for key, one in told.items() if key.startswith("slave") and isinstance(one, dict)]
            is_being_copied = any(copy.get("state") != "online" for copy in copies)
            found.append(MemoryUse(name, slots, taken, round(taken * _used_share(node)), limit, is_being_copied))
    return found


def _used_share(node: Any) -> float:
    """Estimate how much of what is there was used lately; all of it where the server does not keep when."""
    keys = [key for key in _each(node, [("RANDOMKEY",)] * KEYS_SAMPLED) if isinstance(key, str)]
    if not keys:
        return 0.0
    idle = _each(node, [("OBJECT IDLETIME", key) for key in keys])
    sizes = _each(node, [("MEMORY USAGE", key) for key in keys])
    known = [(int(size), is_idle) for size, is_idle in zip(sizes, idle, strict=True) if isinstance(size, int)]
    # An error instead of a time: under an LFU policy Redis counts accesses, and does not know when they were.
    used = sum(size for size, seconds in known if not isinstance(seconds, int) or seconds <= IDLE_SECONDS_MAX)
    return used / max(1, sum(size for size, _ in known))


def _each(node: Any, commands: list[tuple[Any, ...]]) -> list[Any]:
    with node.pipeline(transaction=False) as pipeline:
        for words in commands:
            pipeline.execute_command(*words)
        return list(pipeline.execute(raise_on_error=False))


def directory_of(url: SecretStr) -> Path | None:
    """Ask a server where it keeps its files; None: it does not tell."""
    with redis_mapped("ask", "Redis"), closing(Redis.from_url(url.get_secret_value(), decode_responses=True)) as client:
        try:
            told = client.config_get("dir")
        except ResponseError:  # a service that is somebody else's to configure
            return None
    return Path(place) if (place := told.get("dir")) else None


def find_stack(url: SecretStr) -> Path | None:
    """Find the embedded stack that a server belongs to, where that is on this machine."""
    directory = directory_of(url)
    stack = directory.parent.parent if directory and directory.name.startswith("redis-") else None
    return stack if stack and (stack / "stack.json").exists() else None


def read_note(url: SecretStr, key: str) -> str:
    """Read a text that was noted; empty: none is there. It is a cache: whatever is there may be forgotten."""
    with redis_mapped("read", key), closing(connect_redis(url)) as client:
        return str(client.get(key) or "")


def write_note(url: SecretStr, key: str, text: str) -> None:
    """Note a text."""
    with redis_mapped("write", key), closing(connect_redis(url)) as client:
        client.set(key, text)
