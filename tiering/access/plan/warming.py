"""Plan cache warming: which keys to load, in which order, and within how much memory.

Loading a key in advance saves at most one cache miss, because the first read would have cached the key anyway. The
benefit of loading a key is therefore the probability that it is read within its TTL, and the cost is its size. Keys are
loaded in order of expected hits per byte until memory runs out.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from datetime import UTC, date, datetime, time, timedelta
from enum import StrEnum
from statistics import fmean

from tiering.access.plan.calendars import ZONES, local_date
from tiering.access.plan.freshness import ExchangePhase, TradingHours


class Mode(StrEnum):
    """A kind of cache warming run. Each runs at a fixed local time, except PREDICTED, which runs all day."""

    PRE_MARKET = "pre-market"
    ACTIVE = "refresh-active"
    POPULAR = "refresh-popular"
    SUMMARIES = "cache-summaries"
    PREDICTED = "predicted"


HOURS = {Mode.PRE_MARKET: time(8), Mode.ACTIVE: time(9, 30), Mode.POPULAR: time(12), Mode.SUMMARIES: time(16, 30)}
"""When each mode runs, in the exchange's local time. Must match the schedules in policy/deployments.py."""


@dataclass(frozen=True, slots=True)
class WarmingLoad:
    """The kinds of cache keys that a warming mode loads, and for which symbols and days.

    Attributes:
        is_active_only: Whether only symbols with positions, alerts or reads are loaded. Otherwise symbols on watchlists
            are loaded too.
        days: The days to load for keys that contain a date, where 0 is today and -1 is the previous trading day.
    """

    kinds: tuple[str, ...]
    is_active_only: bool = False
    days: tuple[int, ...] = (0,)


LOADS = {
    # The first reads of the day: yesterday's bars, this morning's news, and per-user lists.
    Mode.PRE_MARKET: WarmingLoad(
        ("price", "quote", "ohlcv", "tech", "news", "sentiment", "watchlist", "prefs"), days=(-1, 0)
    ),
    # What changes with the first trades.
    Mode.ACTIVE: WarmingLoad(("price", "quote", "volume", "tech"), is_active_only=True),
    Mode.POPULAR: WarmingLoad(("price", "quote", "volume", "ohlcv", "tech", "news", "sentiment")),
    # End-of-day data for reports.
    Mode.SUMMARIES: WarmingLoad(("summary", "ohlcv", "sentiment")),
    Mode.PREDICTED: WarmingLoad(()),
}

USER_KINDS = ("watchlist", "prefs")
"""The kinds of per-user keys."""

SHARES = {"price": 1.0, "quote": 0.5, "ohlcv": 0.5, "tech": 0.2, "news": 0.2, "sentiment": 0.2, "volume": 0.1}
"""The assumed fraction of a symbol's reads for each key kind. Reads are only counted per symbol."""

WATCHED = 2.0
HELD = 5.0
"""The assumed daily reads of a symbol per user who watches or holds it."""

SUMMARY_READS = 100.0
DESK_SECONDS = 8 * 3600.0
"""The working day, in which all reads are assumed to happen."""

SYMBOLS_MAX = 1000
USERS_MAX = 5000
SENTIMENT_SPAN = "1d"

SIZES = {"ohlcv": 24_000, "news": 20_000, "quote": 400, "tech": 250, "watchlist": 300, "prefs": 600}
"""The assumed bytes per entry, including Redis overhead, until entries of the kind are measured."""

SIZE = 300

HEADROOM = 0.1
"""The fraction of a server's memory that is reserved for application writes."""

UNLIMITED = 1 << 62


# -- when ----------------------------------------------------------------------------------------------------


def closed_reason(market: str, sessions: TradingHours | None, now: datetime) -> str:
    """Return why warming is skipped today. Empty on a trading day, or if the market has no calendar."""
    if sessions is None or sessions.phase(now) is not ExchangePhase.CLOSED:
        return ""
    today = sessions.local_date(now)
    next_day = min((day for day in sessions.days if day > today), default=None)
    suffix = f"; the next one is {next_day}" if next_day else ""
    return f"{today:%A}, {today} is not a trading day in {market}{suffix}"


def mode_at(market: str, now: datetime) -> Mode:
    """Return the kind of cache warming run that was most recently due today at a market's exchange.

    Before the day's first run is due, return PRE_MARKET.
    """
    local_time = now.astimezone(ZONES.get(market, UTC)).time()
    return max(
        (mode for mode, hour in HOURS.items() if hour <= local_time), key=HOURS.__getitem__, default=Mode.PRE_MARKET
    )


def days_to_warm(mode: Mode, market: str, sessions: TradingHours | None, now: datetime) -> tuple[date, ...]:
    """List the dates for which a cache warming run loads keys.

    These are today and, depending on `mode`, the previous trading day if it is known.
    """
    today = local_date(market, now)
    if sessions is not None and not sessions.covers(today):
        return (today,)
    trading_days = sessions.days if sessions else frozenset[date]()
    previous_day = max((day for day in trading_days if day < today), default=today - timedelta(days=1))
    return tuple(today if day == 0 else previous_day for day in LOADS[mode].days)


# -- which keys ----------------------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class MarketInterest:
    """How much a market's symbols are read, watched and held, as input for planning cache warming.

    Attributes:
        reads: The number of reads per day of each symbol (stores/redis/heat.py).
        watchers: The number of watchlists that contain each symbol.
        holders: The number of users with a position or a price alert in each symbol.
        users: The number of actions per day of each user.
    """

    reads: Mapping[str, float] = field(default_factory=dict)
    watchers: Mapping[str, int] = field(default_factory=dict)
    holders: Mapping[str, int] = field(default_factory=dict)
    users: Mapping[str, float] = field(default_factory=dict)
    indicators: tuple[str, ...] = ()
    timeframes: tuple[str, ...] = ()


@dataclass(frozen=True, slots=True)
class WantedKey:
    """A key that is likely to be read, with its expected reads per day and the reason."""

    kind: str
    parts: tuple[str, ...]
    reads: float
    why: str


def popular_symbols(interest: MarketInterest, *, is_active_only: bool = False) -> list[tuple[str, float, str]]:
    """List the top SYMBOLS_MAX symbols as (symbol, reads per day, reason)."""
    candidates = interest.reads.keys() | interest.holders.keys()
    if not is_active_only:
        candidates |= interest.watchers.keys()
    symbols = []
    for symbol in candidates:
        reads = interest.reads.get(symbol, 0.0)
        watchers = interest.watchers.get(symbol, 0)
        holders = interest.holders.get(symbol, 0)
        # max, not sum: the counted reads already include those of watchers and holders.
        expected_reads = max(reads, watchers * WATCHED + holders * HELD)
        reasons = (f"read {reads:.0f} times a day" if reads else "", f"watched by {watchers}" if watchers else "",
                   f"held or alerted on by {holders}" if holders else "")  # fmt: skip
        symbols.append((symbol, expected_reads, ", ".join(filter(None, reasons))))
    return sorted(symbols, key=lambda item: (-item[1], item[0]))[:SYMBOLS_MAX]


def wanted_keys(mode: Mode, market: str, days: Sequence[date], interest: MarketInterest) -> Iterator[WantedKey]:
    """List the cache keys that a warming run of this mode may load.

    `choose_candidates` later decides which of these keys are worth their memory.
    """
    load = LOADS[mode]
    for symbol, daily_reads, reason in popular_symbols(interest, is_active_only=load.is_active_only):
        for kind in load.kinds:
            for parts in _parts_after_symbol(kind, market, days, interest):
                yield WantedKey(kind, (symbol, *parts), daily_reads * SHARES[kind], reason)
    if "summary" in load.kinds:
        for timeframe in interest.timeframes:
            yield WantedKey("summary", (market, timeframe), SUMMARY_READS, "market summary")
    user_kinds = [kind for kind in USER_KINDS if kind in load.kinds]
    users = sorted(interest.users.items(), key=lambda item: (-item[1], item[0]))[:USERS_MAX] if user_kinds else []
    for user, actions in users:
        for kind in user_kinds:
            yield WantedKey(kind, (user,), actions, f"its user is active {actions:.0f} times a day")


def _parts_after_symbol(
    kind: str, market: str, days: Sequence[date], interest: MarketInterest
) -> Iterable[tuple[str, ...]]:
    """List the possible key parts that follow the stock symbol in one kind of cache key.

    The list is empty if keys of this kind contain no symbol.
    """
    if kind in ("price", "volume"):
        return [()]
    if kind == "quote":
        return [(market,)]
    if kind in ("ohlcv", "news"):
        return [(day.isoformat(),) for day in days]
    if kind == "tech":
        return [(indicator,) for indicator in interest.indicators]
    return [(SENTIMENT_SPAN,)] if kind == "sentiment" else []


# -- what fits -----------------------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class WarmingCandidate:
    """A cache key that cache warming could load now.

    Attributes:
        probability: The probability that the key is read before its TTL ends.
        size_bytes: The size of the key's existing cache entry, or 0 if there is none.
    """

    key: str
    kind: str
    probability: float
    why: str
    server: str = ""
    size_bytes: int = 0

    @property
    def label(self) -> str:
        """The cache key as shown in reports.

        User IDs are left out, because erasing a user's data does not clean up reports.
        """
        return f"{self.kind} of a user" if self.kind in USER_KINDS else self.key


@dataclass(frozen=True, slots=True)
class WarmingChoice:
    """The decision whether to load a candidate key into the cache.

    Attributes:
        size_bytes: The measured or estimated size of the key's cache entry.
        left_out: The reason why the key is skipped. It is empty if the key is loaded.
    """

    candidate: WarmingCandidate
    size_bytes: int
    left_out: str = ""

    @property
    def adds_bytes(self) -> int:
        """The bytes that loading this key adds to the cache; 0 if it replaces an existing entry."""
        return 0 if self.candidate.size_bytes else self.size_bytes


def read_probability(reads: float, seconds: float) -> float:
    """Convert reads per day into the probability of at least one read within `seconds` of the working day."""
    return -math.expm1(-reads * min(seconds, DESK_SECONDS) / DESK_SECONDS)


def free_bytes(used_bytes: int, limit_bytes: int, cold_share: float) -> int:
    """Return how many bytes cache warming can add to a Redis server without evicting more useful entries.

    If the server has no `maxmemory`, `limit_bytes` is 0 and only the warming run's own budget limits it. `cold_share`
    is the estimated fraction of memory that holds idle entries, which Redis evicts first. Because it is only an
    estimate, half of that memory is counted as free.
    """
    if not limit_bytes:
        return UNLIMITED
    free = round(limit_bytes * (1 - HEADROOM)) - used_bytes
    return max(0, free) + round(used_bytes * cold_share / 2)


def choose_candidates(
    candidates: Iterable[WarmingCandidate], capacity: Mapping[str, int], budget: int, sizes: Mapping[str, float]
) -> tuple[list[WarmingChoice], list[WarmingChoice]]:
    """Split the candidate cache keys into keys to load and keys to skip, preferring the most expected hits per byte.

    `capacity` maps each server to its free bytes, and `sizes` maps each measured kind of key to its mean entry size.
    """
    choices = [
        WarmingChoice(candidate, candidate.size_bytes or _estimate_size(candidate.kind, sizes))
        for candidate in candidates
    ]
    choices.sort(key=lambda choice: (-choice.candidate.probability / choice.size_bytes, choice.candidate.key))
    free = dict(capacity)
    budget_left = budget
    to_load: list[WarmingChoice] = []
    skipped: list[WarmingChoice] = []
    for choice in choices:
        server = choice.candidate.server
        adds = choice.adds_bytes
        if adds > budget_left:
            skipped.append(replace(choice, left_out="the run's budget is used up"))
        elif adds > free.get(server, 0):
            skipped.append(replace(choice, left_out=f"no free memory on {server}"))
        else:
            budget_left = budget_left - adds
            free[server] = free.get(server, 0) - adds
            to_load.append(choice)
    return to_load, skipped


def _estimate_size(kind: str, sizes: Mapping[str, float]) -> int:
    return max(1, round(sizes.get(kind, SIZES.get(kind, SIZE))))


def mean_sizes(measured: Mapping[str, Sequence[int]]) -> dict[str, float]:
    """Return the mean size of a cache entry for each kind of key, from the measured entries.

    If loading a kind of key produced no values to measure, its assumed default size is used.
    """
    return {kind: fmean(sizes) if sizes else _estimate_size(kind, {}) for kind, sizes in measured.items()}


def next_round(
    choices: Sequence[WarmingChoice], budget: int, sizes: Mapping[str, float], count: int
) -> list[WarmingChoice]:
    """Return the next batch of keys for cache warming to load, from the start of `choices`.

    After the batch is loaded and measured, the caller runs `choose_candidates` again.

    A batch adds at most half of the budget, in case sizes were underestimated. If the entry size of some kinds of key
    is not in `sizes` yet, the batch contains one key of each such kind, so that it can be measured.
    """
    unmeasured: dict[str, WarmingChoice] = {}
    for choice in choices:
        if choice.candidate.kind not in sizes:
            unmeasured.setdefault(choice.candidate.kind, choice)
    batch: list[WarmingChoice] = []
    added_bytes = 0
    for choice in unmeasured.values() or choices[:count]:
        added_bytes += choice.adds_bytes
        if batch and added_bytes > budget // 2:
            break
        batch.append(choice)
    return batch
