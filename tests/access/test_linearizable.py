"""Write-through is linearizable with concurrent clients, slow fills, and a Redis that hangs, dies or loses writes."""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import random
import signal
import time
from collections.abc import Iterator
from contextlib import closing, suppress
from math import inf
from pathlib import Path

import psycopg2
import pytest
from redis import Redis

from tests.access.registers import Operation, explain
from tests.support.setups.access_client import (
    OneRedis,
    client,
    configuration,
    installed,
    one_redis,
    run,
    until_values_are_taken,
)
from tests.support.wait import eventually
from tiering import errors
from tiering.access import PREFS, Access
from tiering.access.stores.cache.client import CacheClient
from tiering.access.stores.cache.entries import (
    FENCE,
    FENCE_SECONDS,
    VALUE,
    CacheEntry,
    FillLease,
    new_token,
    pack_header,
)
from tiering.settings import Settings

SEED = 20261123
USERS = ("u-1", "u-2", "u-3")


@pytest.fixture
def redis() -> Iterator[OneRedis]:
    with one_redis() as running:
        yield running


@pytest.fixture
def settings(fresh_settings: Settings, redis: OneRedis, tmp_path: Path) -> Iterator[Settings]:
    with installed(fresh_settings, tmp_path / "journal", redis.url) as (_, found):
        yield found


def test_checker_detects_violations() -> None:
    write = Operation(0, 1, True, 1)
    assert not explain([write, Operation(2, 3, False, 1)])
    assert not explain([write, Operation(0.5, 0.6, False, None), Operation(0.7, 0.8, False, 1)])
    assert "no order" in explain([write, Operation(2, 3, False, None)])  # older than acknowledged
    assert "no order" in explain([write, Operation(0.5, 0.6, False, 1), Operation(0.7, 0.8, False, None)])  # goes back
    assert not explain([Operation(0, inf, True, 1), Operation(5, 6, False, None), Operation(7, 8, False, 1)])
    assert "no order" in explain([Operation(0, inf, True, 1), Operation(5, 6, False, 1), Operation(7, 8, False, None)])


@pytest.mark.slow
def test_slow_fill_does_not_restore_an_old_value(settings: Settings) -> None:
    async def work() -> None:
        async with client(settings) as one, client(settings) as other:
            await one.write("user_configurations", [configuration("s", v=1)])
            await one.forget(PREFS.key("s"))
            looked = asyncio.Event()
            go_on = asyncio.Event()

            async def slow() -> object:
                rows = await one.hot.fetch(
                    "SELECT settings FROM hot.user_configurations WHERE user_id = 's'", seconds=10
                )
                looked.set()
                await go_on.wait()
                return dict(rows[0][0])

            filler = asyncio.create_task(one.get(PREFS.key("s"), slow))
            await looked.wait()
            await other.write("user_configurations", [configuration("s", v=2)])
            # A new read gets the new value, even on the client whose fill is still in flight.
            late = asyncio.create_task(one.get(PREFS.key("s"), None))
            go_on.set()
            assert await filler == {"v": 1}  # it started before the write was acknowledged
            assert await late == {"v": 2}
            for access in (one, other):
                assert await access.get(PREFS.key("s")) == {"v": 2}

    run(work())


@pytest.mark.slow
def test_concurrent_writers_leave_the_last_value_in_the_cache(settings: Settings) -> None:
    async def work() -> None:
        async with client(settings) as one, client(settings) as other:
            for number in range(0, 40, 2):
                await asyncio.gather(
                    one.write("user_configurations", [configuration("w", v=number)]),
                    other.write("user_configurations", [configuration("w", v=number + 1)]),
                )
                rows = await one.hot.fetch(
                    "SELECT settings FROM hot.user_configurations WHERE user_id = 'w'", seconds=10
                )
                for access in (one, other):
                    assert await access.get(PREFS.key("w")) == rows[0][0]
                    row = await access.read_row("user_configurations", user_id="w")
                    assert row is not None
                    assert row["settings"] == rows[0][0]

    run(work())


def test_forgetting_a_key_does_not_let_readers_cache_it_during_a_write(redis: OneRedis) -> None:
    """Otherwise a reader could cache the value from before the commit, and the writer would not notice."""

    async def work() -> None:
        writer, flush, reader = (CacheClient(redis.url, epoch=1) for _ in range(3))
        for drop in (flush.forget("k"), flush.forget_many(["k", "other"])):
            token = new_token()
            lease = FillLease(new_token())
            await writer.fence(["k"], token, 60_000)
            await drop
            found = await reader.acquire("k", lease, 60_000)
            assert found is not None
            assert found.state == FENCE
            # The writer's row is not cached, because there was another write.
            assert await writer.unfence(token, [("k", lambda stamp: pack_header(VALUE, stamp, inf), 60_000)]) == [2]
            assert (await reader.get("k")).state == b""
        await writer.put("k", lambda stamp: pack_header(VALUE, stamp, inf), 60_000)
        await flush.forget_many(["k"])
        assert (await reader.get("k")).state == b""
        for cache in (writer, flush, reader):
            await cache.close()

    run(work())


def test_steady_writes_neither_prolong_nor_shorten_another_writers_fence(redis: OneRedis) -> None:
    """A dead writer's fence would keep the key uncached, and a slow writer relies on its own."""

    async def work() -> None:
        cache = CacheClient(redis.url, epoch=1)
        slow_token = new_token()

        async def write(key: str, milliseconds: int) -> bytes:
            token = new_token()
            await cache.fence([key], token, milliseconds)
            await cache.unfence(token, [(key, None, 1)])
            return (await cache.get(key, 30)).state

        await cache.masters(30)
        await cache.fence(["dead", "slow"], new_token(), 500)
        await cache.fence(["slow"], slow_token, 600_000)
        states = []
        for _ in range(6):  # for at least five times the dead writer's TTL
            states.append(await write("dead", 600_000))
            assert await write("slow", 100) == FENCE
            await asyncio.sleep(0.5)
        assert states[-1] == b""
        assert await cache.unfence(slow_token, [("slow", lambda stamp: pack_header(VALUE, stamp, inf), 60_000)]) == [2]
        assert (await cache.get("slow", 30)).state == b""
        await cache.close()

    run(work())


@pytest.mark.slow
def test_redis_that_lost_a_fence_accepts_no_value_until_the_write_has_ended(
    settings: Settings, redis: OneRedis
) -> None:
    """Otherwise some readers would see the new row in the database while others see the old one in the cache."""

    async def work() -> None:
        async with client(settings) as one, client(settings) as other:
            await one.write("user_configurations", [configuration("r", v=1)])
            with closing(psycopg2.connect(settings.hot_pg_url.get_secret_value())) as holder, holder.cursor() as cursor:
                cursor.execute("SELECT 1 FROM hot.user_configurations WHERE user_id = 'r' FOR UPDATE")
                writing = asyncio.create_task(one.write("user_configurations", [configuration("r", v=2)]))
                with Redis(port=redis.port) as bare:
                    await eventually(lambda: (bare.get(PREFS.key("r").text) or b"").startswith(FENCE))
                redis.kill()
                redis.forget()
                await asyncio.to_thread(redis.start)
                answers = []
                while not writing.done() and len(answers) < 40:
                    answers.append(await other.look(PREFS.key("r")))
                    await asyncio.sleep(0.02)
                assert {(answer.value["v"], answer.source) for answer in answers} == {(1, "database")}
                holder.rollback()
            with suppress(errors.TransientError):  # the server cancels a write after four seconds
                await writing
                for access in (one, other):
                    assert await access.get(PREFS.key("r")) == {"v": 2}

    run(work())


@pytest.mark.slow
def test_read_during_reconnect_rejects_values_of_the_previous_process(redis: OneRedis) -> None:
    """Redis reloads its data after a kill, but a value is valid only on the process that stored it."""

    async def work() -> None:
        cache = CacheClient(redis.url, epoch=1)
        (server,) = await cache.masters(10)
        await server.wait_until_storing(10)
        await cache.put("k", lambda stamp: pack_header(VALUE, stamp, inf), 600_000)
        assert (await cache.get("k")).fresh_until == inf
        redis.kill()
        await asyncio.to_thread(redis.start)
        with Redis(port=redis.port) as bare:
            assert bare.exists("k"), "the key survived the restart"
        asked: list[asyncio.Task[CacheEntry]] = []
        await eventually(lambda: not server.is_open)
        while not server.is_open:
            asked.append(asyncio.create_task(cache.get("k", 10)))
            await asyncio.sleep(0)
        found = [one for one in await asyncio.gather(*asked, return_exceptions=True) if isinstance(one, CacheEntry)]
        assert found
        assert {one.fresh_until for one in found} == {0.0}
        await cache.close()

    run(work())


def test_no_value_is_cached_while_writers_bypass_the_cache(settings: Settings, redis: OneRedis) -> None:
    """Otherwise it would become valid again afterwards, although it has been overwritten."""

    async def work() -> None:
        async with client(settings) as one, client(settings) as other:
            await until_values_are_taken(one)
            await one.trust.distrust(7.0)
            assert (await other.write("user_configurations", [configuration("p", v=1)])).row_count == 1
            await one.trust.distrust(10.0)  # renewed, however long that write took
            assert (await one.write("user_configurations", [configuration("p", v=2)])).is_cached is False
            with Redis(port=redis.port) as bare:
                left = [value for key in bare.scan_iter("*user_configurations*") if (value := bare.get(key))]
            assert not [value for value in left if value.startswith(VALUE)]

    run(work())


async def _play(
    access: Access, dice: random.Random, numbers: Iterator[int], ends_at: float
) -> list[tuple[str, Operation]]:
    """Read and write at random, and record the history."""
    noted = []
    while time.monotonic() < ends_at:
        user = dice.choice(USERS)
        began = time.monotonic()
        if dice.random() < 0.35:
            number = next(numbers)
            ended = inf
            with contextlib.suppress(errors.TransientError):
                await access.write("user_configurations", [configuration(user, v=number)])
                ended = time.monotonic()
            noted.append((user, Operation(began, ended, True, number)))
        else:
            with contextlib.suppress(errors.TransientError):
                if dice.random() < 0.5:
                    found = await access.get(PREFS.key(user))
                    value = found["v"] if found else None
                else:
                    row = await access.read_row("user_configurations", user_id=user)
                    value = row["settings"]["v"] if row else None
                noted.append((user, Operation(began, time.monotonic(), False, value)))
        await asyncio.sleep(dice.random() * 0.02)
    return noted


async def _disturb(redis: OneRedis, dice: random.Random, ends_at: float, dies: bool) -> None:
    """Pause Redis at random. With `dies`, first kill and restart it once."""
    if dies:
        await asyncio.sleep(dice.random())
        redis.kill()
        await asyncio.sleep(dice.random() * 0.3)
        await asyncio.to_thread(redis.start)
    while time.monotonic() < ends_at:
        await asyncio.sleep(dice.random() * 1.5)
        assert redis.process is not None
        redis.process.send_signal(signal.SIGSTOP)
        await asyncio.sleep(dice.random() * 0.6)
        redis.process.send_signal(signal.SIGCONT)


@pytest.mark.slow
@pytest.mark.parametrize(("trouble", "seconds"), [("none", 3), ("hangs", 6), ("dies", FENCE_SECONDS + 3)])
def test_histories_are_linearizable(settings: Settings, redis: OneRedis, trouble: str, seconds: float) -> None:
    print(f"seed {SEED}")
    dice = random.Random(f"{SEED} {trouble}")

    async def work() -> list[tuple[str, Operation]]:
        async with client(settings) as one, client(settings) as two, client(settings) as three:
            await until_values_are_taken(one)
            ends_at = time.monotonic() + seconds
            numbers = itertools.count(1)
            players = [
                _play(access, random.Random(dice.random()), numbers, ends_at)
                for access in (one, two, three) for _ in range(2)
            ]  # fmt: skip
            if trouble != "none":
                players.append(_disturb(redis, dice, ends_at, trouble == "dies"))
            return [operation for part in await asyncio.gather(*players) for operation in part or ()]

    history = run(work())
    assert len(history) > 50
    for user in USERS:
        problem = explain([operation for who, operation in history if who == user])
        assert not problem, f"{user}: {problem}"
