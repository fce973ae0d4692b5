"""The monitor on real servers: metrics are correct, real causes fire the alerts, and hangs are isolated."""

from __future__ import annotations

import asyncio
import os
import signal
import subprocess
import time
import urllib.error
import urllib.request
from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager, suppress
from dataclasses import replace
from datetime import UTC, datetime, timedelta
from pathlib import Path

import psycopg2
import pytest
from prometheus_client.parser import text_string_to_metric_families
from psycopg2.extras import REPLICATION_PHYSICAL, PhysicalReplicationConnection
from pydantic import SecretStr
from redis import Redis

from tests.support.monitor_login import LOGIN
from tests.support.setups.access_client import (
    OneRedis,
    client,
    configuration,
    installed,
    one_redis,
    run,
    until_values_are_taken,
)
from tests.support.wait import wait_until
from tiering import errors
from tiering.access import PREFS
from tiering.access.plan.histogram import STEP_MAX
from tiering.access.plan.reports import DATABASE, FIELD, STREAM, ClientReport
from tiering.backup.vault.opening import open_vault
from tiering.embedded import Stack
from tiering.model.watched import Series
from tiering.monitor.api import open_targets
from tiering.monitor.liveness import check_monitor
from tiering.monitor.polling import Poller
from tiering.monitor.stores.collectors import RedisCollector
from tiering.monitor.web import MonitorServer
from tiering.recovery.evidence import signers_of, store_record
from tiering.settings import Settings
from tiering.stores.ledger.silences import list_silences, put_silence
from tiering.stores.postgres.connection import Postgres, execute


@pytest.fixture
def redis() -> Iterator[OneRedis]:
    with one_redis() as running:
        yield running


@pytest.fixture(scope="module")
def installed_settings(module_settings: Settings, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Settings]:
    with installed(module_settings, tmp_path_factory.mktemp("monitor") / "journal", None) as (_, found):
        yield found


@pytest.fixture
def settings(installed_settings: Settings, redis: OneRedis) -> Settings:
    """The module's databases with a new Redis, which has no reports of other tests' clients."""
    return installed_settings.model_copy(update={"redis_url": redis.url})


@pytest.fixture
def neglected(stack: Stack) -> Iterator[Series]:
    """The lag of a replication slot without a replica."""
    with stack.postgres.connect("postgres") as connection, connection.cursor() as cursor:
        cursor.execute("SELECT pg_create_physical_replication_slot('neglected', true)")
        yield Series("replication_lag", "postgresql/main, slot neglected")
        drop = """SELECT pg_drop_replication_slot(slot_name) FROM pg_replication_slots
                  WHERE slot_name = 'neglected' AND NOT active"""
        wait_until(lambda: cursor.execute(drop) or cursor.rowcount, "its WAL sender to exit")


@contextmanager
def poller_of(settings: Settings) -> Iterator[Poller]:
    """Open a poller without a minimum interval."""
    with open_targets(settings, 0.0) as targets:
        yield Poller(targets, answer_seconds=30.0)


def beyond(poller: Poller) -> set[str]:
    poller.poll()
    return {name for name, _ in poller.state.alerts}


def value(poller: Poller, name: str, of: str = "") -> float:
    return poller.state.values[Series(name, of)]


def test_metrics_match_the_client_and_server_counters(settings: Settings, redis: OneRedis) -> None:
    async def use() -> float:
        async with client(settings) as access:
            await until_values_are_taken(access)
            await access.write("user_configurations", [configuration(f"u-{n}", v=n) for n in range(30)])
            for number in range(100):
                await access.get(PREFS.key(f"u-{number % 40}"))
            reads = {
                sample.labels["outcome"]: sample.value
                for family in access.metrics.reads.collect()
                for sample in family.samples
                if sample.name.endswith("_total") and sample.labels["kind"] == "prefs"
            }
            await access.watch.update()
        return sum(reads.get(name, 0) for name in ("hit", "cache", "stale")) / 100

    ratio = run(use())
    with poller_of(settings) as poller, Redis(port=redis.port) as bare:
        poller.poll()
        assert value(poller, "cache_hit_ratio") == pytest.approx(ratio)
        assert value(poller, "quarantined_units") == 0
        before = poller.state.now
        evicted = int(bare.info("stats")["evicted_keys"])
        bare.config_set("maxmemory", int(bare.info("memory")["used_memory"]) + 100_000)
        bare.config_set("maxmemory-policy", "allkeys-lru")
        for number in range(300):
            bare.set(f"filler:{number}", b"x" * 1000)
        least = int(bare.info("stats")["evicted_keys"]) - evicted
        poller.poll()
        most = int(bare.info("stats")["evicted_keys"]) - evicted  # a full server keeps evicting during the poll
        assert 0 < least <= round(value(poller, "eviction_rate") * (poller.state.now - before)) <= most
        assert value(poller, "cache_memory_utilization") > 0.85


@pytest.mark.slow
def test_slow_queries_and_the_p95_are_what_a_client_measured(settings: Settings) -> None:
    sleeps = [0.02] * 15 + [0.3] * 2 + [1.001, 2.0, 2.0]

    async def use() -> list[float]:
        took = []
        async with client(settings) as access:
            for seconds in sleeps:
                began = time.perf_counter()
                await access.hot.fetch("SELECT pg_sleep($1)", seconds, seconds=60)
                took.append(time.perf_counter() - began)
            await access.watch.update()
        return sorted(took)

    took = run(use())
    with poller_of(settings) as poller:
        poller.poll()
        # Both bounds are 3, unless the machine held up another query for a second.
        assert 3 <= value(poller, "slow_query_count") <= sum(seconds >= 1 for seconds in took)
        p95 = max(
            seconds for series, seconds in poller.state.values.items() if series.name == "query_execution_time_p95"
        )
        assert 0.9 * sleeps[18] <= p95 <= 1.1 * took[18]


@pytest.mark.slow
def test_each_alert_is_triggered_by_its_cause_and_resolves(settings: Settings, redis: OneRedis) -> None:
    async def use() -> None:
        async with client(settings) as access:
            for number in range(80):
                await access.get(PREFS.key(f"nobody-{number}"))
            await asyncio.gather(*(access.hot.fetch("SELECT pg_sleep(1.01)", seconds=60) for _ in range(11)))
            await access.watch.update()

    async def fail() -> None:
        away = settings.model_copy(update={"hot_pg_url": SecretStr("postgresql://u@127.0.0.1:1/x")})
        async with client(away) as access:
            for number in range(30):
                with suppress(errors.TransientError):
                    await access.get(PREFS.key(f"lost-{number}"))
            await access.watch.update()

    async def do_well() -> None:
        async with client(settings) as access:
            await until_values_are_taken(access)
            await access.write("user_configurations", [configuration("u-1", v=1)])
            for _ in range(1000):
                await access.get(PREFS.key("u-1"))
                await access.hot.fetch("SELECT 1", seconds=60)
            await access.watch.update()

    with poller_of(settings) as poller:
        # This machine's disk may be full, and other tests of this server leave unused slots.
        assert not beyond(poller) - {"StorageFills", "ReplicationLags"}, "quiet when nothing is wrong"
        with ExitStack() as until_end:
            for _ in range(145):
                until_end.enter_context(closing(psycopg2.connect(settings.hot_pg_url.get_secret_value())))
            assert "ConnectionPoolFills" in beyond(poller)
        wait_until(lambda: "ConnectionPoolFills" not in beyond(poller), "the connections to end")
        run(use())
        assert {"CacheHitRatioLow", "QueriesSlow", "SlowQueries"} <= beyond(poller)
        run(fail())
        assert "ErrorRateHigh" in beyond(poller)
        with Redis(port=redis.port) as bare:
            bare.config_set("maxmemory", int(bare.info("memory")["used_memory"] * 1.02))
            assert "CacheMemoryFills" in beyond(poller)
            bare.config_set("maxmemory", 1 << 30)
            assert "CacheMemoryFills" not in beyond(poller)
        run(do_well())
        assert not {"CacheHitRatioLow", "QueriesSlow", "ErrorRateHigh"} & beyond(poller)
        assert len(poller.state.values) < 100


def test_failed_calls_and_slow_queries_count_for_a_minute(redis: OneRedis) -> None:
    report = ClientReport({"timeout": 20}, times={f"{DATABASE} hot": {STEP_MAX: 11}})
    with closing(RedisCollector(redis.url, 30)) as collect, Redis(port=redis.port) as bare:
        bare.xadd(STREAM, {FIELD: report.text()}, id=f"{int(time.time() - 61) * 1000}-0")
        values = collect().values
        assert values[Series("cache_hit_ratio")] == values[Series("slow_query_count")] == 0
        assert Series("error_rate") not in values
        bare.xadd(STREAM, {FIELD: report.text()})
        values = collect().values
        assert (values[Series("slow_query_count")], values[Series("error_rate")]) == (11, 1)


@pytest.mark.slow
def test_hung_store_has_no_data_and_delays_no_other(settings: Settings, redis: OneRedis) -> None:
    with open_targets(settings, 0.0) as targets:
        poller = Poller(targets, answer_seconds=1.0)
        poller.poll()
        assert redis.process is not None
        redis.process.send_signal(signal.SIGSTOP)
        try:
            wait_until(lambda: poller.poll() or "redis" in poller.state.silent, "its silence to be seen")
            assert Series("cache_memory_utilization") not in poller.state.values
            assert Series("throughput_requests_per_second") not in poller.state.values, "no data is not zero"
            assert any(series.name == "connection_pool_utilization" for series in poller.state.values)
        finally:
            redis.process.send_signal(signal.SIGCONT)
        wait_until(lambda: poller.poll() or not poller.state.silent, "its answer")


def test_page_requires_the_login_and_a_loopback_host(settings: Settings) -> None:
    def get(path: str, **headers: str) -> tuple[int, str]:
        request = urllib.request.Request(f"http://127.0.0.1:{server.server_port}{path}", headers=headers)
        try:
            with urllib.request.urlopen(request, timeout=30) as answer:
                return answer.status, answer.read().decode()
        except urllib.error.HTTPError as refused:
            return refused.code, refused.read().decode()

    with poller_of(settings) as poller:
        poller.poll()
        with MonitorServer("127.0.0.1:0", poller, SecretStr("me:secret")) as server:
            import threading

            threading.Thread(target=server.serve_forever, daemon=True).start()
            known = {"Authorization": "Basic bWU6c2VjcmV0"}
            assert get("/")[0] == get("/metrics")[0] == 401
            assert get("/", Authorization="Basic bWU6b3RoZXI=")[0] == 401
            assert get("/", Host="evil.test", **known)[0] == 421
            status, page = get("/", **known)
            assert (status, "tiering" in page) == (200, True)
            families = {one.name: one for one in text_string_to_metric_families(get("/metrics", **known)[1])}
            assert families["tiering_connection_pool_utilization"].samples[0].value > 0
            assert sum(len(one.samples) for one in families.values()) < 100
            with pytest.raises(errors.SettingsError, match="in use"):
                MonitorServer(f"127.0.0.1:{server.server_port}", poller, LOGIN)
            address = f"http://127.0.0.1:{server.server_port}"
            assert check_monitor(address, SecretStr("me:secret")) == ""
            assert "401" in check_monitor(address, None)
            poller.state = replace(poller.state, now=poller.state.now - 3600)
            assert "has not polled" in check_monitor(address, SecretStr("me:secret"))
            server.shutdown()
        assert "is unreachable" in check_monitor(address, SecretStr("me:secret"))
    with pytest.raises(errors.SettingsError, match="the address is invalid"):
        MonitorServer("here", poller, LOGIN)


def test_silences_are_stored_in_the_database(settings: Settings) -> None:
    now = datetime.now(UTC)
    with closing(Postgres(settings.warm_pg_url, "warm")) as database:
        assert list_silences(database) == {}
        put_silence(database, "StorageFills", now + timedelta(hours=1), "a new disk comes", "test")
        put_silence(database, "SlowQueries", now - timedelta(hours=1), "over", "test")
        assert {name: reason for name, (_, reason) in list_silences(database).items()} == {
            "StorageFills": "a new disk comes"
        }


@pytest.mark.slow
def test_backup_and_drill_ages_are_reported(settings: Settings) -> None:
    now = datetime.now(UTC)
    columns = (
        "backup_id, store, source, kind, incarnation, began_at, ended_at, begins, ends, state, objects, size_bytes"
    )
    with closing(Postgres(settings.warm_pg_url, "warm")) as database, database.transaction("write", "it") as connection:
        for number, state in enumerate(("PROVEN", "UPLOADED", "FAILED"), 1):
            began = now - timedelta(hours=10 - number)
            row = (f"b{number}", "postgresql", "main", "full", "i", began, began, "0/1", "0/2", state, 1, 1)
            statement = f"INSERT INTO tiering.backup ({columns}, stored_bytes) VALUES ({'%s, ' * len(row)} 1)"
            execute(connection, statement, row)
    for number, has_passed in enumerate((True, False)):
        report = {"passed": has_passed, "began_at": (now - timedelta(days=3 - number)).isoformat()}
        store_record(open_vault(settings), signers_of(settings)[0], f"drill-{number}", report, None)
    with poller_of(settings) as poller:
        poller.poll()
        assert value(poller, "backup_age", "postgresql/main") == pytest.approx(8 * 3600, abs=600)
        assert value(poller, "proven_backup_age", "postgresql/main") == pytest.approx(9 * 3600, abs=600)
        assert value(poller, "drill_age") == pytest.approx(3 * 86_400, abs=600)


@pytest.mark.slow
@pytest.mark.skipif(os.geteuid() != 0, reason="mounting a small disk needs root")
def test_full_disk_triggers_an_alert_until_space_is_freed(settings: Settings, tmp_path: Path) -> None:
    subprocess.run(["mount", "-t", "tmpfs", "-o", "size=8m", "tmpfs", tmp_path], check=True)
    try:
        with poller_of(settings.model_copy(update={"scratch_dir": tmp_path})) as poller:
            key = "StorageFills", str(tmp_path)
            poller.poll()
            assert key not in poller.state.alerts
            (tmp_path / "export").write_bytes(bytes(7 << 20))
            poller.poll()
            assert key in poller.state.alerts
            (tmp_path / "export").unlink()
            poller.poll()
            assert key not in poller.state.alerts
    finally:
        subprocess.run(["umount", tmp_path], check=True)


@pytest.mark.slow
def test_disconnected_replica_lags_until_it_reconnects(settings: Settings, stack: Stack, neglected: Series) -> None:
    with poller_of(settings) as poller:
        poller.poll()
        first_lag = poller.state.values[neglected]
        poller.poll()
        assert 0 < first_lag < poller.state.values[neglected]
        url = stack.postgres.url("postgres")
        with closing(psycopg2.connect(url, connection_factory=PhysicalReplicationConnection)) as replica:
            with stack.postgres.connect("postgres") as connection, connection.cursor() as cursor:
                cursor.execute("SELECT pg_current_wal_lsn()")
                here = cursor.fetchall()[0][0]
            replica.cursor().start_replication("neglected", REPLICATION_PHYSICAL, here)
            poller.poll()
            assert neglected not in poller.state.values
