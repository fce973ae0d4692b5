"""Tell the model of pre-loading what is read: counted in memory, sent once a minute, dropped where Redis is away.

A read adds one to a number in memory. Only kinds of keys that name no person are counted, only where there was a value,
and a reader is a random number that Redis alone can match to a user, for READER.seconds at most.
Does not: ever raise, wait or use the network while somebody reads.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import secrets
import time
from collections.abc import Iterator
from contextvars import ContextVar

from tiering import errors
from tiering.access.plan.keys import READER, SHARED, SUMMARY, Key
from tiering.access.stores.cache.client import Cache
from tiering.stores.redis.reads import ENTRIES_MAX, FIELD, STREAM, pack

log = logging.getLogger(__name__)

SHIP_SECONDS = 60.0
PAIRS_MAX = 5000
"""Of a minute so many pairs of key and reader are counted; others are not."""

READERS_MAX = 10_000
CLOSE_SECONDS = 0.3

_reader: ContextVar[str | None] = ContextVar("reader", default="")


@contextlib.contextmanager
def reading_as(user_id: str | None) -> Iterator[None]:
    """Say for whom a task reads, as long as the `with` lasts. Else it is the desk.

    None: for nobody. Who fills the cache must not be counted, or the model would learn from itself.
    """
    token = _reader.set(user_id)
    try:
        yield
    finally:
        _reader.reset(token)


class ReadLog:
    """What one client read since the last minute. Belongs to one event loop."""

    def __init__(self, cache: Cache) -> None:
        self._cache = cache
        self._counts: dict[tuple[str, str], int] = {}
        self.symbol_reads: dict[str, int] = {}
        """Symbol → reads, since they were last counted as heat (access/watch.py)."""

        self._numbers: dict[str, int] = {"": 0}
        self._task: asyncio.Task[None] | None = None

    def note(self, key: Key) -> None:
        """Count a read that was answered with a value."""
        reader = _reader.get()
        if key.kind.name in SHARED and reader is not None:
            if key.kind is not SUMMARY:
                self.symbol_reads[key.parts[0]] = self.symbol_reads.get(key.parts[0], 0) + 1
            pair, counts = (key.text, reader), self._counts
            if pair in counts or len(counts) < PAIRS_MAX:
                counts[pair] = counts.get(pair, 0) + 1

    def start(self) -> None:
        """Begin to ship."""
        self._task = asyncio.get_running_loop().create_task(self._go_on())

    async def _go_on(self) -> None:
        while True:
            await asyncio.sleep(SHIP_SECONDS)
            await self.ship()

    async def ship(self) -> bool:
        """Hand over what was counted; tell whether Redis took it. What it does not take is lost."""
        counts, self._counts = self._counts, {}
        if not counts:
            return True
        try:
            numbers = {name: await self._number(name) for name in {name for _, name in counts}}
            reads = {(text, numbers[name]): count for (text, name), count in counts.items()}
            entry = await asyncio.to_thread(pack, round(time.time() - SHIP_SECONDS / 2), reads)
            await self._cache.append(STREAM, FIELD, entry, ENTRIES_MAX)
        except errors.TieringError as exc:
            log.info("the reads of a minute are not logged: %s", exc)
            return False
        return True

    async def _number(self, name: str) -> int:
        """The number that stands for a user: drawn once, and the same in every process until Redis forgets it."""
        if name not in self._numbers:
            if len(self._numbers) >= READERS_MAX:
                self._numbers = {"": 0}
            drawn = str(1 + secrets.randbits(62)).encode()
            stands = await self._cache.agree(READER.key(name).text, drawn, READER.seconds)
            self._numbers[name] = int(stands)
        return self._numbers[name]

    async def close(self) -> None:
        """Ship what is left, if that takes no time."""
        if self._task is not None:
            self._task.cancel()
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(CLOSE_SECONDS):
                    await self.ship()
