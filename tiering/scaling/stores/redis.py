"""Estimate how much of a Redis Cluster's memory is in active use, and store the autoscaler's history in Redis.

A cache that evicts keys is always full, so allocated memory does not show how much memory is needed. The estimate is
therefore based on the idle times of a sample of keys. A key that has been idle for an hour is not counted, unless Redis
is not allowed to evict that key.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import closing, contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from pydantic import SecretStr
from redis.exceptions import ResponseError

from tiering import errors
from tiering.model.batching import batched
from tiering.stores.activity import record_store_call
from tiering.stores.redis.errors import connect_node, connect_redis, map_redis_errors
from tiering.stores.redis.sessions import is_session_key
from tiering.stores.redis.slots import connect_master, run_pipeline
from tiering.stores.redis.topology import ClusterMaster, ClusterTopology, own_node

KEYS_SAMPLED = 200
KEYS_AT_ONCE = 1000
IDLE_SECONDS_MAX = 3600
_NO_TTL = -1
_SET_WHEN_FULL = "#!lua flags=allow-oom\nreturn redis.call('SET', KEYS[1], ARGV[1])"


@dataclass(frozen=True, slots=True)
class MemoryUse:
    """The memory use of one Redis master, which is identified as `host:port`.

    Attributes:
        taken_bytes, bytes_max: Redis's `used_memory` and `maxmemory`.
        used_bytes: The estimated part of `taken_bytes` whose keys were used within the last hour or must not be
            evicted.
        is_being_copied: Whether a full sync to a replica or a backup is running.
    """

    master: str
    slots: int
    taken_bytes: int
    used_bytes: int
    bytes_max: int
    is_being_copied: bool


def measure_memory(url: SecretStr, topology: ClusterTopology) -> tuple[MemoryUse, ...]:
    """Measure the memory use of every master in a Redis Cluster.

    Raises:
        StoreUnavailable: A master does not respond.
        PermanentError: A master has no `maxmemory` limit.
    """
    usages = []
    for master in topology.masters:
        with connect_master(url, master) as node:
            info = node.info()
            limit = int(info["maxmemory"])
            allocated = int(info["used_memory"])
            if not limit:
                hint = "Set maxmemory on the node, because Tiering measures memory use as a share of that limit."
                raise errors.PermanentError("measure", f"Redis {master.address}", "the node has no memory limit", hint)
            replicas = [value for key, value in info.items() if key.startswith("slave") and isinstance(value, dict)]
            is_syncing = any(replica.get("state") != "online" for replica in replicas)
            used = round(allocated * _used_fraction(node, str(info.get("maxmemory_policy", ""))))
            usages.append(MemoryUse(master.address, master.slot_count, allocated, used, limit, is_syncing))
    return tuple(usages)


def _used_fraction(node: Any, policy: str) -> float:
    """Estimate the fraction of the stored bytes that was used recently or must be kept."""
    keys = [key for key in run_pipeline(node, [("RANDOMKEY",)] * KEYS_SAMPLED) if isinstance(key, str)]
    idle = run_pipeline(node, [("OBJECT IDLETIME", key) for key in keys])
    used = 0
    total = 0
    for (size, is_kept), seconds in zip(_weigh_keys(node, keys, policy), idle, strict=True):
        total += size
        # Under an LFU policy Redis has no idle times and returns an error. Every key then counts as used.
        if is_kept or not isinstance(seconds, int) or seconds <= IDLE_SECONDS_MAX:
            used += size
    return used / max(1, total)


def measure_kept_fraction(url: SecretStr, topology: ClusterTopology) -> float:
    """Return the fraction of the cluster's total `maxmemory` that sessions and unevictable keys take up.

    This reads the size of every key, because a sample misses a few large ones.
    """
    kept_bytes = 0.0
    limit = 0
    for master in topology.masters:
        with connect_master(url, master) as node:
            info = node.info("memory")
            kept = 0
            total = 0
            for batch in batched(node.scan_iter(count=KEYS_AT_ONCE), KEYS_AT_ONCE):
                weights = list(_weigh_keys(node, batch, str(info.get("maxmemory_policy", ""))))
                total += sum(size for size, _ in weights)
                kept += sum(size for size, is_kept in weights if is_kept)
                record_store_call()
        kept_bytes += int(info["used_memory"]) * kept / max(1, total)
        limit += int(info["maxmemory"])
    return kept_bytes / limit if limit else 0.0


def _weigh_keys(node: Any, keys: Sequence[str], policy: str) -> Iterator[tuple[int, bool]]:
    """Yield each key's size, and whether it must be kept: the policy cannot evict it, or it is a session."""
    sizes = run_pipeline(node, [("MEMORY USAGE", key) for key in keys])
    ttls = run_pipeline(node, [("PTTL", key) for key in keys])
    for key, size, ttl_ms in zip(keys, sizes, ttls, strict=True):
        is_evictable = policy.startswith("allkeys") or (policy.startswith("volatile") and ttl_ms != _NO_TTL)
        is_kept = not is_evictable or is_session_key(key.encode(errors="surrogateescape"))
        # If MEMORY is refused, all keys weigh the same.
        yield (size if isinstance(size, int) else 1), is_kept


@contextmanager
def doubled_memory(url: SecretStr, master: ClusterMaster) -> Iterator[None]:
    """Double a master's `maxmemory` for the block, so that it can temporarily hold another master's keys.

    If this process crashes, the higher limit remains until the master restarts.
    """
    with connect_master(url, master) as node:
        limit = int(node.info("memory")["maxmemory"])
        node.config_set("maxmemory", 2 * limit)
        try:
            yield
        finally:
            node.config_set("maxmemory", limit)


def read_own_slots(url: SecretStr, master: ClusterMaster) -> list[int]:
    """List a master's slots as it knows them. Other nodes learn of a migration a moment later."""
    with connect_master(url, master) as node:
        return [slot for begin, end in own_node(node).slots for slot in range(begin, end + 1)]


def find_stack(url: SecretStr) -> Path:
    """Return the data directory of the embedded servers that this Redis is one of, or raise Unsupported."""
    with (
        map_redis_errors("query", "Redis"),
        closing(connect_node(url)) as client,
        suppress(ResponseError),  # managed services disable CONFIG
    ):
        directory = Path(client.config_get("dir").get("dir") or "")
        if directory.name.startswith("redis-") and (directory.parent.parent / "stack.json").exists():
            return directory.parent.parent
    hint = "Set TIERING_REDIS_OPERATOR, or add nodes manually and run `tiering sessions rebalance`."
    raise errors.Unsupported(
        "scale",
        "Redis",
        "no operator is configured, and the server is not part of an embedded stack on this machine",
        hint,
    )


def read_key(url: SecretStr, key: str) -> str:
    """Return a string value, or an empty string if the key is missing or was evicted."""
    with map_redis_errors("read", key), closing(connect_redis(url)) as client:
        return str(client.get(key) or "")


def write_key(url: SecretStr, key: str, text: str) -> None:
    """Set a string value even if the server is out of memory.

    A full server would never be scaled out if its load samples could not be saved.
    """
    with map_redis_errors("write", key), closing(connect_redis(url)) as client:
        client.eval(_SET_WHEN_FULL, 1, key, text)
