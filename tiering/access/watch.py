"""The client's background task, which updates server metrics and publishes read and call counts to Redis."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Callable
from datetime import UTC, datetime

from tiering import errors
from tiering.access.metrics import CallCounter, ClientMetrics
from tiering.access.plan.reports import FIELD, LENGTH_MAX, STREAM
from tiering.access.stores.cache.client import CacheClient
from tiering.access.stores.cache.memory import read_memory
from tiering.stores.redis.heat import HeatCounters, HeatTouch

SECONDS = 10.0
CLOSE_SECONDS = 0.2

HEAT_NAME = "access"
"""The name under which reads by cache key are counted, per symbol, in Redis.

These counts are separate from the datasets' read counts, which decide when data moves between tiers: a read of the
latest price says nothing about last year's bars.
"""


class Watch:
    """Periodically updates the client's metrics and publishes its read and call counts to Redis.

    The counts are published every SECONDS and once more on close, which clears `symbol_reads`. Bound to one event loop.
    """

    def __init__(
        self,
        observe: Callable[[], None],
        symbol_reads: dict[str, int],
        cache: CacheClient,
        metrics: ClientMetrics,
        calls: CallCounter,
    ) -> None:
        self._observe = observe
        self._symbol_reads = symbol_reads
        self._cache = cache
        self._metrics = metrics
        self._calls = calls
        self._heat = HeatCounters(None)
        self._task: asyncio.Task[None] | None = None

    def start(self) -> None:
        """Start the task."""
        self._task = asyncio.get_running_loop().create_task(self._run())

    async def _run(self) -> None:
        while True:
            await asyncio.sleep(SECONDS)
            await self.update()

    async def update(self) -> None:
        """Refresh the metrics and publish the counts once.

        An unavailable server is skipped silently, because its circuit breaker's metric shows the failure.
        """
        self._observe()
        with contextlib.suppress(errors.TieringError):
            await self._publish_counts()
            servers = await read_memory(self._cache, with_idle=False)
            self._metrics.evicted.set(sum(server.evicted_keys for server in servers))
            self._metrics.used_bytes.set(sum(server.used_bytes for server in servers))

    async def _publish_counts(self) -> None:
        if report := self._calls.take_report():
            await self._cache.append(STREAM, FIELD, report.text().encode(), LENGTH_MAX)
        symbol_reads = dict(self._symbol_reads)
        self._symbol_reads.clear()
        if symbol_reads:
            command = self._heat.command(
                HeatTouch(HEAT_NAME, datetime.now(UTC), symbols=symbol_reads, weight=sum(symbol_reads.values()))
            )
            server = await self._cache.master_of(command[3])
            await server.call(*command)

    async def close(self) -> None:
        """Stop, and publish the remaining counts if that takes at most CLOSE_SECONDS."""
        if self._task is not None:
            self._task.cancel()
            with contextlib.suppress(errors.TieringError, TimeoutError):
                async with asyncio.timeout(CLOSE_SECONDS):
                    await self._publish_counts()
