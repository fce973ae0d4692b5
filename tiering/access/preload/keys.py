"""Keys as habits know them: `news:600519:2026-11-23` is read once in a lifetime, but today's news of 600519 every day.

So the date in a key is written as `today` or `before`, the trading day before; a habit then has a name that lasts.
The table of keys (access/plan/keys.py) says which kinds there are and how long their entries live.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field
from datetime import date, datetime, time, timedelta
from functools import cached_property

import numpy as np

from tiering.access.plan.calendars import ZONES, sessions_for
from tiering.access.plan.freshness import JITTER, Sessions, time_to_live
from tiering.access.plan.keys import KINDS, SHARED, Kind
from tiering.access.preload.plan.habits import LIVES_MAX, SLOT_SECONDS, Ints

TODAY, BEFORE = "today", "before"
_KINDS = {kind.name: kind for kind in KINDS if kind.name in SHARED}


def open_days(market: str, day: date) -> Sessions:
    """The sessions of the desk's market around a day."""
    sessions = sessions_for(market, datetime.combine(day, time(12), ZONES[market]))
    assert sessions is not None
    return sessions


def day_before(sessions: Sessions, day: date) -> date:
    """The trading day before a date."""
    return max((known for known in sessions.days if known < day), default=day - timedelta(days=1))


def habit_of(text: str, day: date, before: date) -> str | None:
    """Name the habit behind a key that was read on a day; None for another kind, or an old date."""
    name, *parts = text.split(":")
    kind = _KINDS.get(name)
    if kind is None or len(parts) != kind.pattern.count(":"):
        return None
    if "date" in kind.parts:
        known = {day.isoformat(): TODAY, before.isoformat(): BEFORE}
        if parts[-1] not in known:
            return None
        parts[-1] = known[parts[-1]]
    return ":".join((name, *parts))


def key_of(habit: str, day: date, before: date) -> str:
    """Write the key that a habit means on a day."""
    name, *parts = habit.split(":")
    if "date" in _KINDS[name].parts:
        parts[-1] = {TODAY: day, BEFORE: before}[parts[-1]].isoformat()
    return ":".join((name, *parts))


def symbol_of(habit: str) -> str:
    """What a habit is about: its symbol, or the market that a summary sums up."""
    return habit.split(":", 2)[1]


def seconds_of(kind: Kind, is_over: bool, sessions: Sessions, now: datetime) -> float:
    """How long an entry is fresh that is loaded now, in the mean; of a day that is over: as long as its kind may."""
    by_session = kind.by_session and not is_over
    return time_to_live(kind.seconds, sessions if by_session else None, now) * (1 - JITTER / 2)


@dataclass(frozen=True)
class Lives:
    """How many slots entries live, by the day and slot of their load: so far training and prediction look."""

    habits: Sequence[str]
    market: str
    _known: dict[tuple[date, int], Ints] = field(default_factory=dict)

    @cached_property
    def _groups(self) -> tuple[list[tuple[str, bool]], Ints]:
        groups = [(habit.partition(":")[0], habit.endswith(f":{BEFORE}")) for habit in self.habits]
        distinct = sorted(set(groups))
        places = {group: place for place, group in enumerate(distinct)}
        return distinct, np.array([places[group] for group in groups], np.int64)

    def __call__(self, day: date, slot: int) -> Ints:
        """The slots that an entry of each habit lives; none where it is gone before half of one is over: a quote."""
        distinct, places = self._groups
        if (day, slot) not in self._known:
            sessions = open_days(self.market, day)
            now = datetime.combine(day, time(), ZONES[self.market]) + timedelta(seconds=slot * SLOT_SECONDS)
            seconds = np.array([
                seconds_of(_KINDS[name], is_over, sessions, now) + _KINDS[name].stale_seconds
                for name, is_over in distinct
            ])  # fmt: skip
            slots = np.maximum(seconds // SLOT_SECONDS, seconds >= SLOT_SECONDS / 2)
            self._known[day, slot] = np.minimum(slots, LIVES_MAX).astype(np.int64)
        return self._known[day, slot][places]
