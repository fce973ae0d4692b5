"""The benefit of preloading: held-out days of a synthetic trading desk, replayed against a cache of fixed size.

Every strategy has the same cache and TTLs, and loads as many keys as the learned model chose to. Frequency warming
ranks keys by their expected reads within the TTL. It spreads its loads evenly over the day, or makes them when the
warming flows run; the model is compared with the better of the two. A further row also gives it the usual read times.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from datetime import date
from statistics import median

import numpy as np

from benchmarks.ground import BenchmarkContext
from benchmarks.rows import Group, Row
from tests.access.desk import SimulatedTraders
from tests.access.replay import Belady, Future, Lru, Slot, foresee, foreseen, replay
from tiering.access.preload.fit import fit
from tiering.access.preload.keys import SlotTtls, symbol_of
from tiering.access.preload.plan.habits import ReadHabits
from tiering.access.preload.plan.model import rejection_reason

FIRST = date(2026, 3, 2)
DAYS = 26
HELD_OUT = 3
ENTRIES = 8000
"""Of some 13,500 keys that there are."""

SMALL_ENTRIES = 320
SMALL_DESK = {"symbols": 60, "people": 16, "sectors": 4, "news_a_day": 1}

FLOW_SLOTS = (48, 57, 72, 99)
"""08:00, 09:30, 12:00 and 16:30: when the warming flows run."""

POINTS = 5.0
PEERS = {
    "lru": ("LRU alone", POINTS),
    "frequency": ("frequency warming", POINTS),
    "timed": ("frequency, timed by usual reads", None),
    "belady": ("Belady, who knows the future", None),
}


@dataclass(frozen=True)
class Played:
    """Hits in a hundred reads, by strategy, of one desk; and the keys that each loaded a day."""

    learned: float
    lru: float
    frequency: float
    timed: float
    belady: float
    loads: int


def play(seed: int, entries: int, **desk_options: int) -> Played:
    """Make a desk, train on its first weeks, and replay its last days."""
    desk = SimulatedTraders(seed, **desk_options)  # type: ignore[arg-type]
    days = list(desk.days(FIRST, DAYS))
    first = [number for number, day in enumerate(days) if day.is_open][-HELD_OUT]
    names = desk.habits
    symbols = {name: number for number, name in enumerate(dict.fromkeys(map(symbol_of, names)))}
    habits = ReadHabits(np.array([symbols[symbol_of(name)] for name in names], np.int64), desk.readers)
    lives = SlotTtls(names, "CN")
    model, scores = fit(habits, [day.reads for day in days[:first]], lives, seed)
    assert not rejection_reason(scores), rejection_reason(scores)
    held_out = days[first:]
    known = foresee(habits, held_out, lives, model)
    learned = replay(held_out, Lru(entries), lambda slot: known[slot].sure if slot in known else ())
    loads = sum(learned.loads.values())

    def by_frequency(weights: Mapping[Slot, float]) -> float:
        budget = _spread(loads, weights)
        return replay(held_out, Lru(entries), lambda s: known[s].frequent if s in known else (), budget).ratio

    coming = foreseen(held_out)
    needed = _spread(loads, {slot: float(len(coming(slot))) for slot in known})

    return Played(
        learned=learned.ratio,
        lru=replay(held_out, Lru(entries)).ratio,
        frequency=max(
            by_frequency(dict.fromkeys(known, 1.0)),
            by_frequency({slot: 1.0 for slot in known if slot[1] in FLOW_SLOTS}),
        ),
        timed=by_frequency({slot: one.usual for slot, one in known.items()}),
        belady=replay(held_out, Belady(entries, Future(held_out)), coming, needed).ratio,
        loads=loads // HELD_OUT,
    )


def _spread(loads: int, weights: Mapping[Slot, float]) -> dict[Slot, int]:
    """Share out loads over the slots."""
    whole = sum(weights.values())
    return {slot: round(loads * weight / whole) for slot, weight in weights.items()}


def run(ground: BenchmarkContext) -> Iterator[Row]:
    """Play as many desks as there are repeats; report medians, and by how many points of hit ratio we are better."""
    played = []
    entries = ground.size(SMALL_ENTRIES, ENTRIES)
    for seed in range(1, ground.repeats + 1):  # docs/reference/performance.md quotes these
        played.append(play(seed, entries, **ground.size(SMALL_DESK, {})))
        ground.say(f"  {played[-1]}")
    learned = median(one.learned for one in played)
    loads = median(one.loads for one in played)
    note = (
        f"ratio: points between; {entries:,} entries, {loads:,.0f} loads a day; days held out; median of {len(played)}"
    )
    for name, (peer, bar) in PEERS.items():
        points = median(one.learned - getattr(one, name) for one in played)
        theirs = median(getattr(one, name) for one in played)
        ok = bar is None or points >= bar
        yield Row(f"access.warming_hit_ratio_{name}", "%", learned, theirs, peer, points, bar, ok, note)


NAMES = tuple(f"access.warming_hit_ratio_{name}" for name in PEERS)
GROUPS = (Group(NAMES, run, full_only=NAMES, services=()),)
