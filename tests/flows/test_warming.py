"""The cache warming and preloading flows, on a real Prefect server."""

from __future__ import annotations

import pytest
from pydantic import SecretStr
from redis import RedisCluster

from flows.preload import collect_reads, train_preload
from flows.warming import warm_cache
from tests.support.setups.flow_runs import artifact, run
from tests.support.setups.table_dataset import NOW, InstalledTable, days_ago
from tiering.access import PRICE
from tiering.stores.redis import reads
from tiering.stores.redis.heat import HeatCounters, HeatTouch

pytestmark = pytest.mark.slow


@pytest.fixture
def desk(world: InstalledTable, redis_url: SecretStr, monkeypatch: pytest.MonkeyPatch) -> InstalledTable:
    """Three symbols of New York, one of which is read."""
    monkeypatch.setenv("TIERING_REDIS_URL", redis_url.get_secret_value())
    with RedisCluster.from_url(redis_url.get_secret_value()) as cluster:
        cluster.flushall(target_nodes=RedisCluster.PRIMARIES)
    heat = HeatCounters(redis_url, timeout_seconds=10)
    heat.record(HeatTouch("market_bars", NOW, symbols=["S1"], weight=500))
    heat.close()
    world.insert_day(days_ago(1))
    return world


def test_warming_loads_keys_with_reasons_and_skips_holidays(desk: InstalledTable) -> None:
    # NOW is Thursday, 20 June 2024; the day before was a holiday in New York.
    ended = run(warm_cache, mode="refresh-active", market="US", dry_run=True)
    assert ended.is_completed()
    assert str(ended.message).startswith("dry run, nothing was loaded: US: 3 keys")
    ended = run(warm_cache, mode="refresh-active", market="US")
    assert (ended.is_completed(), str(ended.message).startswith("US: 3 keys")) == (True, True), ended.message
    rows = artifact("warm-cache-refresh-active-us")
    assert {row["key"] for row in rows} == {PRICE.key("S1").text, "quote:S1:US", "volume:S1:spike"}
    assert {(row["why"], row["left out"]) for row in rows} == {("read 347 times a day", "")}
    ended = run(warm_cache, mode="refresh-active", market="US", at=days_ago(1).replace(hour=13))
    assert ended.is_completed()
    assert (
        ended.message == "nothing to do: Wednesday, 2024-06-19 is not a trading day in US; the next one is 2024-06-20"
    )


def test_without_a_redis_it_fails_and_says_what_to_set(not_installed: None) -> None:
    ended = run(warm_cache, mode="refresh-active", market="US")
    assert ended.is_failed()
    assert "TIERING_REDIS_URL" in str(ended.message)


def test_reads_are_stored_and_too_few_train_no_model(
    world: InstalledTable, redis_url: SecretStr, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("TIERING_REDIS_URL", redis_url.get_secret_value())
    heat = HeatCounters(redis_url, timeout_seconds=10)
    heat._get_client().delete(reads.STREAM)
    packed = reads.encode_entry(int(NOW.timestamp()) - 2 * 86400, {("tech:600519:rsi", 0): 1})
    heat._get_client().xadd(reads.STREAM, {reads.FIELD: packed})
    assert collect_reads(return_state=True).message == "1 client minute of reads stored"
    assert reads.pending_entries(heat) == []
    heat.close()
    ended = run(train_preload)
    assert (ended.is_completed(), ended.message) == (
        True,
        "not deployed: the read log covers 1 trading day, and 10 are needed",
    )
    assert artifact("train-preload-cn") == []
