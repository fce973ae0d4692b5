"""Decide what the cache is filled with before anybody asks: which keys, in which order, within which memory.

A warmed key saves one miss: whoever comes second would have found it anyway. So a key is worth the probability that
somebody asks for it while it lives, and it costs its bytes; the best hits per byte go first, until the room is used up.
Does not: know how a key is spelt or loaded (access/warm/warming.py), or predict what is read next
(access/preload/plan/model.py).
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from datetime import UTC, date, datetime, time, timedelta
from enum import StrEnum
from statistics import fmean

from tiering.access.plan.calendars import ZONES, local_date
from tiering.access.plan.freshness import Phase, Sessions


class Mode(StrEnum):
    """What a run loads. Each has its hour at the exchange, but for PREDICTED: what the model expects, all day long."""

    PRE_MARKET = "pre-market"
    ACTIVE = "refresh-active"
    POPULAR = "refresh-popular"
    SUMMARIES = "cache-summaries"
    PREDICTED = "predicted"


HOURS = {Mode.PRE_MARKET: time(8), Mode.ACTIVE: time(9, 30), Mode.POPULAR: time(12), Mode.SUMMARIES: time(16, 30)}
"""Local time at the exchange; prefect.yaml has the same."""


@dataclass(frozen=True, slots=True)
class Load:
    """What a mode loads.

    Attributes:
        is_active_only: only symbols that somebody holds, waits for or reads; else those on watchlists too.
        days: of kinds that have a date: 0 is today, -1 the trading day before.
    """

    kinds: tuple[str, ...]
    is_active_only: bool = False
    days: tuple[int, ...] = (0,)


LOADS = {
    # What a desk opens with: yesterday's bars, this morning's news, and each user's own lists.
    Mode.PRE_MARKET: Load(("price", "quote", "ohlcv", "tech", "news", "sentiment", "watchlist", "prefs"), days=(-1, 0)),
    # What changes with the first trades.
    Mode.ACTIVE: Load(("price", "quote", "volume", "tech"), is_active_only=True),
    Mode.POPULAR: Load(("price", "quote", "volume", "ohlcv", "tech", "news", "sentiment")),
    # What a day ends with, for reports.
    Mode.SUMMARIES: Load(("summary", "ohlcv", "sentiment")),
    Mode.PREDICTED: Load(()),
}

OWN = ("watchlist", "prefs")
"""Kinds of keys that name a user."""

SHARES = {"price": 1.0, "quote": 0.5, "ohlcv": 0.5, "tech": 0.2, "news": 0.2, "sentiment": 0.2, "volume": 0.1}
"""Which share of the reads of a symbol asks for a kind. An assumption: heat counts symbols, not kinds of keys."""

WATCHED, HELD = 2.0, 5.0
"""Reads a day of a symbol that a user watches, or has money in, where nobody has counted them."""

SUMMARY_READS = 100.0
DESK_SECONDS = 8 * 3600.0
"""The part of a day in which all of its reads happen."""

SYMBOLS_MAX, USERS_MAX = 1000, 5000
SENTIMENT_SPAN = "1d"

SIZES = {"ohlcv": 24_000, "news": 20_000, "quote": 400, "tech": 250, "watchlist": 300, "prefs": 600}
"""Bytes of an entry with what Redis adds, until some of its kind are measured."""

SIZE = 300

HEADROOM = 0.1
"""Of a server's memory so much is left to what applications write themselves."""

UNLIMITED = 1 << 62


# -- when ----------------------------------------------------------------------------------------------------


def closed(market: str, sessions: Sessions | None, now: datetime) -> str:
    """Say why nothing is to be warmed today; empty where the exchange trades, or has no calendar."""
    if sessions is None or sessions.phase(now) is not Phase.CLOSED:
        return ""
    today = sessions.local_date(now)
    coming = min((day for day in sessions.days if day > today), default=None)
    then = f"; the next one is {coming}" if coming else ""
    return f"{today:%A}, {today} is no trading day in {market}{then}"


def mode_at(market: str, now: datetime) -> Mode:
    """Choose the mode whose hour came last at the exchange; before the first of the day, the first."""
    local = now.astimezone(ZONES.get(market, UTC)).time()
    return max((mode for mode, hour in HOURS.items() if hour <= local), key=HOURS.__getitem__, default=Mode.PRE_MARKET)


def days_of(mode: Mode, market: str, sessions: Sessions | None, now: datetime) -> tuple[date, ...]:
    """List the dates whose keys a mode loads: today's, or the trading day before as well."""
    today = local_date(market, now)
    known = sessions.days if sessions else frozenset[date]()
    before = max((day for day in known if day < today), default=today - timedelta(days=1))
    return tuple(today if day == 0 else before for day in LOADS[mode].days)


# -- which keys ----------------------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class Interest:
    """Who is interested in what, of one market.

    Attributes:
        reads: symbol → accesses a day (stores/redis/heat.py).
        watchers: symbol → how many watchlists have it.
        holders: symbol → how many users hold it or wait for its price.
        users: user → actions a day.
    """

    reads: Mapping[str, float] = field(default_factory=dict)
    watchers: Mapping[str, int] = field(default_factory=dict)
    holders: Mapping[str, int] = field(default_factory=dict)
    users: Mapping[str, float] = field(default_factory=dict)
    indicators: tuple[str, ...] = ()
    timeframes: tuple[str, ...] = ()


@dataclass(frozen=True, slots=True)
class WantedKey:
    """A key that somebody will probably ask for: its kind and parts, how often a day, and why we think so."""

    kind: str
    parts: tuple[str, ...]
    reads: float
    why: str


def popular_symbols(interest: Interest, *, is_active_only: bool = False) -> list[tuple[str, float, str]]:
    """List the symbols that are read most: (symbol, reads a day, why), at most SYMBOLS_MAX."""
    known = interest.reads.keys() | interest.holders.keys()
    if not is_active_only:
        known |= interest.watchers.keys()
    symbols = []
    for symbol in known:
        reads, watchers = interest.reads.get(symbol, 0.0), interest.watchers.get(symbol, 0)
        holders = interest.holders.get(symbol, 0)
        # Who watches or holds a symbol is among those who were counted reading it.
        expected_reads = max(reads, watchers * WATCHED + holders * HELD)
        reasons = (f"read {reads:.0f} times a day" if reads else "", f"watched by {watchers}" if watchers else "",
                f"held or awaited by {holders}" if holders else "")  # fmt: skip
        symbols.append((symbol, expected_reads, ", ".join(filter(None, reasons))))
    return sorted(symbols, key=lambda item: (-item[1], item[0]))[:SYMBOLS_MAX]


def wanted_keys(mode: Mode, market: str, days: Sequence[date], interest: Interest) -> Iterator[WantedKey]:
    """List the keys that a mode may load, each with its reason; `choose` decides what is worth its memory."""
    load = LOADS[mode]
    for symbol, daily_reads, why in popular_symbols(interest, is_active_only=load.is_active_only):
        for kind in load.kinds:
            for rest in _rests(kind, market, days, interest):
                yield WantedKey(kind, (symbol, *rest), daily_reads * SHARES[kind], why)
    if "summary" in load.kinds:
        for timeframe in interest.timeframes:
            yield WantedKey("summary", (market, timeframe), SUMMARY_READS, "the market's summary")
    own = [kind for kind in OWN if kind in load.kinds]
    users = sorted(interest.users.items(), key=lambda item: (-item[1], item[0]))[:USERS_MAX] if own else []
    for user, actions in users:
        for kind in own:
            yield WantedKey(kind, (user,), actions, f"its user acted {actions:.0f} times a day")


def _rests(kind: str, market: str, days: Sequence[date], interest: Interest) -> Iterable[tuple[str, ...]]:
    """List what follows the symbol in keys of a kind; nothing for kinds that are about no symbol."""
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
class Candidate:
    """A key that could be loaded now.

    Attributes:
        key: its text.
        probability: that somebody asks for it while it lives.
        server: that would hold it.
        size_bytes: of the entry that is renewed; 0: there is none yet.
    """

    key: str
    kind: str
    probability: float
    why: str
    server: str = ""
    size_bytes: int = 0

    @property
    def label(self) -> str:
        """The key as a report may keep it: no erasure finds a user's name there."""
        return f"{self.kind} of a user" if self.kind in OWN else self.key


@dataclass(frozen=True, slots=True)
class Choice:
    """What is to become of a candidate, or became of it.

    Attributes:
        size_bytes: of its entry: measured, or else estimated.
        left_out: why it is not loaded; empty: it is.
    """

    candidate: Candidate
    size_bytes: int
    left_out: str = ""

    @property
    def adds_bytes(self) -> int:
        """What the cache grows by: a renewed entry replaces the old one, and adds nothing."""
        return 0 if self.candidate.size_bytes else self.size_bytes


def probability_of(reads: float, seconds: float) -> float:
    """Turn reads a day into the probability of at least one within so many seconds of a desk's day."""
    return -math.expm1(-reads * min(seconds, DESK_SECONDS) / DESK_SECONDS)


def free_bytes(used_bytes: int, limit_bytes: int, cold_share: float) -> int:
    """Say how many bytes a server can take without giving up anything that is read more than what comes.

    Args:
        used_bytes: now.
        limit_bytes: its `maxmemory`; 0: it has none, and only the run's budget counts.
        cold_share: of what it holds, that it gives up first and nobody reads. Estimated, so half of it counts.
    """
    if not limit_bytes:
        return UNLIMITED
    free = round(limit_bytes * (1 - HEADROOM)) - used_bytes
    return max(0, free) + round(used_bytes * cold_share / 2)


def choose(
    candidates: Iterable[Candidate], rooms: Mapping[str, int], budget: int, sizes: Mapping[str, float]
) -> tuple[list[Choice], list[Choice]]:
    """Choose what is loaded, best expected hits per byte first, and what is left out, with the reason.

    `rooms`: server → bytes that it can take. `sizes`: kind → mean bytes of its entries, as far as measured.
    """
    sized = [Choice(candidate, candidate.size_bytes or _size(candidate.kind, sizes)) for candidate in candidates]
    sized.sort(key=lambda choice: (-choice.candidate.probability / choice.size_bytes, choice.candidate.key))
    free, left = dict(rooms), budget
    taken: list[Choice] = []
    others: list[Choice] = []
    for choice in sized:
        server, adds = choice.candidate.server, choice.adds_bytes
        if adds > left:
            others.append(replace(choice, left_out="the run's budget is used up"))
        elif adds > free.get(server, 0):
            others.append(replace(choice, left_out=f"no room on {server}"))
        else:
            left, free[server] = left - adds, free.get(server, 0) - adds
            taken.append(choice)
    return taken, others


def _size(kind: str, sizes: Mapping[str, float]) -> int:
    return max(1, round(sizes.get(kind, SIZES.get(kind, SIZE))))


def mean_sizes(measured: Mapping[str, Sequence[int]]) -> dict[str, float]:
    """Say what an entry of each kind takes: as measured, or as assumed where a kind was tried and had no value."""
    return {kind: fmean(sizes) if sizes else _size(kind, {}) for kind, sizes in measured.items()}


def next_round(taken: Sequence[Choice], budget: int, sizes: Mapping[str, float], count: int) -> list[Choice]:
    """Take from the front what is loaded next; then its true sizes are known, and `choose` is asked again.

    Together they add at most half of the budget, so that sizes guessed too small do not pass it. First comes one of
    each kind that was never measured.
    """
    unmeasured: dict[str, Choice] = {}
    for choice in taken:
        if choice.candidate.kind not in sizes:
            unmeasured.setdefault(choice.candidate.kind, choice)
    chosen: list[Choice] = []
    added = 0
    for choice in unmeasured.values() or taken[:count]:
        added += choice.adds_bytes
        if chosen and added > budget // 2:
            break
        chosen.append(choice)
    return chosen
