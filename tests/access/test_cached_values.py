"""A hit equals the first call's value, every caller has its own copy, and one stuck load or table stops no other."""

from __future__ import annotations

import asyncio
from collections import defaultdict
from contextlib import closing
from datetime import UTC, datetime, timedelta, timezone
from http import HTTPStatus
from zoneinfo import ZoneInfo

import numpy as np
import pandas as pd
import psycopg2
import pytest
import uvloop

from tests.support.setups.access_client import bar, client, configuration, installed, run, until_values_are_taken
from tests.support.wait import finish
from tiering import errors
from tiering.access import INFERENCE, SESSION, Budgets
from tiering.access.read.single_flight import LoadResult, SharedLoads

EXACT = [
    datetime(2026, 1, 5, 0, 30, tzinfo=ZoneInfo("Asia/Shanghai")),
    datetime(2025, 11, 2, 1, 30, fold=1, tzinfo=ZoneInfo("America/New_York")),
    datetime(2026, 1, 5, 0, 30, tzinfo=timezone(timedelta(hours=8))),
    datetime(1969, 12, 31, 23, 59, 59, 999999, tzinfo=UTC),
    (1, [2, (3,)]), {(1, "a"): {2}}, frozenset({(1, 2)}), (), 0, "",
]  # fmt: skip
REFUSED = [pd.Timestamp("2026-01-05 00:30:00.000000001"), pd.DataFrame({"a": [1]}), np.int64(7), "\ud800"]
SUBCLASSES = [HTTPStatus.OK, defaultdict(list, a=[1]), pd.Timestamp("2026-01-05 00:30", tz="Asia/Shanghai")]


@pytest.fixture
def ready(fresh_settings, redis_url, tmp_path):
    with installed(fresh_settings, tmp_path / "journal", redis_url) as (_, settings):
        yield settings


def returning(value, seconds=0.0):
    return lambda: asyncio.sleep(seconds, value)


async def hit(access, key, load=None):
    for _ in range(100):
        if (answer := await access.look(key, load)).source == "cache":
            return answer.value
    raise AssertionError(f"{key} is never cached")


def test_a_hit_equals_the_first_value(ready, caplog):
    async def work():
        async with client(ready) as access:
            await until_values_are_taken(access)
            session = SESSION.key("exact")
            for number, value in enumerate(EXACT):
                key = INFERENCE.key("exact", str(number))
                assert repr(await access.get(key, returning(value))) == repr(value)
                assert repr(await hit(access, key, returning(value))) == repr(value)
                await access.put(session, value)
                assert repr(await access.get(session)) == repr(value)
            for value in (*REFUSED, *SUBCLASSES):
                answer = await access.look(INFERENCE.key("inexact", "x"), returning(value))
                assert (repr(answer.value), answer.source) == (repr(value), "database")
            for value in REFUSED:
                with pytest.raises(errors.PermanentError, match="built-in types"):
                    await access.put(session, value)
            for value in SUBCLASSES:
                await access.put(session, value)
                assert await access.get(session) == value

    run(work())
    assert caplog.text.count("is loaded on every read") == 1


def test_the_cache_works_on_uvloop(ready):
    async def work():
        async with client(ready) as access:
            await access.put(SESSION.key("uvloop"), 1)
            assert await access.get(SESSION.key("uvloop")) == 1
            await until_values_are_taken(access)
            assert await hit(access, INFERENCE.key("uvloop", "x"), returning(2)) == 2

    uvloop.run(finish(work()))


def test_concurrent_misses_get_their_own_copies(ready):
    async def work():
        async with client(ready.model_copy(update={"redis_url": None})) as access:
            await access.write("user_configurations", [configuration("copies", users=[])])

            async def append(read, user):
                users = (await read())["settings"]["users"]
                users.append(user)
                return users

            key = INFERENCE.key("copies", "x")
            uncopyable = (number for number in ())
            for read in (
                lambda: access.get(key, returning({"settings": {"users": []}}, 0.01)),
                lambda: access.get(key, returning({"settings": {"users": []}, "other": uncopyable}, 0.01)),
                lambda: access.read_row("user_configurations", user_id="copies"),
            ):
                assert await asyncio.gather(*(append(read, user) for user in "abc")) == [["a"], ["b"], ["c"]]

    run(work())


@pytest.mark.slow
def test_forget_frees_a_key_whose_load_hangs(ready):
    async def work():
        async with client(ready) as access:
            key = INFERENCE.key("hung", "x")
            with pytest.raises(errors.TimedOut):
                await access.get(key, asyncio.Event().wait, budget=0.2)
            await access.forget(key)
            assert await access.get(key, returning(1)) == 1

    run(work())


def test_a_hung_load_is_replaced_and_cancelled_once_nobody_waits():
    async def work():
        loads = SharedLoads()
        started = asyncio.Queue()
        now = asyncio.get_running_loop().time()

        async def hang(shared):
            started.put_nowait(shared)
            await asyncio.Event().wait()

        first = asyncio.create_task(loads.share("key", hang, now))
        hung = await started.get()
        second = loads.share("key", lambda _: asyncio.sleep(0, LoadResult(2, False)), now + 3600)
        assert (await asyncio.wait_for(second, 5)).value == 2
        assert not hung.task.done()
        first.cancel()
        await asyncio.wait([hung.task])

    run(work())


@pytest.mark.slow
def test_a_loader_of_the_caller_may_take_longer_than_the_time_limit_of_hot_reads(ready):
    async def work():
        async with client(ready, Budgets()) as access:
            assert await access.get(INFERENCE.key("slow", "x"), returning(1, 0.5)) == 1
            assert await access.get_many([INFERENCE.key("slow", "y")], lambda _: asyncio.sleep(0.5, 2)) == [2]
            with pytest.raises(errors.PermanentError, match="async def"):
                await access.get(INFERENCE.key("slow", "z"), lambda: 3)

    run(work())


@pytest.mark.parametrize("part", [42, b"u", ["u"]])
def test_a_key_part_must_be_text(part):
    with pytest.raises(errors.PermanentError, match="not text"):
        SESSION.key(part)


@pytest.mark.slow
@pytest.mark.parametrize(("seconds", "reader_count"), [(2.0, 30), (30.0, 4)], ids=["client timeout", "server timeout"])
def test_a_locked_table_does_not_stop_the_others(ready, seconds, reader_count):
    async def work():
        async with client(ready, Budgets(hot=60, warm=seconds, write=10)) as access:
            await access.read_row("user_configurations", user_id="nobody")
            await access.write("market_bars", [bar("LOCK", 0)])
            with closing(psycopg2.connect(ready.hot_pg_url.get_secret_value())) as locker:
                locker.cursor().execute("LOCK hot.user_configurations")
                reads = [access.read_row("user_configurations", user_id=f"locked-{n}") for n in range(reader_count)]
                outcomes = await asyncio.gather(*reads, return_exceptions=True)
                assert (await access.write("market_bars", [bar("LOCK", 1)])).row_count == 1
                assert all(isinstance(outcome, errors.TransientError) for outcome in outcomes)
                assert not access.hot.breaker.is_tripped

    run(work())


@pytest.mark.slow
def test_one_table_cannot_take_every_connection(ready):
    async def work():
        async with client(ready) as access:
            released = asyncio.Event()
            stuck = asyncio.gather(*(access.hot.run(lambda _: released.wait(), 60, "read", "one") for _ in range(40)))
            await asyncio.sleep(0)
            assert await access.hot.fetch("SELECT 1", seconds=10, subject="another")
            released.set()
            await stuck

    run(work())
