"""Heat counters on a cluster and a standalone server: exact decay, no lost counts, bounded memory, no blocking."""

from __future__ import annotations

import math
import random
import secrets
import signal
import socket
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from datetime import UTC, datetime, timedelta
from pathlib import Path

import pytest
from pydantic import SecretStr
from redis import Redis, RedisCluster
from redis.exceptions import RedisError

from tests.support.growth import calls
from tests.support.seeds import choose_seed
from tests.support.wait import wait_until
from tiering import errors
from tiering.embedded import Stack
from tiering.embedded.binaries import find_redis_server
from tiering.embedded.ports import choose_port
from tiering.embedded.processes import ServerCommand, bare_environment, spawn, stop_process
from tiering.model import Heat
from tiering.stores.redis import heat as module
from tiering.stores.redis.heat import HeatCounters, HeatTouch

NOW = datetime(2026, 7, 1, 12, tzinfo=UTC)
HOUR = timedelta(hours=1)
DAY = timedelta(days=1)
UNIT = datetime(2026, 6, 25, tzinfo=UTC)
LN2 = math.log(2)
EPOCH = module.EPOCH_HALF_LIVES * DAY


@pytest.fixture(scope="module")
def counters(redis_url: SecretStr) -> Iterator[HeatCounters]:
    """Counters on the cluster, with a timeout that suits a busy machine."""
    made = HeatCounters(redis_url, timeout_seconds=10)
    yield made
    made.close()


@pytest.fixture
def name() -> str:
    """A dataset that no other test counts."""
    return f"bars_{secrets.token_hex(4)}"


def test_an_access_decays_by_half_each_half_life_exactly(counters: HeatCounters, name: str) -> None:
    counters.record(HeatTouch(name, NOW, weight=1000))
    for days in (0, 1, 2, 7, 20):
        read = counters.read(name, NOW + days * DAY)
        assert read.dataset == pytest.approx(1000 * LN2 / 2**days, rel=1e-12)
    assert read.since == NOW


def test_a_steady_rate_is_read_as_that_rate(counters: HeatCounters, name: str) -> None:
    for hour in range(24 * 14):
        counters.record(HeatTouch(name, NOW + hour * HOUR, [UNIT], ["AAPL"], weight=5))
    # Read half an hour after the last access, midway between two accesses.
    read = counters.read(name, NOW + (24 * 14 - 0.5) * HOUR)
    assert read.dataset == pytest.approx(120, rel=1e-3)
    assert read.units == {UNIT: pytest.approx(120, rel=1e-3)}
    assert read.symbols == {"AAPL": pytest.approx(120, rel=1e-3)}


def test_counts_match_the_reference_sum_in_any_order_and_across_epochs(counters: HeatCounters, name: str) -> None:
    seed = choose_seed()
    dice = random.Random(seed)
    accesses = [(NOW - dice.random() * 40 * DAY, dice.choice([1, 2, 0.5])) for _ in range(300)]
    for at, weight in accesses:
        counters.record(HeatTouch(name, at, weight=weight))
    for later in (timedelta(), 3 * HOUR, 11 * DAY):
        now = NOW + later
        # Only the current epoch of 32 half-lives and the previous one are read. Older counts weigh 2^-32 or less.
        oldest = (now.timestamp() // EPOCH.total_seconds() - 1) * EPOCH.total_seconds()
        weights = [(at.timestamp() >= oldest, w * 2 ** ((at - now) / DAY) * LN2) for at, w in accesses]
        assert all(kept or weight < 2**-32 * 2 for kept, weight in weights)
        expected = math.fsum(weight for kept, weight in weights if kept)
        assert counters.read(name, now).dataset == pytest.approx(expected, rel=1e-12)


def test_another_half_life_is_respected(redis_url: SecretStr, name: str) -> None:
    slow = HeatCounters(redis_url, half_life=7 * DAY, timeout_seconds=10)
    slow.record(HeatTouch(name, NOW, weight=70))
    assert slow.read(name, NOW + 7 * DAY).dataset == pytest.approx(70 / 2 * LN2 / 7)
    slow.close()


def test_start_of_counting_is_kept_across_epochs(counters: HeatCounters, name: str) -> None:
    assert counters.read(name, NOW) == Heat()
    for days in (0, 20, 40, 60):
        counters.record(HeatTouch(name, NOW + days * DAY))
    assert counters.read(name, NOW + 61 * DAY).since == NOW
    assert counters.read(name, NOW + 200 * DAY) == Heat()


@pytest.mark.slow
def test_concurrent_recorders_lose_nothing(redis_url: SecretStr, name: str) -> None:
    units = [UNIT + day * DAY for day in range(3)]

    def recorder(number: int) -> None:
        own = HeatCounters(redis_url, timeout_seconds=30)
        for index in range(200):
            own.record(HeatTouch(name, NOW, [units[index % 3]], [f"S{number}", "ALL"]))
        own.close()

    with ThreadPoolExecutor(8) as pool:
        list(pool.map(recorder, range(8)))
    reader = HeatCounters(redis_url, timeout_seconds=10)
    read = reader.read(name, NOW)
    reader.close()
    assert read.dataset / LN2 == pytest.approx(1600, rel=1e-9)
    assert sum(read.units.values()) / LN2 == pytest.approx(1600, rel=1e-9)
    assert read.symbols["ALL"] / LN2 == pytest.approx(1600, rel=1e-9)
    assert [read.symbols[f"S{number}"] / LN2 for number in range(8)] == [pytest.approx(200, rel=1e-9)] * 8


@pytest.mark.slow
def test_memory_is_bounded_and_every_key_expires(counters: HeatCounters, redis_url: SecretStr, name: str) -> None:
    many = [f"S{number}" for number in range(module.FIELDS_MAX // 5)]
    for part in range(6):
        counters.record(HeatTouch(name, NOW, symbols=[f"{part}{symbol}" for symbol in many]))
    counters.record(HeatTouch(name, NOW, symbols=["0S1", "new"]))
    read = counters.read(name, NOW)
    assert len(read.symbols) <= module.FIELDS_MAX
    assert read.symbols["0S1"] / LN2 == pytest.approx(2)
    assert "new" not in read.symbols
    assert read.dataset / LN2 == pytest.approx(7)
    with RedisCluster.from_url(redis_url.get_secret_value()) as cluster:
        keys = list(cluster.scan_iter(match=f"tiering:heat:{{{name}}}:*"))
        sizes = [cluster.memory_usage(key) for key in keys]
        print(f"{len(read.symbols)} fields take {sum(sizes):,} bytes")
        assert keys
        assert all(0 < cluster.ttl(key) <= 64 * 86400 for key in keys)
        assert sum(sizes) < 8_000_000
        cluster.delete(*keys)


def test_names_round_trip(counters: HeatCounters, name: str) -> None:
    odd = ["600519.SH", "^GSPC", "BRK.B", "腾讯", "a b:c{d}", ""]
    before_1970 = datetime(1969, 12, 31, tzinfo=UTC)
    counters.record(HeatTouch(name, NOW, [before_1970, UNIT], odd))
    read = counters.read(name, NOW)
    assert set(read.symbols) == set(odd)
    assert set(read.units) == {before_1970, UNIT}


@pytest.mark.parametrize("weight", [0, -1, math.nan, math.inf])
def test_weight_must_be_positive(counters: HeatCounters, weight: float) -> None:
    with pytest.raises(ValueError, match="weight"):
        counters.record(HeatTouch("bars", NOW, weight=weight))


def test_standalone_server_works(tmp_path: Path, name: str) -> None:
    port = choose_port(set())
    arguments = [find_redis_server(), "--port", str(port), "--bind", "127.0.0.1", "--save", "", "--dir", str(tmp_path)]
    process = spawn(ServerCommand("redis", arguments, tmp_path / "log", bare_environment(tmp_path)))
    try:
        with Redis(port=port) as waiting:
            wait_until(lambda: answers(waiting), "redis")
        single = HeatCounters(SecretStr(f"redis://127.0.0.1:{port}/0"), timeout_seconds=10)
        single.record(HeatTouch(name, NOW, [UNIT], ["AAPL"]))
        assert single.read(name, NOW + DAY).units == {UNIT: pytest.approx(LN2 / 2)}
        single.close()
    finally:
        stop_process(process, signal.SIGTERM, 10.0)


def answers(server: Redis) -> bool:
    try:
        return bool(server.ping())
    except RedisError:
        return False


# -- never blocking --------------------------------------------------------------------------------------------


def test_touches_are_counted_from_another_thread(redis_url: SecretStr, name: str) -> None:
    counters = HeatCounters(redis_url, timeout_seconds=10)
    for _ in range(50):
        counters.touch(name, NOW, [UNIT], ["AAPL"])
    assert counters.flush(30)
    assert counters.read(name, NOW).dataset / LN2 == pytest.approx(50)
    counters.close()


def test_without_redis_read_raises_and_touch_does_nothing() -> None:
    counters = HeatCounters(None)
    with pytest.raises(errors.StoreUnavailable, match="TIERING_REDIS_URL is not set"):
        counters.read("bars", NOW)
    counters.touch("bars", NOW)
    assert counters.flush(0)
    counters.close()


def test_unresponsive_server_does_not_delay_touch() -> None:
    with ThreadPoolExecutor(1) as pool, socket.socket() as deaf:
        deaf.bind(("127.0.0.1", 0))
        deaf.listen()
        url = SecretStr(f"redis://127.0.0.1:{deaf.getsockname()[1]}/0")
        counters = HeatCounters(url, timeout_seconds=DAY.total_seconds(), rest_seconds=60)

        def touch_and_close() -> None:
            for _ in range(5000):
                counters.touch("bars", NOW, [UNIT])
            counters.close()

        touching = pool.submit(touch_and_close)
        wait_until(touching.done, "touch and close return without the server")
        touching.result()
        assert not counters.flush(0), "the first access still waits for the server"
    with pytest.raises(errors.StoreUnavailable):
        counters.read("bars", NOW)


def test_a_malformed_touch_is_not_counted_and_the_next_one_is(redis_url: SecretStr, name: str) -> None:
    counters = HeatCounters(redis_url, timeout_seconds=10, rest_seconds=0)
    counters.touch(name, datetime(2026, 7, 1))  # noqa: DTZ001
    assert counters.flush(30)
    counters.touch(name, NOW)
    assert counters.flush(30)
    assert counters.read(name, NOW).dataset / LN2 == pytest.approx(1)
    counters.close()


def test_wrong_password_is_reported_but_not_shown(redis_url: SecretStr) -> None:
    _, _, place = redis_url.get_secret_value().rpartition("@")
    counters = HeatCounters(SecretStr(f"redis://:s3cret@{place}"), timeout_seconds=10)
    with pytest.raises(errors.AccessDenied) as caught:
        counters.read("bars", NOW)
    assert "s3cret" not in str(caught.value)
    with pytest.raises(errors.SettingsError, match="malformed") as refused:
        HeatCounters(SecretStr("rediss3cret://:s3cret@host")).read("bars", NOW)
    assert "s3cret" not in str(refused.value)


@pytest.mark.slow
def test_counting_resumes_after_the_cluster_restarts(stack_directory: Path, name: str) -> None:
    with Stack(stack_directory / "redis-killed", services={"redis"}) as own:
        counters = HeatCounters(SecretStr(own.redis.url), timeout_seconds=5, rest_seconds=0)
        counters.record(HeatTouch(name, NOW))
        own.kill("redis")
        with pytest.raises(errors.StoreUnavailable):
            counters.read(name, NOW)
        with pytest.raises(errors.StoreUnavailable):
            counters.record(HeatTouch(name, NOW))
        own.restart("redis")

        def is_counted() -> bool:
            try:
                counters.record(HeatTouch(name, NOW))
            except errors.StoreUnavailable:
                return False
            return True

        wait_until(is_counted, "the cluster counts again")
        assert counters.read(name, NOW).dataset / LN2 >= 1
        counters.close()


@pytest.mark.slow
def test_recording_four_counters_takes_one_request(counters: HeatCounters, name: str) -> None:
    touch = HeatTouch(name, NOW, [UNIT], ["AAPL", "MSFT"])
    counters.record(touch)  # connects
    assert calls(lambda: counters.record(touch), "send_packed_command") == 1
