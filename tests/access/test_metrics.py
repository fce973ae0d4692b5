"""The client's Prometheus metrics and OpenTelemetry spans."""

from __future__ import annotations

import math
from collections.abc import Iterator
from datetime import UTC, datetime, timedelta
from pathlib import Path

import pytest
from opentelemetry import trace
from opentelemetry.sdk.trace import TracerProvider
from opentelemetry.sdk.trace.export import SimpleSpanProcessor
from opentelemetry.sdk.trace.export.in_memory_span_exporter import InMemorySpanExporter
from redis import Redis

from tests.support.difficult import covers
from tests.support.setups.access_client import (
    TODAY,
    OneRedis,
    bar,
    client,
    installed,
    one_redis,
    run,
    until_values_are_taken,
)
from tiering import errors
from tiering.access import PREFS, QUOTE, Access
from tiering.access.watch import HEAT_NAME
from tiering.settings import Settings
from tiering.stores.redis.heat import HeatCounters


@pytest.fixture
def redis() -> Iterator[OneRedis]:
    with one_redis() as running:
        yield running


@pytest.fixture
def settings(fresh_settings: Settings, redis: OneRedis, tmp_path: Path) -> Iterator[Settings]:
    with installed(fresh_settings, tmp_path / "journal", redis.url) as (_, found):
        yield found


async def use(access: Access) -> None:
    """Write and read on every path except the cold one."""
    await access.write("market_bars", [bar("600519", 1)])
    await access.write("market_bars", [bar("600519", minute) for minute in range(2, 30)], mode="analytical")
    assert await access.flush(60)
    for _ in range(3):
        assert await access.get(QUOTE.key("600519", "CN"))
    await access.read("market_bars", TODAY - timedelta(hours=2), TODAY, where={"symbol": "600519"})


def test_every_path_has_its_histogram_and_evictions_are_counted(settings: Settings, redis: OneRedis) -> None:
    async def work() -> None:
        async with client(settings) as access:
            await until_values_are_taken(access)
            await use(access)
            await access.watch.update()
            heat = HeatCounters(redis.url, timeout_seconds=10)
            assert heat.read(HEAT_NAME, datetime.now(UTC)).symbols == {
                "600519": pytest.approx(3 * math.log(2), rel=0.01)
            }
            heat.close()
            with Redis(port=redis.port) as bare:
                bare.config_set("maxmemory", int(bare.info("memory")["used_memory"]) + 100_000)
                bare.config_set("maxmemory-policy", "allkeys-lru")
                for number in range(300):
                    bare.set(f"filler:{number}", b"x" * 1000)
                evicted = int(bare.info("stats")["evicted_keys"])
            await access.watch.update()
            value = access.metrics.registry.get_sample_value
            for path in ("hot", "warm", "real_time", "analytical"):
                assert value("tiering_access_seconds_count", {"path": path}), path
            assert value("tiering_access_evicted_keys") == evicted > 0
            assert value("tiering_access_used_bytes")
            assert value("tiering_access_reads_total", {"kind": "quote", "outcome": "hit"}) == 2
            assert value("tiering_access_journal_rows") == 0
            assert value("tiering_access_breaker", {"store": f"Redis 127.0.0.1:{redis.port}"}) == 0

    run(work())


@pytest.mark.slow
@covers("tiering/access/tracing.py:call")
def test_spans_record_operations_but_no_secrets(settings: Settings) -> None:
    spans = InMemorySpanExporter()
    provider = TracerProvider()
    provider.add_span_processor(SimpleSpanProcessor(spans))
    trace.set_tracer_provider(provider)

    async def work() -> None:
        async with client(settings.model_copy(update={"traces": True})) as access:
            await use(access)
            with pytest.raises(errors.PermanentError):
                await access.put(key=PREFS.key("u-secret"), value=1)

    run(work())
    told = [(span.name, dict(span.attributes or {})) for span in spans.get_finished_spans()]
    assert ("tiering.get", {"tiering.kind": "quote"}) in told
    assert ("tiering.write", {"tiering.dataset": "market_bars"}) in told
    assert ("tiering.put", {"tiering.kind": "prefs", "error.type": "PermanentError"}) in told
    assert "u-secret" not in str([span.to_json() for span in spans.get_finished_spans()])
