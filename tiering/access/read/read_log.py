"""Log which cache keys are read, as training data for the model that predicts reads.

Reads are counted in memory, and the counts are sent to Redis once a minute. Counting a read never raises, blocks or
uses the network, and the counts are dropped if Redis is down. Only reads that return a value are counted, and only for
kinds of keys that identify no person. Each reader is logged as a random number that only Redis can link to a user, for
at most READER.seconds.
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
from tiering.access.plan.keys import READER, SHARED_KINDS, SUMMARY, Key
from tiering.access.stores.cache.client import CacheClient
from tiering.stores.redis.reads import ENTRIES_MAX, FIELD, STREAM, encode_entry

log = logging.getLogger(__name__)

SHIP_SECONDS = 60.0
PAIRS_MAX = 5000
"""The limit on distinct (key, reader) pairs per minute. Further pairs are not counted."""

READERS_MAX = 10_000
CLOSE_SECONDS = 0.3

_reader: ContextVar[str | None] = ContextVar("reader", default="")


@contextlib.contextmanager
def reading_as(user_id: str | None) -> Iterator[None]:
    """Attribute the reads in a `with` block to a user. Other reads are attributed to one anonymous reader.

    If `user_id` is None, the reads are not logged. Cache warming passes None, because the prediction model would
    otherwise learn from its own predictions.
    """
    token = _reader.set(user_id)
    try:
        yield
    finally:
        _reader.reset(token)


class ReadLog:
    """Counts one client's cache reads in the current minute, for the preload model. Bound to one event loop."""

    def __init__(self, cache: CacheClient) -> None:
        self._cache = cache
        self._counts: dict[tuple[str, str], int] = {}
        self.symbol_reads: dict[str, int] = {}
        """Symbol → reads that watch.py has not yet recorded as heat."""

        self._numbers: dict[str, int] = {"": 0}
        self._task: asyncio.Task[None] | None = None

    def count_read(self, key: Key) -> None:
        """Count a read that returned a value."""
        reader = _reader.get()
        if key.kind.name in SHARED_KINDS and reader is not None:
            if key.kind is not SUMMARY:
                self.symbol_reads[key.parts[0]] = self.symbol_reads.get(key.parts[0], 0) + 1
            pair = (key.kind.key(*key.parts).text, reader)  # without a version (versioned_keys.py)
            counts = self._counts
            if pair in counts or len(counts) < PAIRS_MAX:
                counts[pair] = counts.get(pair, 0) + 1

    def start(self) -> None:
        """Start sending the counts periodically."""
        self._task = asyncio.get_running_loop().create_task(self._run())

    async def _run(self) -> None:
        while True:
            await asyncio.sleep(SHIP_SECONDS)
            await self.send_counts()

    async def send_counts(self) -> bool:
        """Send the counts, and return whether Redis accepted them. Otherwise they are lost."""
        counts = self._counts
        self._counts = {}
        if not counts:
            return True
        try:
            reader_names = {name for _, name in counts}
            numbers = {name: await self._pseudonym_for(name) for name in reader_names}
            reads = {(text, numbers[name]): count for (text, name), count in counts.items()}
            entry = await asyncio.to_thread(encode_entry, round(time.time() - SHIP_SECONDS / 2), reads)
            await self._cache.append(STREAM, FIELD, entry, ENTRIES_MAX)
        except errors.TieringError as exc:
            log.info("dropped one minute of the read log: %s", exc)
            return False
        return True

    async def _pseudonym_for(self, name: str) -> int:
        """Return a user's random pseudonym, which all processes share until its Redis key expires."""
        if name not in self._numbers:
            if len(self._numbers) >= READERS_MAX:
                self._numbers = {"": 0}
            proposed = str(1 + secrets.randbits(62)).encode()
            stored = await self._cache.set_default(READER.key(name).text, proposed, READER.seconds)
            self._numbers[name] = int(stored)
        return self._numbers[name]

    async def close(self) -> None:
        """Stop, and send the remaining counts if that takes at most CLOSE_SECONDS."""
        if self._task is not None:
            self._task.cancel()
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(CLOSE_SECONDS):
                    await self.send_counts()
