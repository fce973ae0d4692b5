"""The client behaves as documented, within its budgets, when Redis, PostgreSQL or both are down or hang."""

from __future__ import annotations

import asyncio
import os
import re
import signal
import tempfile
import time
from collections.abc import Awaitable, Iterator
from dataclasses import replace
from datetime import timedelta
from pathlib import Path

import pytest
from pydantic import SecretStr

from tests.suites.faults.access.kills import carry_out
from tests.suites.faults.access.writer import BEHIND
from tests.support.setups.access_client import (
    EASY,
    TODAY,
    OneRedis,
    bar,
    client,
    configuration,
    installed,
    one_redis,
    run,
)
from tests.support.wait import eventually, finish
from tiering import errors
from tiering.access import PREFS, QUOTE, SESSION, Access, Budgets, Key
from tiering.access.stores.breaker import BreakerState
from tiering.embedded import Stack
from tiering.settings import Settings

HASTY = Budgets(hot=4.0, warm=4.0, cold=30.0, write=6.0)
HOLD_COMMITS = """
    CREATE FUNCTION hot.hold_commit() RETURNS trigger LANGUAGE plpgsql SET lock_timeout = 0
    AS 'BEGIN PERFORM pg_advisory_xact_lock(1); RETURN NULL; END';
    CREATE CONSTRAINT TRIGGER hold_commit AFTER UPDATE ON hot.user_configurations INITIALLY DEFERRED
    FOR EACH ROW EXECUTE FUNCTION hot.hold_commit();
    SELECT pg_advisory_lock(1)"""


@pytest.fixture(scope="module")
def own() -> Iterator[Stack]:
    """A PostgreSQL for this module only, which the tests pause and kill."""
    with tempfile.TemporaryDirectory(prefix="tiering-outage-") as directory:
        Path(directory).chmod(0o711)
        with Stack(Path(directory) / "stack", services={"postgres", "s3"}) as running:
            yield running


@pytest.fixture
def redis() -> Iterator[OneRedis]:
    with one_redis() as running:
        yield running


@pytest.fixture
def settings(own: Stack, redis: OneRedis, tmp_path: Path) -> Iterator[Settings]:
    with installed(own.settings(), tmp_path / "journal", redis.url) as (_, found):
        yield found


def pause(own: Stack, how: signal.Signals) -> None:
    from tiering.embedded.processes import find_descendants

    for pid in own.pids("postgres"):
        for process in [pid, *(child.pid for child in find_descendants(pid))]:
            os.kill(process, how)


async def cached(access: Access, key: Key) -> None:
    """Read a key until it is a cache hit. On a busy machine trust can lapse briefly, which prevents the fill."""
    while (await access.look(key)).source != "cache":
        await asyncio.sleep(0.05)


async def back(access: Access, key: Key) -> None:
    """Wait until a read succeeds. A circuit breaker stays open for a few seconds after a failure."""

    async def retry() -> None:
        while True:
            try:
                await access.get(key)
                return
            except errors.StoreUnavailable:
                await asyncio.sleep(0.05)

    await finish(retry())


async def assert_gives_up(call: Awaitable[object], budget: float) -> None:
    """Assert that a call fails while its server is still away, and that no longer timeout than its budget ended it."""
    with pytest.raises(errors.StoreUnavailable) as caught:
        await finish(call)
    timeouts = re.findall(r"within ([\d.]+) s", caught.value.cause)
    assert timeouts or not isinstance(caught.value, errors.TimedOut)
    assert all(float(seconds) <= budget for seconds in timeouts), caught.value


@pytest.mark.slow
def test_reads_use_the_database_while_redis_is_down(settings: Settings, redis: OneRedis) -> None:
    async def work() -> None:
        async with client(settings) as access:
            await access.write("user_configurations", [configuration("a", v=1)])
            assert await access.get(PREFS.key("a")) == {"v": 1}
            redis.kill()
            answer = await access.look(PREFS.key("a"))
            assert (answer.value, answer.source) == ({"v": 1}, "database")
            outage_at = time.monotonic()
            written = await access.write("user_configurations", [configuration("a", v=2)])
            assert not written.is_cached
            assert access.trust.is_bypassed(outage_at, 0), "so later writes need not wait for the other clients"
            await access.write("user_configurations", [configuration("a", v=3)])
            assert await access.get(PREFS.key("a")) == {"v": 3}
            # Redis restarts with the first value from its AOF, which must not be valid.
            redis.start()
            for _ in range(20):
                assert await access.get(PREFS.key("a")) == {"v": 3}
            await eventually(lambda: access.trust.allows(time.monotonic()))
            assert await access.get(PREFS.key("a")) == {"v": 3}
            access.observe()

    run(work())


@pytest.mark.slow
def test_cache_resumes_under_steady_writes(settings: Settings, redis: OneRedis) -> None:
    """Each renewal of the bypass starts an epoch. A writer must try Redis again before it renews one."""

    async def work() -> None:
        async with client(settings) as access:
            redis.kill()
            assert not (await access.write("user_configurations", [configuration("s", v=0)])).is_cached
            redis.start()
            version = 0
            first_epoch = access.trust.epoch
            while (answer := await access.look(PREFS.key("s"))).source != "cache":
                assert access.trust.epoch < first_epoch + 10, "the bypass is still renewed"
                version += 1
                await access.write("user_configurations", [configuration("s", v=version)])
                assert await access.get(PREFS.key("s")) == {"v": version}
                await asyncio.sleep(0.1)
            assert answer.value == {"v": version}

    run(work())


@pytest.mark.slow
def test_write_that_outlasts_the_bypass_leaves_no_stale_value(settings: Settings, redis: OneRedis, own: Stack) -> None:
    """The write has no fence, and its commit waits until another client has cached the old value."""
    key = PREFS.key("late")

    async def work() -> None:
        async with client(settings, replace(EASY, write=300.0)) as writer, client(settings) as reader:
            await writer.write("user_configurations", [configuration("late", v=1)])
            with own.postgres.connect("trading") as connection, connection.cursor() as cursor:
                cursor.execute(HOLD_COMMITS)
                redis.kill()
                epoch = reader.trust.epoch
                write = asyncio.create_task(writer.write("user_configurations", [configuration("late", v=2)]))
                await eventually(lambda: reader.trust.epoch > epoch)
                redis.start()
                await finish(cached(reader, key))
                assert await reader.get(key) == {"v": 1}
                cursor.execute("SELECT pg_advisory_unlock(1); DROP FUNCTION hot.hold_commit CASCADE")
            await finish(write)
            assert await reader.get(key) == {"v": 2}

    run(work())


@pytest.mark.slow
def test_cache_is_invalid_after_point_in_time_recovery(settings: Settings, own: Stack) -> None:
    """After a point-in-time recovery, the cache still holds the writes that were undone."""
    key = PREFS.key("undone")

    async def work() -> None:
        async with client(settings) as access:
            await access.write("user_configurations", [configuration("undone", v=1)])
            await cached(access, key)

    run(work())
    own.stop("postgres")
    data = own.directory / "postgres"
    (data / "recovery.signal").touch()
    with (data / "postgresql.auto.conf").open("a") as configured:
        configured.write("restore_command = 'false'\n")
    own.restart("postgres")
    with own.postgres.connect("trading") as connection, connection.cursor() as cursor:
        cursor.execute("SELECT left(pg_walfile_name(pg_current_wal_lsn()), 8)")
        assert cursor.fetchone() == ("00000002",), "a recovery starts a new timeline"
        cursor.execute("""UPDATE hot.user_configurations SET settings = '{"v": 0}' WHERE user_id = 'undone'""")

    async def look() -> None:
        async with client(settings) as access:
            assert (await access.get(key)) == {"v": 0}

    run(look())


@pytest.mark.slow
def test_reads_use_the_database_while_redis_hangs(settings: Settings, redis: OneRedis) -> None:
    async def work() -> None:
        async with client(settings, HASTY) as access:
            await access.write("user_configurations", [configuration("h", v=1)])
            assert await access.get(PREFS.key("h")) == {"v": 1}
            assert redis.process is not None
            redis.process.send_signal(signal.SIGSTOP)
            try:
                for _ in range(10):
                    answer = await finish(access.look(PREFS.key("h")))
                    assert (answer.value, answer.source) == ({"v": 1}, "database")
                for call in (access.get(SESSION.key("h")), access.put(SESSION.key("h"), 1)):
                    await assert_gives_up(call, HASTY.write)
                assert BreakerState.CLOSED not in access.cache.breakers(time.monotonic()).values()
                # A reader that reaches Redis after it resumes must not get the old value.
                assert not (await access.write("user_configurations", [configuration("h", v=2)])).is_cached
            finally:
                redis.process.send_signal(signal.SIGCONT)
            async with client(settings, HASTY) as other:
                for _ in range(50):
                    assert await other.get(PREFS.key("h")) == {"v": 2}

    run(work())


def test_sessions_stay_valid_while_postgresql_is_down(settings: Settings, own: Stack) -> None:
    async def work() -> None:
        async with client(settings, HASTY) as access:
            await access.write("user_configurations", [configuration("p", v=1)])
            await cached(access, PREFS.key("p"))
            await access.write("market_bars", [bar("P", 1)], mode="analytical")
            assert await access.flush(30)
            assert not await access.put(SESSION.key("p"), "token"), "there is no replica"
            hour = ("market_bars", TODAY - timedelta(hours=1), TODAY)
            rows = await access.read(*hour, tier="warm", budget=20)
            assert len(rows) == 1
            await asyncio.to_thread(own.kill, "postgres")
            try:
                await eventually(lambda: not access.trust.allows(time.monotonic()))
                answer = await access.look(PREFS.key("p"))
                assert (answer.value, answer.source, answer.is_confirmed) == ({"v": 1}, "cache", False)
                assert await access.get(SESSION.key("p")) == "token", "sessions stay valid"
                for call in (
                    access.get(PREFS.key("other")),
                    access.read(*hour, tier="warm"),
                    access.write("user_configurations", [configuration("p", v=2)]),
                ):
                    await assert_gives_up(call, HASTY.write)
                # Acknowledged from the journal. The row reaches the database when it is back.
                await access.write("market_bars", [bar("P", 2, "20")], mode="analytical")
            finally:
                await asyncio.to_thread(own.restart, "postgres")
            assert await access.flush(60)
            await back(access, QUOTE.key("P", "CN"))
            found = await access.get(QUOTE.key("P", "CN"), budget=20)
            assert found["close"] == 20
            # A write that timed out has an unknown outcome. This one was rejected before it was sent.
            assert await access.get(PREFS.key("p"), budget=20) == {"v": 1}

    run(work())


@pytest.mark.slow
def test_calls_time_out_while_postgresql_hangs(settings: Settings, own: Stack) -> None:
    async def work() -> None:
        async with client(settings, HASTY) as access:
            await access.write("user_configurations", [configuration("q", v=1)])
            pause(own, signal.SIGSTOP)
            try:
                for call in (
                    access.get(PREFS.key("unknown")),
                    access.write("user_configurations", [configuration("q", v=2)]),
                    access.read_row("user_configurations", user_id="unknown"),
                ):
                    await assert_gives_up(call, HASTY.write)
            finally:
                pause(own, signal.SIGCONT)
            await eventually(lambda: access.trust.allows(time.monotonic()))

    run(work())


def test_calls_fail_in_time_while_redis_and_postgresql_are_down(
    settings: Settings, own: Stack, redis: OneRedis
) -> None:
    async def work() -> None:
        async with client(settings, HASTY, drain=0.1) as access:
            await access.write("user_configurations", [configuration("b", v=1)])
            redis.kill()
            await asyncio.to_thread(own.kill, "postgres")
            try:
                for _ in range(5):
                    await assert_gives_up(access.get(PREFS.key("b")), HASTY.hot)
                with pytest.raises(errors.StoreUnavailable):
                    await access.write("user_configurations", [configuration("b", v=2)])
            finally:
                await asyncio.to_thread(own.restart, "postgres")
                redis.start()
            await back(access, PREFS.key("b"))
            assert await access.get(PREFS.key("b"), budget=20) == {"v": 1}

    run(work())


def test_no_server_at_all(settings: Settings) -> None:
    """The client opens, reports what is missing, and closes."""
    nowhere = {"hot_pg_url": SecretStr("postgresql://u:p@127.0.0.1:1/x"), "redis_url": None}
    lost = settings.model_copy(update={**nowhere, "warm_pg_url": nowhere["hot_pg_url"]})

    async def work() -> None:
        from tests.support.setups.table_dataset import POLICIES
        from tiering.access import open_access
        from tiering.policy.parser import parse_policies

        policies = parse_policies(POLICIES.read_text(), str(POLICIES))
        async with open_access(lost, policies=policies, budgets=EASY) as access:
            with pytest.raises(errors.StoreUnavailable):
                await access.get(PREFS.key("x"))

    run(work())


def test_kills_lose_or_duplicate_no_acknowledged_row() -> None:
    """A sample of `python -m tests.suites.faults.access.kills`."""
    seed = 7
    outcome = carry_out(3, seed)
    print(f"seed {seed}: {outcome}")
    assert outcome.is_clean, str(outcome)
    assert outcome.kills.total() == 3
    assert outcome.acknowledged[BEHIND] > 0
