"""Redis servers to back up, values of every type, and a catalogue."""

from __future__ import annotations

import random
import tempfile
from base64 import b64encode
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from pydantic import SecretStr
from redis import Redis, RedisCluster

from tests.support.directory_objects import DirectoryObjects
from tests.support.wait import wait_until
from tiering.backup.catalogue import Catalogue
from tiering.backup.vault.encrypted import Keyring, Vault
from tiering.embedded import Stack
from tiering.embedded.scratch.redis import scratch_redis

SEED = 20261123
KEYS = 1000
EMPTY = b"REDIS0009\xff" + bytes(8)  # a zero checksum disables the check


@pytest.fixture(scope="module")
def cluster() -> Iterator[Stack]:
    """A dedicated cluster, because these tests migrate its slots and request snapshots from its masters."""
    with (
        tempfile.TemporaryDirectory(prefix="tiering-redis-") as directory,
        Stack(Path(directory), services={"redis"}) as stack,
    ):
        fill(RedisCluster.from_url(stack.redis.url), KEYS)
        yield stack


@pytest.fixture
def catalogue(tmp_path: Path) -> Catalogue:
    key = SecretStr(b64encode(b"k" * 32).decode())
    return Catalogue(Vault(DirectoryObjects(tmp_path / "bucket"), Keyring(key)))


def fill(client: Any, count: int) -> None:
    """Write values of every type, some with a long TTL."""
    print(f"seed {SEED}")
    dice = random.Random(SEED)
    for number in range(count):
        key = f"price:{number}"
        kind = number % 5
        if kind == 0:
            client.set(key, dice.randbytes(dice.randrange(2000)), ex=dice.choice([None, 86_400]))
        elif kind == 1:
            client.rpush(key, *range(dice.randrange(1, 9)))
        elif kind == 2:
            client.hset(key, mapping={str(field): dice.random() for field in range(3)})
        elif kind == 3:
            client.zadd(key, {"a": dice.random(), "b": float("inf")})
        else:
            client.xadd(key, {"n": number})


def contents(client: Any) -> dict[bytes, tuple[object, bool]]:
    """Read every key's value, and whether it has a TTL."""
    readers = {
        b"string": client.get,
        b"list": lambda key: tuple(client.lrange(key, 0, -1)),
        b"hash": lambda key: tuple(sorted(client.hgetall(key).items())),
        b"zset": lambda key: tuple(client.zrange(key, 0, -1, withscores=True)),
        b"stream": lambda key: str(client.xrange(key)),
    }
    return {
        key: (readers[client.type(key)](key), client.ttl(key) > 0) for key in client.scan_iter("price:*", count=999)
    }


@pytest.fixture
def single(tmp_path: Path) -> Iterator[SecretStr]:
    """A standalone server with AOF enabled."""
    empty = tmp_path / "empty.rdb"
    empty.write_bytes(EMPTY)
    with scratch_redis([empty], []) as [url]:
        client = Redis.from_url(url.get_secret_value())
        client.config_set("appendonly", "yes")
        wait_until(lambda: quiet(client), "the first append-only file")
        yield url


def quiet(client: Redis) -> bool:
    told = client.info("persistence")
    return not told["aof_rewrite_in_progress"] and told["aof_last_bgrewrite_status"] == "ok"
