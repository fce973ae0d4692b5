"""Keep the cache keys of a write fenced while its outcome is unknown, because it may still commit.

The server's statement timeout does not bound such a write. Its packets can be delayed, and its commit can wait for a
synchronous replica. A reader would cache the old value in the meantime, and nothing would remove it after the commit.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Awaitable, Callable
from contextlib import suppress

from tiering import errors
from tiering.access.stores.cache.entries import FENCE_SECONDS
from tiering.access.stores.postgres import AsyncPostgres

POLL_SECONDS = 2.0

IN_FLIGHT_SECONDS = 120.0
"""How long the keys stay fenced if the write cannot be watched. Linux retransmits for about 100 s after a close."""

# Behind a pooler, the process ID is not the server's, so the client's older write transactions count too.
_IS_RUNNING = """SELECT FROM pg_stat_activity WHERE usename = session_user AND pid <> pg_backend_pid()
                 AND application_name = current_setting('application_name')
                 AND (pid = $1 OR (backend_xid IS NOT NULL AND xact_start < now() - $2 * interval '1 second'))"""

Fence = Callable[[float], Awaitable[object]]
"""A function that fences a write's keys for a number of seconds."""


class UnknownWrites:
    """Renews the fences of the writes that have timed out, were cancelled or lost their connection."""

    def __init__(self, hot: AsyncPostgres) -> None:
        self._hot = hot
        self._fences: dict[asyncio.Task[None], Fence] = {}

    def watch(self, fence: Fence, backend_pid: int | None) -> None:
        """Fence a write's keys until its PostgreSQL backend has ended. A write to MongoDB has no `backend_pid`."""
        renewal = _fence_in_flight(fence) if backend_pid is None else self._fence_while_running(fence, backend_pid)
        task = asyncio.get_running_loop().create_task(renewal)
        self._fences[task] = fence
        task.add_done_callback(self._fences.pop)

    async def _fence_while_running(self, fence: Fence, backend_pid: int) -> None:
        failed_at = time.monotonic()
        while True:
            await asyncio.sleep(POLL_SECONDS)
            with suppress(errors.TieringError):  # without an answer, the write may be running
                age = time.monotonic() - failed_at
                if not await self._hot.fetch(_IS_RUNNING, backend_pid, age, seconds=POLL_SECONDS, subject="sessions"):
                    return
            with suppress(errors.StoreUnavailable):  # the ledger is down too, so nobody trusts the cache
                await fence(FENCE_SECONDS)

    async def close(self) -> None:
        """Stop watching, and renew each fence a last time."""
        fences = dict(self._fences)
        for task in fences:
            task.cancel()
        await asyncio.gather(*map(_fence_in_flight, fences.values()))


async def _fence_in_flight(fence: Fence) -> None:
    with suppress(errors.StoreUnavailable):
        await fence(IN_FLIGHT_SECONDS)
