"""Let concurrent callers share one database query for a cache key (single flight), without returning stale data.

No caller gets a value that is older than its request:

- A caller that arrived before the query was sent gets the query's result. This holds even if the query has finished by
  the time the caller joins, because a busy machine can process the reply to the caller's Redis GET that late.
- A caller that arrived later waits for a check that the result is still *current*, meaning that nothing was written
  since before the query. The reader's lease on the cache key proves this.
- Callers that join after that check share the next query.

As a result, 10,000 simultaneous misses cost one query under any load, with or without a cache.
"""

from __future__ import annotations

import asyncio
import math
import time
from collections import deque
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from typing import Any

from tiering.errors import TieringError

KEPT_SECONDS = 2.0
"""How long an uncached result is kept for late callers. Longer than any cache read."""

KEPT_MAX = 1000
LATE_SECONDS = 0.1

HUNG_SECONDS = 5.0
HUNG_SECONDS_MAX = 60.0
"""The initial and maximum time after which a running load counts as hung and is replaced.

A load always gets at least its first caller's timeout. Each replacement gets twice as long, up to the maximum, so that
a load that is merely slow finishes in the end.
"""


@dataclass(frozen=True, slots=True)
class LoadResult:
    """The result of loading a value from the database after a cache miss.

    Attributes:
        is_current: Whether the database is known to have had the same value at the end of the load.
        source: Where the value came from, as a label for metrics.
    """

    value: Any
    is_current: bool
    source: str = "database"


class SharedLoad:
    """A running database load whose result several callers share.

    New callers can join it until it starts to check whether its result is still current.
    """

    __slots__ = (
        "_is_abandoned",
        "_waiting",
        "began_at",
        "is_joinable",
        "loaded",
        "next_load",
        "queried_at",
        "seconds",
        "task",
    )

    def __init__(self, loaded: asyncio.Future[LoadResult], seconds: float) -> None:
        self.began_at = time.monotonic()
        self.seconds = seconds
        self._is_abandoned = False
        self._waiting = 0
        self.is_joinable = True
        self.queried_at = math.inf
        self.loaded = loaded
        self.task: asyncio.Task[LoadResult]
        self.next_load: SharedLoad | None = None

    def note_query(self, now: float) -> None:
        """Record when the query starts. Callers that arrived earlier may use the result even if it is not current."""
        self.queried_at = now

    def publish(self, value: Any) -> None:
        """Give the value to the callers that arrived before the query, and stop accepting new callers.

        The next step checks that the value is still current, and that check would not be valid for callers that arrive
        after it has begun.
        """
        self.is_joinable = False
        if not self.loaded.done():
            self.loaded.set_result(LoadResult(value, is_current=False))

    async def wait(self) -> LoadResult:
        """Wait for the value."""
        self._waiting += 1
        try:
            return await asyncio.shield(self.loaded)
        finally:
            self._waiting -= 1
            if self._is_abandoned:
                self.abandon()

    def abandon(self) -> None:
        """Cancel the load as soon as no caller waits for it."""
        self._is_abandoned = True
        if not self._waiting and not self.loaded.done():
            self.task.cancel()


class SharedLoads:
    """Tracks the running database loads by name, so that callers can share them. Bound to one event loop."""

    def __init__(self) -> None:
        self._running: dict[str, SharedLoad] = {}
        self._finished: dict[str, SharedLoad] = {}
        self._finished_order: deque[tuple[float, str, SharedLoad]] = deque()
        self._sweeper: asyncio.TimerHandle | None = None

    async def share(
        self, name: str, load: Callable[[SharedLoad], Awaitable[LoadResult]], requested_at: float, budget: float = 0.0
    ) -> LoadResult | None:
        """Start a load or join a running one. Errors are shared too. Cancelling a caller does not cancel the load.

        Args:
            name: A text that identifies the value, such as its cache key.
            load: The function that loads the value. It must call `SharedLoad.note_query` before it queries the
                database, and `SharedLoad.publish` if it has a value but does not know yet whether that is current.
            requested_at: When the caller arrived, by the monotonic clock.
            budget: How long the caller waits, in seconds.

        Returns:
            The result, or None if it was too late to join the running load. The caller should then read the cache
            again.
        """
        shared = self._running.get(name)
        seconds = max(budget, HUNG_SECONDS)
        if shared is not None and not shared.loaded.done() and requested_at > shared.began_at + shared.seconds:
            self.abandon(name)
            seconds = max(seconds, min(2 * shared.seconds, HUNG_SECONDS_MAX))
            shared = None
        if shared is None:
            finished = self._finished.get(name)
            if finished is not None and requested_at < finished.queried_at:
                return finished.loaded.result()
            return await self._start_load(name, load, seconds).wait()
        was_joinable = shared.is_joinable
        result: LoadResult | None = None
        try:
            result = await shared.wait()
            if requested_at < shared.queried_at:
                return result
            result = await asyncio.shield(shared.task)
        except TieringError:
            if requested_at < shared.queried_at:
                raise
        if result is not None and result.is_current:
            return result if was_joinable else None
        # The query started before this caller arrived. All such callers share the next load.
        if shared.next_load is None or shared.next_load.task.cancelling():
            running = self._running.get(name, shared)  # a finished load is listed until its callback has run
            shared.next_load = self._start_load(name, load, seconds) if running is shared else running
        return await shared.next_load.wait()

    def abandon(self, name: str) -> None:
        """Make later callers start a new load for `name`. Callers already waiting still get the old load's result."""
        if (shared := self._running.pop(name, None)) is not None:
            shared.abandon()

    def _start_load(self, name: str, load: Callable[[SharedLoad], Awaitable[LoadResult]], seconds: float) -> SharedLoad:
        loop = asyncio.get_running_loop()
        shared = self._running[name] = SharedLoad(loop.create_future(), seconds)

        async def run() -> LoadResult:
            try:
                result = await load(shared)
            except asyncio.CancelledError:
                shared.loaded.cancel()
                raise
            except BaseException as exc:
                if not shared.loaded.done():
                    shared.loaded.set_exception(exc)
                raise
            if not shared.loaded.done():
                shared.loaded.set_result(result)
            return result

        def on_done(task: asyncio.Task[LoadResult]) -> None:
            if self._running.get(name) is shared:
                del self._running[name]
            # Mark the exception as retrieved, in case no caller is waiting any more.
            if task.cancelled():
                shared.loaded.cancel()
            elif task.exception() is not None:
                shared.loaded.exception()
            elif not task.result().is_current:
                self._keep_result(name, shared)

        shared.task = loop.create_task(run())
        shared.task.add_done_callback(on_done)
        return shared

    # -- finished loads ------------------------------------------------------------------------------------

    def _keep_result(self, name: str, shared: SharedLoad) -> None:
        """Briefly keep the result of a finished database query that was not stored in Redis.

        Callers that arrived before the query was sent, but ask for its result only afterwards, can then still use it.
        """
        loop = asyncio.get_running_loop()
        self._finished[name] = shared
        self._finished_order.append((loop.time(), name, shared))
        if len(self._finished_order) > KEPT_MAX:
            self._drop_oldest()
        if self._sweeper is None:
            self._sweeper = loop.call_later(KEPT_SECONDS, self._sweep, loop.time() + KEPT_SECONDS)

    def _drop_oldest(self) -> None:
        _, name, shared = self._finished_order.popleft()
        if self._finished.get(name) is shared:
            del self._finished[name]

    def _sweep(self, due: float) -> None:
        loop = asyncio.get_running_loop()
        now = loop.time()
        self._sweeper = None
        # If this timer fired late, the loop is busy and callers are late too, so keep the results.
        while now - due < LATE_SECONDS and self._finished_order and now - self._finished_order[0][0] >= KEPT_SECONDS:
            self._drop_oldest()
        if self._finished_order:
            self._sweeper = loop.call_later(KEPT_SECONDS / 4, self._sweep, now + KEPT_SECONDS / 4)

    async def close(self, seconds: float) -> None:
        """Let loads that have a result fill the cache, and cancel the others."""
        loads = list(self._running.values())
        for shared in loads:
            if not shared.loaded.done():
                shared.task.cancel()
        if loads:
            await asyncio.wait([shared.task for shared in loads], timeout=seconds)
        for shared in loads:
            shared.task.cancel()
        if self._sweeper is not None:
            self._sweeper.cancel()
        self._finished_order.clear()
        self._finished.clear()
