"""Measure the working set of a Redis Cluster, and store the scaler's history in it.

A cache that evicts is always full, so allocated memory does not show the need. The working set is estimated from the
idle times of sampled keys: a key that was idle for an hour does not count.
"""

from __future__ import annotations

from contextlib import closing, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from pydantic import SecretStr
from redis.exceptions import ResponseError

from tiering import errors
from tiering.stores.redis.errors import connect_node, connect_redis, map_redis_errors
from tiering.stores.redis.slots import connect_master, run_pipeline
from tiering.stores.redis.topology import ClusterTopology

KEYS_SAMPLED = 200
IDLE_SECONDS_MAX = 3600


@dataclass(frozen=True, slots=True)
class MemoryUse:
    """The memory of one master (`host:port`).

    Attributes:
        taken_bytes, bytes_max: Redis's `used_memory` and `maxmemory`.
        used_bytes: the estimated part of `taken_bytes` whose keys were read or written within the last hour.
        is_being_copied: a full sync to a replica or a backup is running.
    """

    master: str
    slots: int
    taken_bytes: int
    used_bytes: int
    bytes_max: int
    is_being_copied: bool


def measure_memory(url: SecretStr, topology: ClusterTopology) -> tuple[MemoryUse, ...]:
    """Measure every master.

    Raises:
        StoreUnavailable: a master does not respond.
        PermanentError: a master has no `maxmemory`.
    """
    usages = []
    for master in topology.masters:
        with connect_master(url, master) as node:
            info = node.info()
            limit = int(info["maxmemory"])
            allocated = int(info["used_memory"])
            if not limit:
                hint = "Set maxmemory: utilization is measured against it."
                raise errors.PermanentError("measure", f"Redis {master.address}", "it has no memory limit", hint)
            replicas = [value for key, value in info.items() if key.startswith("slave") and isinstance(value, dict)]
            is_syncing = any(replica.get("state") != "online" for replica in replicas)
            used = round(allocated * _used_fraction(node))
            usages.append(MemoryUse(master.address, master.slot_count, allocated, used, limit, is_syncing))
    return tuple(usages)


def _used_fraction(node: Any) -> float:
    """Estimate the fraction of the stored bytes that was used recently."""
    keys = [key for key in run_pipeline(node, [("RANDOMKEY",)] * KEYS_SAMPLED) if isinstance(key, str)]
    if not keys:
        return 0.0
    idle = run_pipeline(node, [("OBJECT IDLETIME", key) for key in keys])
    sizes = run_pipeline(node, [("MEMORY USAGE", key) for key in keys])
    samples = [(size, seconds) for size, seconds in zip(sizes, idle, strict=True) if isinstance(size, int)]
    # Under an LFU policy Redis has no idle times and returns an error. Every key then counts as used.
    used = sum(size for size, seconds in samples if not isinstance(seconds, int) or seconds <= IDLE_SECONDS_MAX)
    return used / max(1, sum(size for size, _ in samples))


def find_stack(url: SecretStr) -> Path:
    """Return the directory of the local embedded stack that runs a server, or raise Unsupported."""
    with (
        map_redis_errors("query", "Redis"),
        closing(connect_node(url)) as client,
        suppress(ResponseError),  # managed services disable CONFIG
    ):
        directory = Path(client.config_get("dir").get("dir") or "")
        if directory.name.startswith("redis-") and (directory.parent.parent / "stack.json").exists():
            return directory.parent.parent
    hint = "Set TIERING_REDIS_OPERATOR, or add nodes manually and run `tiering sessions rebalance`."
    raise errors.Unsupported("scale", "Redis", "it is not part of an embedded stack on this machine", hint)


def read_key(url: SecretStr, key: str) -> str:
    """Return a string value, or an empty string if the key is missing or was evicted."""
    with map_redis_errors("read", key), closing(connect_redis(url)) as client:
        return str(client.get(key) or "")


def write_key(url: SecretStr, key: str, text: str) -> None:
    """Set a string value."""
    with map_redis_errors("write", key), closing(connect_redis(url)) as client:
        client.set(key, text)
