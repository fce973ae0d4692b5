"""Read a value by key from the Redis cache, or from the database if it is not cached (cache-aside).

A hit costs one GET. A miss costs one database query, however many callers want the key. The result depends on which
servers are available:

- Both are up: the cached value is returned. After a miss, one reader gets the right (a lease) to fill the cache.
- Only the database is up: its value is returned, and nothing is cached. Concurrent callers still share one query.
- Only Redis is up: the cached value is returned with `is_confirmed=False`. A writer that could not reach Redis
  announces its change through the database, so such a change would go unnoticed.
- Both are down: StoreUnavailable is raised within the call's time limit, or at once if the circuit breakers are open.
"""

from __future__ import annotations

import asyncio
import contextlib
import inspect
import random
import time
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass
from datetime import UTC, datetime
from functools import partial
from typing import Any

from tiering import errors
from tiering.access.calendars import CalendarCache
from tiering.access.codec import decode
from tiering.access.metrics import ClientMetrics
from tiering.access.plan.bypass import (
    UNTRUSTED,
)
from tiering.access.plan.calendars import local_date
from tiering.access.plan.freshness import PHASE_SECONDS, ExchangePhase, apply_jitter, time_to_live
from tiering.access.plan.keys import ROW, Key, market_of
from tiering.access.read.loaded import LoadedValue
from tiering.access.read.read_log import ReadLog, reading_as
from tiering.access.read.single_flight import HUNG_SECONDS_MAX, LoadResult, SharedLoad, SharedLoads
from tiering.access.stores.cache.client import CacheClient
from tiering.access.stores.cache.connection import CALL_SECONDS
from tiering.access.stores.cache.entries import (
    FENCE,
    LEASE,
    NOTHING,
    VALUE,
    CacheEntry,
    FillLease,
    new_token,
    pack_header,
    stamp_of,
)
from tiering.access.stores.cache.trust import CacheTrust
from tiering.access.stores.fair_timeout import FairTimeout

Load = Callable[[], Awaitable[Any]]
"""An async function that loads a value from the database, and returns None if there is no value."""

LEASE_MS = 60_000
LEASE_OLD_MS = 5000
"""The age at which another reader may take over the lease to fill a cache key.

The lease's own TTL, LEASE_MS, is long enough to outlast any load, even in a stalled process.
"""

LEASE_SHARE = 0.25
LEASE_SECONDS_MAX = 1.0
"""The longest wait for Redis to grant the lease to fill a cache key.

The wait is also limited to the fraction LEASE_SHARE of the caller's timeout. Without a lease, the loaded value is not
cached.
"""

CLAIM_SECONDS = 5.0
LEASE_WAIT_SECONDS = 0.05
"""How long a reader waits for another process to fill a cache key, before it queries the database itself."""

CLOSE_SECONDS = 0.5
HIT_SAMPLE = 64
ATTEMPTS_MAX = 4


@dataclass(frozen=True, slots=True)
class Budgets:
    """The default timeouts in seconds for hot, warm and cold reads and for writes. Calls then raise TimedOut."""

    hot: float = 0.1
    warm: float = 1.0
    cold: float = 30.0
    write: float = 2.0


@dataclass(frozen=True, slots=True)
class Answer:
    """A value that was read by cache key, and where it came from.

    Attributes:
        value: The value, or None if there is none.
        source: "cache", "stale" (from the cache, but past its TTL and being refreshed) or "database".
        is_confirmed: Whether the value is known to be current. It is False if the database was unreachable, and so
            could not confirm that the cache is valid.
    """

    value: Any
    source: str
    is_confirmed: bool = True


class KeyReader:
    """Reads values by key from Redis, and loads and caches them on a miss. Bound to one event loop."""

    def __init__(
        self, cache: CacheClient, trust: CacheTrust, metrics: ClientMetrics, budgets: Budgets, calendars: CalendarCache
    ) -> None:
        self._calendars = calendars
        self._cache = cache
        self._trust = trust
        self._metrics = metrics
        self._budgets = budgets
        self.log = ReadLog(cache)
        self._shared_loads = SharedLoads()
        self._background: set[asyncio.Task[None]] = set()
        self._volatility: dict[str, float] = {}
        self._hits: dict[str, Any] = {}
        self._random = random.Random()
        self._count = 0

    @property
    def is_cache_trusted(self) -> bool:
        """Whether a cached value would now be returned as current."""
        return self._trust.allows(time.monotonic())

    def note_volatility(self, symbol: str, volatility: float) -> None:
        """Record a symbol's volatility, which limits the TTL of its future entries."""
        self._volatility[symbol] = volatility

    async def get(self, key: Key, load: Load, budget: float | None = None) -> Any:
        """Implement `Access.get`. The hit path is inlined here for speed."""
        began = time.monotonic()
        entry: CacheEntry | None = None
        if self._trust.allows(began):
            try:
                entry = await self._cache.get(key.text)
            except errors.StoreUnavailable as exc:
                entry = self._unanswered(exc, budget)
            if entry is not None and entry.state == VALUE and entry.fresh_until > time.time():
                try:
                    value = decode(entry.payload)
                except errors.CorruptCopy:
                    entry = None
                    await self._drop_corrupt(key)
                else:
                    self._count_hit(key, began)
                    return value
        return (await self._answer_in_budget(key, load, entry, began, budget)).value

    async def look(self, key: Key, load: Load, budget: float | None = None) -> Answer:
        """Like `get`, but also return where the value came from."""
        began = time.monotonic()
        entry = await self._read_cache(key, began, budget)
        if entry is not None and entry.state == VALUE:
            try:
                decode(entry.payload)
            except errors.CorruptCopy:
                entry = None
                await self._drop_corrupt(key)
        return await self._answer_in_budget(key, load, entry, began, budget)

    async def get_many(
        self, keys: Sequence[Key], load: Callable[[Key], Load], budget: float | None = None
    ) -> list[Any]:
        """Return the values of many keys, with one round trip per server and one query per miss."""
        began = time.monotonic()
        entries: list[CacheEntry | None] = [None] * len(keys)
        if self._trust.allows(began):
            with contextlib.suppress(errors.StoreUnavailable):
                entries = list(await self._cache.get_many([key.text for key in keys]))
        now = time.time()
        values: list[Any] = [None] * len(keys)
        missing: list[int] = []
        for index, entry in enumerate(entries):
            if entry is not None and entry.state == VALUE and entry.fresh_until > now:
                try:
                    values[index] = decode(entry.payload)
                except errors.CorruptCopy:
                    entries[index] = None
                    await self._drop_corrupt(keys[index])
                else:
                    self._count_hit(keys[index], began)
                    continue
            missing.append(index)
        if missing:
            answers = await asyncio.gather(
                *(self._answer_in_budget(keys[p], load(keys[p]), entries[p], began, budget) for p in missing)
            )
            for index, answer in zip(missing, answers, strict=True):
                values[index] = answer.value
        return values

    async def forget(self, key: Key) -> None:
        """Remove a key from the cache, and prevent later reads from joining a load that is already running."""
        self._shared_loads.abandon(key.text)
        await self._cache.forget(key.text)

    async def load_directly(self, dataset: str, load: Load, budget: float | None) -> dict[str, Any] | None:
        """Load a row from the database without using the cache, because the row has no unique cache key.

        The timeout defaults to `Budgets.warm`.
        """
        seconds = budget or self._budgets.warm
        try:
            async with FairTimeout(seconds):
                row: dict[str, Any] | None = await load()
        except TimeoutError:
            raise errors.TimedOut(
                "read",
                dataset,
                f"there was no response within {seconds:g} s",
                "To wait longer, pass a larger `budget`.",
            ) from None
        self._metrics.reads.labels(ROW.name, "database").inc()
        return row

    async def _drop_corrupt(self, key: Key) -> None:
        """Delete an entry that cannot be decoded. Another program wrote it, and the database has the right value."""
        with contextlib.suppress(errors.StoreUnavailable):
            await self._cache.forget(key.text)

    # -- misses, leases and renewals -----------------------------------------------------------------------

    def _count_hit(self, key: Key, began: float) -> None:
        name = key.kind.name
        counter = self._hits.get(name)
        if counter is None:
            counter = self._hits[name] = self._metrics.reads.labels(name, "hit")
        counter.inc()
        self.log.count_read(key)
        self._count += 1
        if not self._count % HIT_SAMPLE:
            self._metrics.hit_seconds.observe(time.monotonic() - began)

    async def _read_cache(self, key: Key, now: float, budget: float | None) -> CacheEntry | None:
        """Read a key's entry from Redis; return None if the cache may have missed writes and is not trusted."""
        if not self._trust.allows(now):
            return None
        try:
            return await self._cache.get(key.text)
        except errors.StoreUnavailable as exc:
            return self._unanswered(exc, budget)

    def _unanswered(self, problem: errors.StoreUnavailable, budget: float | None) -> CacheEntry | None:
        """Return the cache entry to assume after a Redis GET has failed.

        Return None if the timeout leaves time to ask Redis for the lease to fill the key. Otherwise return a FENCE
        entry, which normally marks a write in progress and makes the read bypass the cache.
        """
        if (budget or self._budgets.hot) * LEASE_SHARE > CALL_SECONDS:
            return None
        self._metrics.note_bypass(problem.cause)
        return CacheEntry(FENCE)

    async def _answer_in_budget(
        self, key: Key, load: Load, entry: CacheEntry | None, began: float, budget: float | None
    ) -> Answer:
        """Resolve a read from `entry` or the database, and record metrics. Raises TimedOut if `budget` runs out."""
        seconds = self._budgets.hot if budget is None else budget
        try:
            async with FairTimeout(max(seconds - (time.monotonic() - began), 0.001)):
                answer = await self._resolve(key, load, entry, began, seconds)
        except TimeoutError:
            self._metrics.reads.labels(key.kind.name, "timeout").inc()
            hint = (
                "The value is still being loaded in the background, so try again. To wait longer, pass a larger "
                "`budget`."
            )
            raise errors.TimedOut("read", key.text, f"there was no response within {seconds:g} s", hint) from None
        except errors.StoreUnavailable:
            self._metrics.reads.labels(key.kind.name, "unavailable").inc()
            raise
        self._metrics.reads.labels(key.kind.name, answer.source).inc()
        if answer.value is not None:
            self.log.count_read(key)
        self._metrics.seconds.observe("hot", time.monotonic() - began)
        return answer

    async def _resolve(self, key: Key, load: Load, entry: CacheEntry | None, began: float, seconds: float) -> Answer:
        lease_timeout = min(max(seconds * LEASE_SHARE, CALL_SECONDS), LEASE_SECONDS_MAX)
        fetch = partial(self._fetch_and_fill, key=key, load=load, lease_timeout=lease_timeout)
        for _ in range(ATTEMPTS_MAX):
            if entry is not None and (answer := self._answer_from(key, load, entry)):
                return answer
            try:
                result = await self._shared_loads.share(key.text, partial(fetch, entry=entry), began, seconds)
            except errors.TimedOut:
                raise  # a slow statement is not an outage
            except errors.StoreUnavailable:
                return await self.read_unconfirmed(key)
            if result is not None:
                return Answer(result.value.copy(), result.source)
            entry = await self._read_cache(key, time.monotonic(), seconds)
        # The key is too contended. Bypass the cache, sharing one query with all callers in the same situation.
        uncached = await self._shared_loads.share(
            f"{key.text} alone", partial(self._load_uncached, key=key, load=load), time.monotonic(), seconds
        )
        assert uncached is not None  # it stays joinable until it ends
        return Answer(uncached.value.copy(), "database")

    def _answer_from(self, key: Key, load: Load, entry: CacheEntry) -> Answer | None:
        """Return the value of a cache entry that is fresh or stale, and otherwise None.

        For a stale entry, a refresh is also started.
        """
        now = time.time()
        if entry.header and entry.fresh_until > now:
            return Answer(decode(entry.payload) if entry.state == VALUE else None, "cache")
        if entry.header and entry.state == VALUE and entry.fresh_until + key.kind.stale_seconds > now:
            self._run_in_background(self._refresh(key, load, entry, HUNG_SECONDS_MAX))
            return Answer(decode(entry.payload), "stale")
        return None

    async def _load(self, key: Key, load: Load) -> LoadedValue:
        loading = load()
        if not inspect.isawaitable(loading):
            hint = "Define the `load` function with `async def`, or pass `lambda: asyncio.to_thread(function)`."
            raise errors.PermanentError("read", key.text, "`load` is not asynchronous", hint)
        value = LoadedValue(await loading)
        if value.problem:
            self._metrics.note_uncacheable(key.kind.name, value.problem)
        return value

    async def _load_uncached(self, shared: SharedLoad, *, key: Key, load: Load) -> LoadResult:
        shared.note_query(time.monotonic())
        return LoadResult(await self._load(key, load), is_current=False)

    async def read_unconfirmed(self, key: Key) -> Answer:
        """Return the cached value with `is_confirmed=False`, as a fallback when the database is unavailable."""
        reason = errors.StoreUnavailable(
            "read",
            key.text,
            "neither the cache nor the database responds",
            "To check the servers, run `tiering doctor`.",
        )
        try:
            entry = await self._cache.get(key.text)
        except errors.StoreUnavailable as exc:
            raise reason from exc
        is_invalidated = self._trust.epoch and not entry.fresh_until  # by a restart, a bypassing write or an erasure
        if entry.state not in (VALUE, NOTHING) or is_invalidated:
            raise reason
        value = decode(entry.payload) if entry.state == VALUE else None
        return Answer(value, "cache" if entry.fresh_until > time.time() else "stale", is_confirmed=False)

    async def _fetch_and_fill(
        self, shared: SharedLoad, *, key: Key, load: Load, lease_timeout: float, entry: CacheEntry | None
    ) -> LoadResult:
        """Load a value from the database, and cache it unless it was written in the meantime."""
        lease = FillLease(new_token())
        epoch = 0
        has_lease = False
        is_fenced = entry is not None and entry.state == FENCE
        if not is_fenced and not await self._trust.confirm(time.monotonic()):
            self._metrics.note_bypass(UNTRUSTED)
        elif not is_fenced:
            epoch = self._trust.epoch
            try:
                held_entry = await self._acquire_lease(shared, key, lease, lease_timeout)
                has_lease = held_entry is None
                if held_entry is not None and (answer := self._answer_from(key, load, held_entry)):
                    return LoadResult(LoadedValue(answer.value), False, answer.source)
            except errors.StoreUnavailable as exc:
                self._metrics.note_bypass(exc.cause)
        shared.note_query(time.monotonic())
        try:
            value = await self._load(key, load)
        except BaseException:
            if has_lease:
                self._run_in_background(self._cache.fill(key.text, lease.content, lambda _: b"", 0))
            raise
        if not has_lease:
            return LoadResult(value, is_current=False)
        # Send the fill before any caller gets the value, so that their next GET on this connection finds it.
        is_trusted = self._trust.allows(time.monotonic()) and self._trust.epoch == epoch
        fill_task = asyncio.get_running_loop().create_task(self._fill_entry(key, lease.content, value, lease.stamp))
        shared.publish(value)
        try:
            return LoadResult(value, is_current=await fill_task and is_trusted)
        except errors.StoreUnavailable as exc:
            self._metrics.note_bypass(exc.cause)
            return LoadResult(value, is_current=False)

    async def _acquire_lease(
        self, shared: SharedLoad, key: Key, lease: FillLease, lease_timeout: float
    ) -> CacheEntry | None:
        """Try to acquire the lease to fill a cache key. Return None on success.

        Otherwise return the key's current entry, which is a value, a marker for a write in progress (a fence), or
        another reader's lease.
        """
        deadline = time.monotonic() + LEASE_WAIT_SECONDS
        wait = 0.001
        while True:
            now = time.monotonic()
            # An expired confirmation is still valid for the callers that arrived before it.
            shared.note_query(now if self._trust.allows(now) else self._trust.confirmed_at)
            held_entry = await self._cache.acquire(key.text, lease, LEASE_MS, lease_timeout)
            if held_entry is None or held_entry.state != LEASE:
                return held_entry
            if time.monotonic() > deadline:
                has_lease = await self._cache.take_over(key.text, lease, LEASE_MS, LEASE_MS - LEASE_OLD_MS)
                return None if has_lease else held_entry
            await asyncio.sleep(wait)
            wait = min(wait * 2, 0.01)

    async def _fill_entry(self, key: Key, expected: bytes, value: LoadedValue, lease_stamp: bytes) -> bool:
        """Cache a loaded value if the key still holds `expected`, and return whether that was the case.

        The value is discarded if the Redis server has changed, or the whole cache was invalidated, since `lease_stamp`
        was taken.
        """
        payload = value.payload
        seconds = self.lifetime(key) if payload else float(key.kind.missing_seconds)
        if seconds <= 0 or payload is None:
            return await self._cache.fill(key.text, expected, lambda _: b"", 0)
        state = VALUE if payload else NOTHING
        until = time.time() + seconds
        stale_seconds = key.kind.stale_seconds if payload else 0
        is_same = True

        def content(stamp: bytes) -> bytes:
            nonlocal is_same
            is_same = stamp == lease_stamp != b""
            return pack_header(state, stamp, until) + payload if is_same else b""

        return (
            await self._cache.fill(key.text, expected, content, max(1, int((seconds + stale_seconds) * 1000)))
            and is_same
        )

    async def _refresh(self, key: Key, load: Load, entry: CacheEntry, seconds: float | None = None) -> None:
        """Reload a cached value from the database, and store it unless the key was written in the meantime.

        The entry is claimed first, so that only one process refreshes it.
        """
        until = max(entry.fresh_until, time.time() + CLAIM_SECONDS)
        header = await self._cache.claim(key.text, entry.header, lambda stamp: pack_header(VALUE, stamp, until))
        if header is not None:
            async with asyncio.timeout(seconds):
                await self._fill_entry(key, header, await self._load(key, load), stamp_of(header))

    async def preload(self, key: Key, load: Load, budget: float) -> None:
        """Implement `Access.preload`: load an absent key like a miss, and refresh a cached one like a stale entry."""
        await self._cache.wait_until_storing(key.text, budget)
        began = time.monotonic()
        if not await self._trust.confirm(began):
            hint = "Try again a few seconds after both PostgreSQL and Redis respond."
            raise errors.StoreUnavailable(
                "preload", key.text, "the cache is not trusted at the moment, because it may have missed a write", hint
            )
        entry = await self._cache.get(key.text, budget)
        if entry.state != VALUE or not entry.fresh_until:
            with reading_as(None):
                await self._answer_in_budget(key, load, entry, began, budget)
            return
        try:
            async with FairTimeout(budget):
                await self._refresh(key, load, entry)
        except TimeoutError:
            raise errors.TimedOut(
                "preload",
                key.text,
                f"there was no response within {budget:g} s",
                "To check the servers, run `tiering doctor`. Then repeat the call.",
            ) from None

    def _run_in_background(self, coroutine: Any) -> None:
        task = asyncio.get_running_loop().create_task(coroutine)
        self._background.add(task)

        def on_done(finished_task: asyncio.Task[None]) -> None:
            self._background.discard(finished_task)
            if not finished_task.cancelled():
                finished_task.exception()  # the value stays stale, and the next reader retries

        task.add_done_callback(on_done)

    def lifetime(self, key: Key) -> float:
        """Choose the TTL in seconds for an entry of this key that is stored now."""
        kind = key.kind
        now = datetime.now(UTC)
        # Trading does not change a past day's data, and a write to it invalidates the key.
        is_over = "" < key.part("date") < local_date(market_of(key), now).isoformat()
        if is_over or not (kind.by_session or kind.by_volatility):
            return apply_jitter(kind.seconds, self._random.random())
        base = float(kind.seconds)
        sessions = None
        if kind.by_session:
            market = market_of(key)
            sessions = self._calendars.sessions(market, now)
            if sessions is None and self._calendars.has_calendar(market):  # still being built: assume trading hours
                base = min(base, PHASE_SECONDS[ExchangePhase.TRADING])
        volatility = self._volatility.get(key.part("symbol"))
        # Unknown volatility does not shorten the TTL.
        by_volatility = kind.by_volatility and volatility is not None
        return apply_jitter(
            time_to_live(base, sessions, now, volatility, by_volatility=by_volatility), self._random.random()
        )

    async def close(self) -> None:
        """Let finished loads fill the cache, and cancel other background work."""
        await self.log.close()
        await self._shared_loads.close(CLOSE_SECONDS)
        for task in self._background:
            task.cancel()
