"""The read log: which reads are counted, and that readers are unaffected if it cannot be sent."""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.support.setups.access_client import OneRedis, client, installed, one_redis, run
from tiering.access import INFERENCE, NEWS, SESSION, TECH, Access, reading_as
from tiering.access.plan.keys import READER
from tiering.access.plan.sessions import all_user_keys
from tiering.access.read.read_log import PAIRS_MAX
from tiering.settings import Settings
from tiering.stores.redis import reads
from tiering.stores.redis.heat import HeatCounters


@pytest.fixture(scope="module")
def redis() -> Iterator[OneRedis]:
    with one_redis() as server:
        yield server


@pytest.fixture
def ours(settings: Settings, redis: OneRedis, tmp_path: Path) -> Iterator[Settings]:
    with installed(settings, tmp_path / "journal", redis.url) as (_, found):
        yield found


async def one() -> int:
    return 1


async def none() -> None:
    return None


def shipped(redis: OneRedis) -> list[reads.MinuteOfReads]:
    """Return the entries of the stream."""
    counters = HeatCounters(redis.url, timeout_seconds=10)
    found = [reads.decode_entry(entry, packed) for entry, packed in reads.pending_entries(counters)]
    if found:
        reads.trim_stream(counters, found[-1].entry)
    counters.close()
    return found


def test_reads_are_counted_by_key_and_reader_without_user_ids(ours: Settings, redis: OneRedis) -> None:
    async def read() -> None:
        async with client(ours) as access:
            for user in ("alice-liddell", "alice-liddell", "bob-martin"):
                with reading_as(user):
                    await access.get(TECH.key("600519", "rsi"), one)
            await access.get(NEWS.key("600519", "2026-11-23"), one)
            with reading_as(None):
                await access.get(TECH.key("600519", "macd"), one)  # warming is not logged
            with reading_as("alice-liddell"):
                await access.put(SESSION.key("alice-liddell"), {"page": 1})
                assert await access.get(SESSION.key("alice-liddell")) == {"page": 1}
                await access.get(INFERENCE.key("model", "alice-liddell"), one)
                await access.get(TECH.key("alice-liddell", "rsi"), none)  # a mistyped symbol has no value
            assert await access._reading.log.send_counts()

    run(read())
    (minute,) = shipped(redis)
    counts = Counter(dict(zip(zip(minute.keys, minute.readers, strict=True), minute.counts, strict=True)))
    assert sorted(counts.values()) == [1, 1, 2]
    assert {key for key, _ in counts} == {"tech:600519:rsi", "news:600519:2026-11-23"}
    assert counts["news:600519:2026-11-23", 0] == 1
    assert len(set(minute.readers)) == 3


def test_user_has_the_same_pseudonym_in_every_process(ours: Settings, redis: OneRedis) -> None:
    async def read() -> None:
        async with client(ours) as access:
            with reading_as("carol"):
                await access.get(TECH.key("600519", "rsi"), one)

    run(read())  # closing the client sends the log
    run(read())
    numbers = {reader for minute in shipped(redis) for reader in minute.readers}
    assert len(numbers) == 1
    assert numbers != {0}
    assert READER.key("carol").text in all_user_keys("carol")  # so `tiering erase` deletes it


def test_log_is_bounded_under_load(ours: Settings, redis: OneRedis) -> None:
    async def read() -> None:
        async with client(ours) as access:
            keys = [TECH.key(f"S{number}", "rsi") for number in range(PAIRS_MAX + 500)]
            for key in keys:
                access._reading.log.count_read(key)
            await asyncio.gather(*(access.get(keys[0], one) for _ in range(200)))
            assert await access._reading.log.send_counts()

    run(read())
    (minute,) = shipped(redis)
    assert len(minute.keys) == PAIRS_MAX
    assert minute.counts[minute.keys.index("tech:S0:rsi")] == 201


def test_reads_succeed_and_the_log_is_dropped_without_redis(ours: Settings) -> None:
    async def read(access: Access) -> None:
        assert await access.get(TECH.key("600519", "rsi"), one) == 1
        assert not await access._reading.log.send_counts()
        assert await access.get(TECH.key("600519", "rsi"), one) == 1

    async def work() -> None:
        async with client(ours.model_copy(update={"redis_url": None})) as access:
            await read(access)

    run(work())
