"""A simulated trading desk and its reads: people with watchlists and habits, unpredictable news, and agents.

The behaviour is modelled from a trader's view, independently of the predictor:

- People arrive between 08:30 and 09:30, skip some days, and open their watchlist page. They may open it again at the
  opening, after lunch, and before and after the close. In between they view single symbols: mostly those they follow,
  and popular ones a quarter of the time.
- Each person has a layout of two to six panels. A page reads all panels of all its symbols at once.
- A few times a day there is unexpected news about a symbol. Its followers view it soon, followers of its sector later,
  and some others too. They view it again within the hour.
- For every eight people, one agent writes a report at a fixed time from its own list of symbols.
- Watchlists change a little every night. Weekends and holidays are quiet.

Prices and quotes are omitted: every new bar invalidates them, so preloading cannot help. A seed determines the desk.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass, field
from datetime import date, timedelta

import numpy as np
from numpy.typing import NDArray

from tiering.access.preload.keys import trading_hours_for
from tiering.access.preload.plan.habits import SLOT_SECONDS, DayReads

PANELS = ("tech:{}:rsi", "tech:{}:macd", "tech:{}:boll", "tech:{}:ma", "tech:{}:kdj", "sentiment:{}:1h",
          "sentiment:{}:1d", "news:{}:today", "ohlcv:{}:before")  # fmt: skip
"""The panels that a layout can show for a symbol, as habits (tiering/access/preload/keys.py)."""

MINUTE = 60.0
HOUR = 3600.0
Floats = NDArray[np.float64]
Ints = NDArray[np.int64]
News = list[tuple[float, int, float]]
"""The time, the symbol, and the impact from 0 to 1."""


@dataclass(frozen=True)
class Day:
    """One day's reads in time order: seconds since midnight, habit and reader."""

    day: date
    is_open: bool
    at: Floats
    key: Ints
    reader: Ints

    @property
    def reads(self) -> DayReads:
        """The same reads by slot, as in the read log."""
        return DayReads(self.day, self.is_open, (self.at // SLOT_SECONDS).astype(np.int64), self.key, self.reader)


@dataclass
class Person:
    """One reader and their habits."""

    watchlist: Ints
    sector: int
    panels: Ints
    comes_at: float
    goes_at: float
    looks_an_hour: float


@dataclass
class SimulatedTraders:
    """The desk, simulated by `days`. Agents are numbered after the people."""

    seed: int
    symbols: int = 1500
    people: int = 200
    sectors: int = 30
    news_a_day: float = 8.0
    has_agents: bool = True
    dice: np.random.Generator = field(init=False)

    def __post_init__(self) -> None:
        self.dice = np.random.default_rng(self.seed)
        rank = self.dice.permutation(self.symbols) + 1.0
        self.popularity = rank**-0.9 / (rank**-0.9).sum()
        self.sector_of = self.dice.integers(self.sectors, size=self.symbols)
        self.staff = [self._hire() for _ in range(self.people)]
        self.reports = [self._report() for _ in range(self.people // 8 if self.has_agents else 0)]

    @property
    def habits(self) -> tuple[str, ...]:
        """The names of all habits, by number."""
        return tuple(panel.format(600000 + symbol) for symbol in range(self.symbols) for panel in PANELS)

    @property
    def readers(self) -> int:
        """People and agents."""
        return self.people + len(self.reports)

    def _hire(self) -> Person:
        dice = self.dice
        sector = int(dice.integers(self.sectors))
        return Person(
            watchlist=self._choose(int(dice.integers(10, 41)), sector),
            sector=sector,
            panels=dice.choice(len(PANELS), int(dice.integers(2, 7)), replace=False),
            comes_at=dice.normal(8.85, 0.3) * HOUR,
            goes_at=dice.normal(16.3, 0.7) * HOUR,
            looks_an_hour=float(dice.lognormal(np.log(14), 0.6)),
        )

    def _choose(self, count: int, sector: int) -> Ints:
        """Choose symbols to follow: popular ones, and those of the person's sector."""
        weights = self.popularity**0.8 * np.where(self.sector_of == sector, 8.0, 1.0)
        return self.dice.choice(self.symbols, count, replace=False, p=weights / weights.sum())

    def _report(self) -> tuple[float, Ints, Ints]:
        """Create an agent: its time, symbols and panels."""
        at = self.dice.choice([8.5, 11.6, 15.2, 16.0]) * HOUR + self.dice.integers(4) * 5 * MINUTE
        panels = self.dice.choice(len(PANELS), 4, replace=False)
        return float(at), self._choose(60, int(self.dice.integers(self.sectors))), panels

    # -- a day -----------------------------------------------------------------------------------------------

    def days(self, first: date, count: int) -> Iterator[Day]:
        """Simulate consecutive days."""
        for number in range(count):
            yield self._play(first + timedelta(days=number))

    def _play(self, day: date) -> Day:
        """Simulate one day: every page view, expanded into the panels of its layout."""
        is_open = day in trading_hours_for("CN", day).days
        news = self._news(is_open)
        parts = [_unfold(np.zeros(0), np.zeros(0, np.int64), np.zeros(0, np.int64), 0)]
        for number, person in enumerate(self.staff):
            if self.dice.random() < (0.93 if is_open else 0.06):
                parts.append(_unfold(*self._views(person, news, is_open), person.panels, number))
            if self.dice.random() < 0.3:
                self._reconsider(person)
        for number, (at, symbols, panels) in enumerate(self.reports, self.people):
            if is_open:
                begins = at + self.dice.uniform(0, 2 * MINUTE) + np.arange(len(symbols)) * 1.5
                parts.append(_unfold(begins, symbols, panels, number))
        at, key, reader = (np.concatenate(column) for column in zip(*parts, strict=True))
        order = np.argsort(at, kind="stable")
        return Day(day, is_open, at[order], key[order], reader[order])

    def _views(self, person: Person, news: News, is_open: bool) -> tuple[Floats, Ints]:
        """Return the times and symbols of a person's views."""
        dice = self.dice
        comes = person.comes_at + dice.normal(0, 8 * MINUTE) + (0 if is_open else dice.uniform(0, 5 * HOUR))
        goes = max(person.goes_at + dice.normal(0, 20 * MINUTE), comes + HOUR) if is_open else comes + HOUR
        pages = [comes]
        if is_open:
            moments = ((9.5, 0.7), (13.0, 0.6), (14.7, 0.4), (15.05, 0.5))
            pages += [hour * HOUR + dice.exponential(4 * MINUTE) for hour, often in moments if dice.random() < often]
        found = [(np.full(len(person.watchlist), at), person.watchlist.copy()) for at in pages]
        found.append(self._browse(person, comes, goes))
        for at, symbol, size in news:
            follows = symbol in person.watchlist
            is_near = self.sector_of[symbol] == person.sector
            if dice.random() < (0.85 if follows else 0.35 if is_near else 0.1) * size:
                first = at + dice.exponential((6 if follows else 15) * MINUTE)
                again = first + np.cumsum(dice.exponential(15 * MINUTE, dice.poisson(1.5)))
                found.append((np.array([first, *again]), np.full(1 + len(again), symbol)))
        looks, symbols = (np.concatenate(column) for column in zip(*found, strict=True))
        is_here = (looks >= comes) & (looks < goes)
        return looks[is_here], symbols[is_here]

    def _browse(self, person: Person, comes: float, goes: float) -> tuple[Floats, Ints]:
        """Return casual views: most near the opening and the close, few at lunch, and mostly of followed symbols."""
        dice = self.dice
        count = dice.poisson(person.looks_an_hour * 1.6 * (goes - comes) / HOUR)
        at = dice.uniform(comes, goes, count)
        hour = at / HOUR
        busy = 0.35 + 0.65 * np.exp(-np.abs(hour - 9.6) / 0.7) + 0.45 * np.exp(-np.abs(hour - 14.8) / 0.5)
        busy = np.where((hour > 11.6) & (hour < 12.9), 0.12, np.minimum(busy, 1.0))
        at = at[dice.random(count) < busy]
        order = np.arange(1, len(person.watchlist) + 1) ** -0.7
        own = dice.choice(person.watchlist, len(at), p=order / order.sum())
        other = dice.choice(self.symbols, len(at), p=self.popularity)
        return at, np.where(dice.random(len(at)) < 0.75, own, other)

    def _news(self, is_open: bool) -> News:
        dice = self.dice
        weights = self.popularity**0.6 / (self.popularity**0.6).sum()
        return [
            (dice.uniform(7.5, 16.0) * HOUR, int(dice.choice(self.symbols, p=weights)), float(dice.beta(2, 2)))
            for _ in range(dice.poisson(self.news_a_day if is_open else 1.0))
        ]

    def _reconsider(self, person: Person) -> None:
        """Overnight one symbol leaves the watchlist and another joins it."""
        new = self._choose(1, person.sector)
        if new[0] not in person.watchlist:
            person.watchlist[self.dice.integers(len(person.watchlist))] = new[0]


def _unfold(at: Floats, symbol: Ints, panels: Ints, reader: int) -> tuple[Floats, Ints, Ints]:
    """Expand views into nearly simultaneous reads of all panels of the layout."""
    keys = symbol[:, None] * len(PANELS) + panels[None, :]
    times = np.broadcast_to(at[:, None] + 0.02 * np.arange(len(panels)), keys.shape)
    return times.ravel(), keys.ravel(), np.full(keys.size, reader)
