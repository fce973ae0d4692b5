"""Warm the cache: find candidate keys and load them in batches, as plan/warming.py decides.

Keys are loaded by `Access.preload`, with the same locking as a normal read, so a warmed entry is never older than an
acknowledged write. Entry sizes are measured in Redis after each batch, which keeps the run within its memory budget
even if the estimates were wrong.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, field, replace
from datetime import datetime

from tiering import errors
from tiering.access.client import Access
from tiering.access.opening import open_access
from tiering.access.plan import warming
from tiering.access.plan.calendars import sessions_for
from tiering.access.plan.keys import KINDS, Key, market_of, parse_key
from tiering.access.plan.warming import Mode, WarmingCandidate, WarmingChoice
from tiering.access.preload.plan.model import KeyPrediction
from tiering.access.read.by_key import Budgets
from tiering.access.stores.cache.memory import CacheEntryInfo, measure_entries, read_memory
from tiering.access.warm.interest import TABLES, find_interest
from tiering.context.schemas import trading_datasets
from tiering.model import Policies
from tiering.model.text import plural
from tiering.settings import Settings
from tiering.stores.redis.heat import HeatCounters

BUDGETS = Budgets(hot=5.0, warm=5.0)
"""The timeouts for cache warming. They are longer than the defaults, because no user is waiting."""

CONCURRENT_LOADS = 8
"""Concurrent loads. Kept low to leave database capacity to the applications."""

KEYS_PER_ROUND = 256
HEAT_SECONDS = 5.0
MONGO_KINDS = ("news", "sentiment", "analysis")
"""The kinds of cache keys that are loaded from MongoDB. Warming skips them if MongoDB is not configured."""

DATASET_OF = {
    **dict.fromkeys(("quote", "price", "volume", "ohlcv", "summary"), "market_bars"),
    **dict.fromkeys(("watchlist", "prefs"), "user_configurations"),
    "tech": "technical_indicators",
    "news": "news",
    "sentiment": "social_sentiment",
    "analysis": "analysis_sessions",
}
"""The dataset that each kind of key is loaded from. A kind is skipped if the policy lacks its dataset."""

_KINDS = {kind.name: kind for kind in KINDS}

Advance = Callable[[int, int], None]
"""A progress callback: keys done, keys in total."""


@dataclass(frozen=True, slots=True)
class WarmingResult:
    """The result of a cache warming run or a dry run.

    Attributes:
        closed: The reason why the run was skipped. It is empty if the run took place.
        loaded: The keys that were loaded, in the order in which they were chosen.
        left_out, failed: The keys that did not fit, and those that could not be loaded, each with the reason.
        present, absent: How many keys were already cached with enough TTL left, and how many have no value.
        added_bytes: How much the cache has grown. In a dry run, this is an estimate.
        notes: Messages about inputs that were missing, such as read counts.
    """

    market: str
    mode: Mode
    now: datetime
    closed: str = ""
    loaded: tuple[WarmingChoice, ...] = ()
    left_out: tuple[WarmingChoice, ...] = ()
    failed: tuple[WarmingChoice, ...] = ()
    present: int = 0
    absent: int = 0
    added_bytes: int = 0
    budget_bytes: int = 0
    notes: tuple[str, ...] = ()

    def __str__(self) -> str:
        if self.closed:
            return f"nothing to do: {self.closed}"
        counts = {"already cached": self.present, "without a value": self.absent, "skipped": len(self.left_out),
                  "failed": len(self.failed)}  # fmt: skip
        parts = [f"{plural(len(self.loaded), 'key')}, {self.added_bytes / 1e6:,.1f} MB"]
        return ", ".join([*parts, *(f"{count} {label}" for label, count in counts.items() if count)])


def warm_market(
    settings: Settings,
    policies: Policies,
    market: str,
    mode: Mode,
    now: datetime,
    *,
    predicted: Sequence[KeyPrediction] = (),
    dry_run: bool = False,
    any_day: bool = False,
    advance: Advance = lambda done, total: None,
) -> WarmingResult:
    """Warm the cache for one market, in a new event loop.

    `predicted` are the keys that the preload model expects next. `dry_run` chooses keys without loading them, and
    `any_day` runs even if the exchange is closed.

    Raises:
        SettingsError: Redis is not configured.
        StoreUnavailable: Redis or PostgreSQL does not respond. A retry skips the keys that are already loaded.
    """
    if not trading_datasets(policies, DATASET_OF.values()):
        return WarmingResult(market, mode, now, "warming loads trading data, and the policy has no such dataset")
    sessions = sessions_for(market, now)  # takes a second, so it runs before the event loop starts
    if not any_day and (reason := warming.closed_reason(market, sessions, now)):
        return WarmingResult(market, mode, now, reason)
    if settings.redis_url is None:
        hint = "Set TIERING_REDIS_URL to the Redis that the applications use."
        raise errors.SettingsError("warm", "the cache", "TIERING_REDIS_URL is not set", hint)

    async def warm() -> WarmingResult:
        async with open_access(settings, policies=policies, budgets=BUDGETS) as access:
            run = await find_candidates(access, settings, market, mode, now, predicted)
            if dry_run:
                to_load, left_out = run.choose()
                run.added = sum(choice.adds_bytes for choice in to_load)
                return run.report(to_load, left_out)
            return await load_candidates(access, run, advance)

    return asyncio.run(warm())


@dataclass
class WarmingRun:
    """The state of one cache warming run, which is updated after each batch.

    Attributes:
        free_bytes: The free memory of each Redis server.
        keys, todo: All candidate keys, and those that remain to be loaded, by their text.
        measured: The measured sizes of cache entries, for each kind of key.
        present: How many keys are already cached with enough TTL left.
        added: The bytes that the run has added to the cache so far.
    """

    market: str
    mode: Mode
    now: datetime
    budget: int
    free_bytes: dict[str, int]
    notes: tuple[str, ...] = ()
    keys: dict[str, Key] = field(default_factory=dict)
    todo: dict[str, WarmingCandidate] = field(default_factory=dict)
    measured: dict[str, list[int]] = field(default_factory=dict)
    present: int = 0
    added: int = 0

    def choose(self) -> tuple[list[WarmingChoice], list[WarmingChoice]]:
        """Choose among the remaining candidates, using the sizes measured so far."""
        budget_left = self.budget - self.added
        return warming.choose_candidates(
            self.todo.values(), self.free_bytes, budget_left, warming.mean_sizes(self.measured)
        )

    def next_round(self, to_load: Sequence[WarmingChoice]) -> list[WarmingChoice]:
        """Choose the next batch."""
        return warming.next_round(to_load, self.budget - self.added, warming.mean_sizes(self.measured), KEYS_PER_ROUND)

    def record_entry(self, candidate: WarmingCandidate, entry: CacheEntryInfo) -> None:
        """Mark a cache key as processed, and charge its entry's size to the warming run's memory budget."""
        del self.todo[candidate.key]
        added_bytes = entry.size_bytes - candidate.size_bytes
        self.added += added_bytes
        self.free_bytes[candidate.server] = self.free_bytes.get(candidate.server, 0) - added_bytes
        sizes = self.measured.setdefault(candidate.kind, [])
        if entry.size_bytes:
            sizes.append(entry.size_bytes)

    def add_candidate(self, key: Key, probability: float, why: str) -> None:
        """Add a candidate. If it is added twice, the higher probability wins."""
        existing = self.todo.get(key.text)
        if existing is None or existing.probability < probability:
            self.keys[key.text] = key
            self.todo[key.text] = WarmingCandidate(key.text, key.kind.name, probability, why)

    def report(self, loaded: Iterable[WarmingChoice], left_out: Iterable[WarmingChoice]) -> WarmingResult:
        """Summarize the run."""
        return WarmingResult(
            self.market, self.mode, self.now, loaded=tuple(loaded), left_out=tuple(left_out), present=self.present,
            added_bytes=self.added, budget_bytes=self.budget, notes=self.notes,
        )  # fmt: skip


async def find_candidates(
    access: Access, settings: Settings, market: str, mode: Mode, now: datetime, predicted: Sequence[KeyPrediction]
) -> WarmingRun:
    """Find the candidate keys and the free memory, without changing anything.

    Raises:
        StoreUnavailable: Redis or PostgreSQL does not respond.
    """
    free_bytes = {
        memory.server: warming.free_bytes(memory.used_bytes, memory.limit_bytes, memory.cold_share)
        for memory in await read_memory(access.cache)
    }
    heat = HeatCounters(settings.redis_url, timeout_seconds=HEAT_SECONDS)
    datasets = set(trading_datasets(access.policies, (*TABLES, *DATASET_OF.values())))
    skipped = set() if "prefs" in warming.LOADS[mode].kinds else {"user_activity"}  # the largest of the tables
    try:
        interest, note = await find_interest(access.hot, heat, market, now, datasets - skipped)
    finally:
        await asyncio.to_thread(heat.close)
    sessions = sessions_for(market, now)
    unpredicted = "" if predicted else "no key is predicted: there is no model, or no prediction is likely enough"
    notes = (sessions.coverage_warning(now) if sessions else "", note, unpredicted)
    run = WarmingRun(market, mode, now, settings.warming_bytes_max, free_bytes, tuple(filter(None, notes)))
    for demand in warming.wanted_keys(mode, market, warming.days_to_warm(mode, market, sessions, now), interest):
        key = _KINDS[demand.kind].key(*demand.parts)
        run.add_candidate(key, warming.read_probability(demand.reads, access.lifetime(key)), demand.why)
    for prediction in predicted:
        key_read = parse_key(prediction.key)
        if key_read is not None and key_read.kind.source and market_of(key_read) in ("", market):
            run.add_candidate(key_read, prediction.probability, "predicted by the model")
    missing_kinds = {kind for kind, dataset in DATASET_OF.items() if dataset not in datasets}
    missing_kinds.update(MONGO_KINDS if settings.hot_mongo_url is None else ())
    run.todo = {text: item for text, item in run.todo.items() if _KINDS[item.kind].source not in missing_kinds}
    await _measure_candidates(access, run)
    return run


async def _measure_candidates(access: Access, run: WarmingRun) -> None:
    """Drop the candidates that have over half of their TTL left, and record the server and size of the others."""
    texts = list(run.todo)
    now = time.time()
    for text, entry in zip(texts, await measure_entries(access.cache, texts), strict=True):
        candidate = run.todo[text]
        if entry.size_bytes:
            run.measured.setdefault(candidate.kind, []).append(entry.size_bytes)
        if entry.fresh_until - now > access.lifetime(run.keys[text]) / 2:
            run.present += 1
            del run.todo[text]
        else:
            run.todo[text] = replace(candidate, server=entry.server, size_bytes=entry.size_bytes)


async def load_candidates(access: Access, run: WarmingRun, advance: Advance) -> WarmingResult:
    """Load the best candidates until memory or budget runs out. A key that fails does not stop the others.

    Raises:
        StoreUnavailable: Redis or PostgreSQL stopped responding.
    """
    loaded: list[WarmingChoice] = []
    failed: list[WarmingChoice] = []
    absent_count = 0
    while True:
        to_load, left_out = run.choose()
        if not (batch := run.next_round(to_load)):
            break
        problems = await _load_keys(access, [run.keys[choice.candidate.key] for choice in batch])
        entries = await measure_entries(access.cache, [choice.candidate.key for choice in batch])
        for choice, problem, entry in zip(batch, problems, entries, strict=True):
            run.record_entry(choice.candidate, entry)
            if problem:
                failed.append(replace(choice, left_out=problem))
            elif entry.size_bytes:
                loaded.append(replace(choice, size_bytes=entry.size_bytes))
            else:
                absent_count += 1
        done_count = len(loaded) + len(failed) + absent_count
        await asyncio.to_thread(advance, done_count, done_count + len(to_load) - len(batch))
    return replace(run.report(loaded, left_out), failed=tuple(failed), absent=absent_count)


async def _load_keys(access: Access, keys: Sequence[Key]) -> list[str]:
    """Load keys, CONCURRENT_LOADS at a time. Return each key's error message, or an empty string."""
    semaphore = asyncio.Semaphore(CONCURRENT_LOADS)

    async def preload(key: Key) -> None:
        async with semaphore:
            await access.preload(key)

    problems = await asyncio.gather(*map(preload, keys), return_exceptions=True)
    if all(isinstance(problem, errors.StoreUnavailable) for problem in problems):
        # Every key failed. Raise if that is because a server is down.
        await access.cache.ping()
        await access.hot.fetch("SELECT 1", seconds=BUDGETS.warm)
    return [_error_message(problem) for problem in problems]


def _error_message(problem: BaseException | None) -> str:
    if problem is None:
        return ""
    return problem.cause if isinstance(problem, errors.TieringError) else f"{type(problem).__name__}: {problem}"
