"""Warming on real servers: chosen keys become hits, the budget holds, and a failing key does not stop the others."""

from __future__ import annotations

import json
from collections.abc import Iterator
from datetime import UTC, datetime, timedelta
from pathlib import Path

import pytest
from pydantic import SecretStr
from redis import Redis

from tests.support.commands import environment
from tests.support.setups.access_client import OneRedis, bar, client, installed, one_redis, run
from tests.support.setups.table_dataset import POLICIES, InstalledTable
from tiering import errors
from tiering.access import OHLCV, PREFS, PRICE, QUOTE, WATCHLIST, Access, Key
from tiering.access.plan.calendars import local_date
from tiering.access.plan.keys import parse_key
from tiering.access.plan.warming import Mode
from tiering.access.preload.plan.model import KeyPrediction
from tiering.access.stores.cache.memory import measure_entries, read_memory
from tiering.access.warm.warming import WarmingResult, warm_market
from tiering.access.watch import HEAT_NAME
from tiering.cli.main import main
from tiering.lifecycle import api as lifecycle
from tiering.lifecycle import install
from tiering.policy.parser import parse_policies
from tiering.settings import Settings
from tiering.stores.postgres.connection import execute
from tiering.stores.redis.heat import HeatCounters, HeatTouch

SYMBOLS = [f"{600000 + number}" for number in range(20)]


@pytest.fixture
def redis() -> Iterator[OneRedis]:
    with one_redis() as running:
        yield running


@pytest.fixture
def desk(fresh_settings: Settings, redis: OneRedis, tmp_path: Path) -> Iterator[tuple[InstalledTable, Settings]]:
    """Twenty symbols with prices: one is read, most are watched, one is held. One user has malformed settings."""
    with installed(fresh_settings, tmp_path / "journal", redis.url) as (world, settings):

        async def write() -> None:
            async with client(settings) as access:
                await access.write("market_bars", [bar(symbol, minute) for symbol in SYMBOLS for minute in range(3)])

        run(write())
        install.install_dataset(world.stores, lifecycle.require_dataset(world.stores, "user_activity"))
        with world.stores.hot.transaction("arrange", "users") as connection:
            watched = json.dumps({"watchlist": SYMBOLS[1:]})
            for user, settings_of in (("u-1", watched), ("u-2", "[1]")):
                execute(connection, "INSERT INTO hot.user_configurations VALUES (%s, %s, now())", (user, settings_of))
                execute(
                    connection,
                    """INSERT INTO hot.user_activity (user_id, activity_id, ts, action)
                       VALUES (%s, gen_random_uuid(), %s, 'search')""",
                    (user, datetime.now(UTC) - timedelta(hours=1)),
                )
            execute(
                connection,
                """INSERT INTO hot.positions VALUES ('u-1', %s, 100, 10, 'CNY', now(), now())""",
                (SYMBOLS[2],),
            )
        heat = HeatCounters(redis.url, timeout_seconds=10)
        heat.record(HeatTouch("market_bars", datetime.now(UTC), symbols=[SYMBOLS[0]], weight=500))
        heat.close()
        yield world, settings


def warm(settings: Settings, mode: Mode = Mode.PRE_MARKET, **more: object) -> WarmingResult:
    policies = parse_policies(POLICIES.read_text(), str(POLICIES))
    return warm_market(settings, policies, "CN", mode, datetime.now(UTC), any_day=True, **more)  # type: ignore[arg-type]


async def sources(access: Access, keys: list[Key]) -> set[str]:
    return {(await access.look(key)).source for key in keys}


def test_predicted_mode_loads_only_predicted_keys(desk: tuple[InstalledTable, Settings]) -> None:
    key = PRICE.key(SYMBOLS[3]).text
    warmed = warm(desk[1], mode=Mode.PREDICTED, predicted=[KeyPrediction(key, 0.8)], dry_run=True)
    assert [one.candidate.key for one in warmed.loaded] == [key]


def test_warmed_keys_are_hits_and_a_second_run_skips_them(
    desk: tuple[InstalledTable, Settings],
    redis: OneRedis,
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
) -> None:
    _, settings = desk
    predicted = [
        KeyPrediction("price:688001:latest", 0.9),
        KeyPrediction(PREFS.key("u-1").text, 0.99),
        KeyPrediction("no key", 1.0),
    ]
    planned = warm(settings, predicted=predicted, dry_run=True)
    done: list[tuple[int, int]] = []
    warmed = warm(settings, predicted=predicted, advance=lambda *counts: done.append(counts))
    keys = [one.candidate.key for one in warmed.loaded]
    assert {
        PRICE.key(SYMBOLS[0]).text,
        QUOTE.key(SYMBOLS[19], "CN").text,
        PREFS.key("u-1").text,
        WATCHLIST.key("u-1").text,
    } <= set(keys)
    assert set(keys) <= {one.candidate.key for one in planned.loaded}
    assert {one.candidate.key for one in warmed.failed} == {PREFS.key("u-2").text, WATCHLIST.key("u-2").text}
    assert warmed.absent, "a predicted symbol that never traded"
    assert done[-1][0] == done[-1][1] == len(keys) + len(warmed.failed) + warmed.absent

    heat = HeatCounters(redis.url, timeout_seconds=10)
    assert heat.read(HEAT_NAME, datetime.now(UTC)).symbols == {}, "warming does not count as reads"
    heat.close()

    async def look() -> None:
        async with client(settings) as access:
            assert await sources(access, [key for text in keys if (key := parse_key(text))]) <= {"cache", "stale"}
            sizes = [entry.size_bytes for entry in await measure_entries(access.cache, keys)]
            assert sizes == [one.size_bytes for one in warmed.loaded]
            assert sum(sizes) == warmed.added_bytes
            # A past day's data has a TTL of one day, regardless of trading hours.
            assert access.lifetime(OHLCV.key(SYMBOLS[0], "2024-06-14")) > 77_000
            assert access.lifetime(OHLCV.key(SYMBOLS[0], local_date("CN", datetime.now(UTC)).isoformat())) <= 3600

    run(look())
    for name, value in (environment(settings) | {"TIERING_REDIS_URL": redis.url.get_secret_value()}).items():
        monkeypatch.setenv(name, value)
    capsys.readouterr()
    with pytest.raises(SystemExit) as ended:
        main(["warm-cache", "--market", "CN", "--mode", "pre-market", "--any-day", "--json"])
    (again,) = json.loads(capsys.readouterr().out)["markets"]
    renewed = {one["candidate"]["kind"] for one in again["loaded"]}
    assert renewed <= {"quote"}, "on a busy machine half of their TTL may have passed"
    assert again["present"] + len(again["loaded"]) == len(keys)
    assert (ended.value.code, len(again["failed"])) == (1, 2)


@pytest.mark.slow
def test_budget_holds_and_a_full_redis_evicts_only_idle_keys(
    desk: tuple[InstalledTable, Settings], redis: OneRedis
) -> None:
    _, settings = desk
    warmed = warm(settings.model_copy(update={"warming_bytes_max": 8000}), Mode.POPULAR)
    assert 4000 < warmed.added_bytes <= 8000
    assert {one.left_out for one in warmed.left_out} == {"the run's budget is used up"}
    assert PRICE.key(SYMBOLS[0]).text in {one.candidate.key for one in warmed.loaded}
    with Redis(port=redis.port) as bare:
        bare.set("big", b"x" * 1000)
        value = bare.dump("big")
        assert isinstance(value, bytes)
        pipeline = bare.pipeline()
        for number in range(3000):
            pipeline.restore(f"old:{number}", 0, value, idletime=7200)
        pipeline.execute()
        used = int(bare.info("memory")["used_memory"])
        bare.config_set("maxmemory", used)
        full = warm(settings, Mode.POPULAR)
        assert (full.loaded, {one.left_out for one in full.left_out}) == (
            (),
            {f"no free memory on Redis 127.0.0.1:{redis.port}"},
        )
        bare.config_set("maxmemory-policy", "allkeys-lru")

        async def room() -> float:
            async with client(settings) as access:
                return (await read_memory(access.cache))[0].cold_share

        assert run(room()) > 0.5
        assert warm(settings, Mode.POPULAR).loaded


@pytest.mark.slow
def test_unavailable_server_raises_a_retryable_error(desk: tuple[InstalledTable, Settings], redis: OneRedis) -> None:
    _, settings = desk
    away = settings.model_copy(update={"hot_pg_url": SecretStr("postgresql://u@127.0.0.1:1/x")})
    with pytest.raises(errors.StoreUnavailable):
        warm(away)
    redis.kill()
    with pytest.raises(errors.StoreUnavailable, match="Redis"):
        warm(settings)
    with pytest.raises(errors.SettingsError, match="TIERING_REDIS_URL"):
        warm(settings.model_copy(update={"redis_url": None}))
