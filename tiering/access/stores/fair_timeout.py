"""A timeout for remote calls that does not count the time during which this process was stalled.

A timer that fires late means that the event loop was busy, and the reply may be waiting unread. The deadline is then
extended by GRACE_SECONDS, until the timer fires on time or LIMIT_SECONDS have passed.

`asyncio.timeout` is not good enough here. When 10,000 callers wake in one loop iteration, most of them time out only
because the other callers used up the time, and handling each timeout costs more than handling the reply. Do not use
this timeout to limit local work.
"""

from __future__ import annotations

import asyncio
from types import TracebackType

LATE_SECONDS = 0.01
GRACE_SECONDS = 0.02
LIMIT_SECONDS = 10.0


class FairTimeout:
    """Like `asyncio.timeout(seconds)`, but tolerant of event loop stalls."""

    __slots__ = ("_due", "_limit", "_loop", "_seconds", "_timeout", "_timer")

    def __init__(self, seconds: float) -> None:
        self._seconds = seconds

    async def __aenter__(self) -> None:
        """Start the timer."""
        self._loop = asyncio.get_running_loop()
        self._timeout = asyncio.timeout(None)
        await self._timeout.__aenter__()
        self._due = self._loop.time() + self._seconds
        self._limit = self._due + LIMIT_SECONDS
        self._timer = self._loop.call_at(self._due, self._on_timer)

    def _on_timer(self) -> None:
        now = self._loop.time()
        if now - self._due > LATE_SECONDS and now < self._limit:
            self._due = now + GRACE_SECONDS
            self._timer = self._loop.call_at(self._due, self._on_timer)
        else:
            self._timeout.reschedule(now)

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        """Cancel the timer, and raise TimeoutError if it expired."""
        self._timer.cancel()
        await self._timeout.__aexit__(kind, error, trace)
