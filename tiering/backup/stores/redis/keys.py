"""Count the keys and slots of a Redis server, and copy keys between servers."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from contextlib import closing
from dataclasses import dataclass
from typing import Any
from urllib.parse import urlsplit

from pydantic import SecretStr
from redis import RedisCluster
from redis.exceptions import ResponseError

from tiering.backup.stores.redis.by_type import write_by_type
from tiering.stores.redis.errors import connect_node, connect_redis, map_redis_errors
from tiering.stores.redis.sessions import is_session_key
from tiering.stores.redis.topology import own_node
from tiering.stores.redis.urls import parse_redis_url

BATCH = 512
TIMEOUT_SECONDS = 30.0
_ERASURE_MARKER = "tiering:erasures"


@dataclass(frozen=True, slots=True)
class LoadedKeys:
    """The key counts that a Redis server reports after loading a snapshot at startup.

    Attributes:
        loaded: the number of keys loaded.
        expired: the number of keys skipped because they had expired.
        slots: the cluster slots that the server claims.
        keys: the server's current number of keys.
    """

    loaded: int
    expired: int
    slots: frozenset[int]
    keys: int


def read_loaded_keys(url: SecretStr) -> LoadedKeys:
    """Query what a server loaded from its snapshot."""
    with map_redis_errors("inspect", "restored Redis"), closing(connect_node(url, TIMEOUT_SECONDS)) as node:
        info = node.info("persistence")
        ranges = own_node(node).slots if int(node.info("cluster").get("cluster_enabled", 0)) else ()
        return LoadedKeys(
            int(info["rdb_last_load_keys_loaded"]),
            int(info["rdb_last_load_keys_expired"]),
            frozenset(slot for begin, end in ranges for slot in range(begin, end + 1)),
            sum(int(space["keys"]) for space in node.info("keyspace").values()),
        )


def database_number(url: SecretStr) -> int:
    """Return the logical database that a URL selects."""
    return parse_redis_url(url).database


def with_database(url: SecretStr, number: int) -> SecretStr:
    """Return the URL of another logical database of a scratch server."""
    return SecretStr(urlsplit(url.get_secret_value())._replace(path=f"/{number}").geturl())


def list_used_databases(url: SecretStr) -> list[int]:
    """List the logical databases of a server that have keys."""
    with map_redis_errors("inspect", "restored Redis"), closing(connect_node(url, TIMEOUT_SECONDS)) as node:
        return sorted(int(name.removeprefix("db")) for name in node.info("keyspace"))


def count_keys(url: SecretStr) -> int:
    """Count the keys of a server, or of all masters of its cluster."""
    with map_redis_errors("count keys of", "Redis"), closing(connect_redis(url, TIMEOUT_SECONDS, retry=None)) as client:
        return int(
            client.dbsize(target_nodes=client.PRIMARIES) if isinstance(client, RedisCluster) else client.dbsize()
        )


def forget_erasures(url: SecretStr) -> None:
    """Delete the key that records which erasures were applied to this Redis, so that they are applied again.

    See `erasure/stores/redis.py`.
    """
    with map_redis_errors("write to", "Redis"), closing(connect_redis(url, TIMEOUT_SECONDS, retry=None)) as client:
        client.unlink(_ERASURE_MARKER)


def copy_keys(
    source: SecretStr,
    target: SecretStr,
    takes_dumps: bool = True,
    before_write: Callable[[Sequence[bytes]], None] = lambda _: None,
    before_add: Callable[[Mapping[bytes, bytes]], None] = lambda _: None,
) -> int:
    """Copy every key of one Redis server, with its TTL, to another server or cluster. Return the number copied.

    Existing keys with the same names are replaced, except for login sessions, because their user may have just logged
    in again. Values are copied with DUMP and RESTORE, which verifies a checksum. If the target rejects the dump format,
    or if `takes_dumps` is false, values are written with type-specific commands.

    `before_write` is called with each batch of keys before the batch is written. `before_add` is called likewise with
    the sessions and their values.
    """
    count = 0
    cursor = 0
    with (
        map_redis_errors("copy keys to", "Redis"),
        closing(connect_node(source, TIMEOUT_SECONDS, decode_responses=False)) as node,
        closing(connect_redis(target, TIMEOUT_SECONDS, decode_responses=False, retry=None)) as client,
    ):
        _copy_functions(node, client)
        version = _server_version(client)
        while True:
            cursor, keys = node.scan(cursor, count=BATCH)
            sessions = _add_sessions(node, client, list(filter(is_session_key, keys)), before_add)
            keys = [key for key in keys if key not in sessions]
            pipeline = node.pipeline(transaction=False)
            for key in keys:
                pipeline.dump(key)
                pipeline.pexpiretime(key)
            replies = pipeline.execute()
            values = []
            for key, value, expiry in zip(keys, replies[::2], replies[1::2], strict=True):
                # A key without a value has expired since it was listed.
                if value:
                    values.append((key, value, expiry))
            before_write([key for key, _, _ in values])
            if takes_dumps:
                takes_dumps = _restore_dumps(client, values)
            if not takes_dumps:
                for key, _, expiry in values:
                    write_by_type(node, client, key, expiry, version)
            count += len(values) + len(sessions)
            if cursor == 0:
                return count


def _add_sessions(
    node: Any, client: Any, keys: Sequence[bytes], before_add: Callable[[Mapping[bytes, bytes]], None]
) -> dict[bytes, bytes]:
    """Copy the string-valued session keys to the target without overwriting, and return the values read."""
    reads = node.pipeline(transaction=False)
    for key in keys:
        reads.pexpiretime(key)  # first, so that a key that expires in between is not written without a TTL
        reads.get(key)
    replies = reads.execute(raise_on_error=False)
    sessions = {}
    writes = client.pipeline(transaction=False)
    for key, expiry, value in zip(keys, replies[::2], replies[1::2], strict=True):
        if isinstance(value, bytes):
            sessions[key] = value
            writes.set(key, value, nx=True, pxat=expiry if expiry > 0 else None)
    before_add(sessions)
    writes.execute()
    return sessions


def _restore_dumps(client: Any, values: Sequence[tuple[bytes, bytes, int]]) -> bool:
    """Write values with RESTORE; return False if the server rejects their format version."""
    pipeline = client.pipeline(transaction=False)
    for key, value, expiry in values:
        pipeline.restore(key, max(expiry, 0), value, replace=True, absttl=expiry > 0)
    try:
        pipeline.execute()
    except ResponseError as exc:
        if "payload version" not in str(exc):
            raise
        return False
    return True


def _server_version(client: Any) -> str:
    """Return the Redis version that a server is compatible with, which Valkey also reports."""
    routing = {"target_nodes": RedisCluster.RANDOM} if isinstance(client, RedisCluster) else {}
    return str(client.info("server", **routing)["redis_version"])


def _copy_functions(node: Any, client: Any) -> None:
    library = node.execute_command("FUNCTION DUMP")
    if node.execute_command("FUNCTION LIST"):
        routing = {"target_nodes": client.PRIMARIES} if isinstance(client, RedisCluster) else {}
        client.execute_command("FUNCTION RESTORE", library, "REPLACE", **routing)
