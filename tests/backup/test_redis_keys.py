"""Copying keys between Redis servers, including to a version that rejects the source's dump format."""

from __future__ import annotations

import contextlib
import random
import shutil
import subprocess
from collections.abc import Callable, Iterable, Iterator
from pathlib import Path
from typing import Any

import pytest
from pydantic import SecretStr
from redis import Redis, RedisCluster
from redis.exceptions import ConnectionError as NotUp

from tests.support.wait import wait_until
from tiering import errors
from tiering.backup.stores.redis import keys
from tiering.backup.stores.redis.by_type import BATCH_SIZE
from tiering.embedded.binaries import find_redis_server
from tiering.embedded.ports import choose_port

SEED = 20261221
LATER = 4_000_000_000_000
Start = Callable[[Path], Redis]


@pytest.fixture
def start(tmp_path: Path) -> Iterator[Start]:
    with contextlib.ExitStack() as closing:

        def start(program: Path) -> Redis:
            port = choose_port(set())
            words = [program, "--port", str(port), "--bind", "127.0.0.1", "--save", "", "--dir", tmp_path]
            server = subprocess.Popen(words, stdout=subprocess.DEVNULL)
            closing.callback(server.wait)
            closing.callback(server.terminate)
            client = closing.enter_context(Redis(port=port))

            def is_up() -> bool:
                with contextlib.suppress(NotUp):
                    return bool(client.ping())
                return False

            wait_until(is_up, f"{program} answers")
            return client

        yield start


def fill(client: Redis) -> None:
    """Write values of every type, smaller and larger than one batch, with and without a TTL."""
    choice = random.Random(SEED)
    print(f"seed {SEED}")
    for size in (1, 3, 2 * BATCH_SIZE + 5):
        words = [choice.randbytes(choice.randrange(40)) + b"%d" % number for number in range(size)]
        client.set(f"string{size}", b"".join(words))
        client.rpush(f"list{size}", *words, words[0])
        client.sadd(f"set{size}", *words)
        client.sadd(f"numbers{size}", *range(size))
        client.hset(f"hash{size}", mapping=dict.fromkeys(words, b"\x00\xff"))
        client.zadd(f"zset{size}", {word: choice.uniform(-1e300, 1e-300) for word in words} | {"inf": float("inf")})
        for number, word in enumerate(words):
            client.xadd(f"stream{size}", {b"\x00": word, b"f": b""}, id=f"{number + 1}-{number % 3}")
        client.xdel(f"stream{size}", "1-0")
        client.xgroup_create(f"stream{size}", "readers", id="0")
        client.xgroup_createconsumer(f"stream{size}", "readers", "idle")
        client.xreadgroup("readers", "busy", {f"stream{size}": ">"}, count=BATCH_SIZE + 1)
    client.xgroup_create("empty stream", "readers", mkstream=True)
    client.set("", "the empty key", pxat=LATER)
    client.pexpireat("zset3", LATER)


def contents(client: Any, names: Iterable[bytes] = ()) -> dict[bytes, Any]:
    """Read values as a client sees them; by default those of all keys."""

    def value(key: bytes) -> Any:
        kind = client.type(key)
        if kind == b"stream":
            told = client.xinfo_stream(key, full=True)
            waiting = [
                (one["message_id"], one["consumer"], one["times_delivered"])
                for one in client.xpending_range(key, "readers", "-", "+", 10 * BATCH_SIZE)
            ]
            consumers = sorted(one["name"] for one in client.xinfo_consumers(key, "readers"))
            counters = [told[name] for name in ("length", "last-generated-id", "entries-added", "max-deleted-entry-id")]
            return client.xrange(key), counters, client.xinfo_groups(key), waiting, consumers
        read = {
            b"string": lambda: client.get(key), b"list": lambda: client.lrange(key, 0, -1),
            b"set": lambda: client.smembers(key), b"hash": lambda: client.hgetall(key),
            b"zset": lambda: client.zrange(key, 0, -1, withscores=True),
        }  # fmt: skip
        return read[kind]()

    return {key: (value(key), client.pexpiretime(key)) for key in names or client.scan_iter(count=1000)}


def url(client: Redis) -> SecretStr:
    return SecretStr(f"redis://127.0.0.1:{client.get_connection_kwargs()['port']}/0")


@pytest.mark.slow
@pytest.mark.parametrize("takes_dumps", [True, False])
def test_every_value_arrives(start: Start, takes_dumps: bool) -> None:
    source = start(find_redis_server())
    target = start(find_redis_server())
    fill(source)
    source.hset("ends", mapping={"a": 1, "b": 2})
    source.execute_command("HPEXPIREAT", "ends", LATER, "FIELDS", 1, "a")
    target.set("list1", "what was here before")
    assert keys.copy_keys(url(source), url(target), takes_dumps) == source.dbsize()
    assert contents(target) == contents(source)
    assert target.execute_command("HPEXPIRETIME", "ends", "FIELDS", 2, "a", "b") == [LATER, -1]


def test_every_value_arrives_in_a_cluster(start: Start, redis_url: SecretStr) -> None:
    source = start(find_redis_server())
    fill(source)
    expected = contents(source)
    keys.copy_keys(url(source), redis_url, False)
    with contextlib.closing(RedisCluster.from_url(redis_url.get_secret_value())) as cluster:
        found = contents(cluster, expected)
        cluster.delete(*expected)
    assert found == expected


@pytest.mark.slow
def test_a_server_of_another_version(start: Start) -> None:
    program = shutil.which("redis-server")
    if program is None:
        pytest.skip("there is no redis-server on PATH, and the embedded one accepts its own dumps")
    source = start(find_redis_server())
    target = start(Path(program))
    fill(source)
    keys.copy_keys(url(source), url(target))
    assert contents(target) == contents(source)
    source.hset("ends", mapping={"a": 1})
    source.execute_command("HPEXPIREAT", "ends", LATER, "FIELDS", 1, "a")
    if int(target.info("server")["redis_version"].split(".")[0]) < 8:
        with pytest.raises(errors.PermanentError, match="ends: .* per-field expiry in hashes"):
            keys.copy_keys(url(source), url(target))
