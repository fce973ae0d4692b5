"""Map cache keys to *habits*, the date-independent key names from which the preload model learns.

In a habit, the key's date is replaced by `today` or `before` (the previous trading day).

`news:600519:2026-11-23` is read on one day only, but today's news of 600519 is read every day. A habit gives that
pattern a stable name.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field
from datetime import date, datetime, time, timedelta
from functools import cached_property

import numpy as np

from tiering.access.plan.calendars import ZONES, sessions_for
from tiering.access.plan.freshness import JITTER, TradingHours, time_to_live
from tiering.access.plan.keys import KINDS, SHARED_KINDS, Kind
from tiering.access.preload.plan.habits import LIVES_MAX, SLOT_SECONDS, Ints

TODAY = "today"
BEFORE = "before"
_KINDS = {kind.name: kind for kind in KINDS if kind.name in SHARED_KINDS}


def trading_hours_for(market: str, day: date) -> TradingHours:
    """Return a market's sessions around a day."""
    sessions = sessions_for(market, datetime.combine(day, time(12), ZONES[market]))
    assert sessions is not None
    return sessions


def day_before(sessions: TradingHours, day: date) -> date:
    """Return the trading day before a date."""
    return max((other_day for other_day in sessions.days if other_day < day), default=day - timedelta(days=1))


def habit_of(text: str, day: date, previous_day: date) -> str | None:
    """Return the habit (date-independent name) of a cache key that was read on `day`.

    Return None if the key's kind is not logged, or if its date is neither `day` nor `previous_day`.
    """
    name, *parts = text.split(":")
    kind = _KINDS.get(name)
    if kind is None or len(parts) != kind.pattern.count(":"):
        return None
    if "date" in kind.parts:
        day_labels = {day.isoformat(): TODAY, previous_day.isoformat(): BEFORE}
        if parts[-1] not in day_labels:
            return None
        parts[-1] = day_labels[parts[-1]]
    return ":".join((name, *parts))


def key_of(habit: str, day: date, previous_day: date) -> str:
    """Convert a habit back to a cache key, by replacing `today` or `before` with the actual date."""
    name, *parts = habit.split(":")
    if "date" in _KINDS[name].parts:
        parts[-1] = {TODAY: day, BEFORE: previous_day}[parts[-1]].isoformat()
    return ":".join((name, *parts))


def symbol_of(habit: str) -> str:
    """Return the symbol in a date-independent cache key name, or the market if it is a summary key."""
    return habit.split(":", 2)[1]


def mean_ttl_seconds(kind: Kind, is_over: bool, sessions: TradingHours, now: datetime) -> float:
    """Return the mean TTL, in seconds, of a cache entry of this kind that is loaded now.

    `is_over` says that the entry is about a past day, in which case trading hours do not shorten its TTL.
    """
    by_session = kind.by_session and not is_over
    return time_to_live(kind.seconds, sessions if by_session else None, now) * (1 - JITTER / 2)


@dataclass(frozen=True)
class SlotTtls:
    """Computes how many time slots each key would stay cached, if loaded on a given day and slot.

    Training and prediction look this far ahead for a read.
    """

    habits: Sequence[str]
    market: str
    _known: dict[tuple[date, int], Ints] = field(default_factory=dict)

    @cached_property
    def _groups(self) -> tuple[list[tuple[str, bool]], Ints]:
        groups = [(habit.partition(":")[0], habit.endswith(f":{BEFORE}")) for habit in self.habits]
        distinct = sorted(set(groups))
        indexes = {group: index for index, group in enumerate(distinct)}
        return distinct, np.array([indexes[group] for group in groups], np.int64)

    def __call__(self, day: date, slot: int) -> Ints:
        """Return each key's TTL in ten-minute slots; 0 if it is under half a slot, as for a quote."""
        distinct, indexes = self._groups
        if (day, slot) not in self._known:
            sessions = trading_hours_for(self.market, day)
            now = datetime.combine(day, time(), ZONES[self.market]) + timedelta(seconds=slot * SLOT_SECONDS)
            seconds = np.array([
                mean_ttl_seconds(_KINDS[name], is_over, sessions, now) + _KINDS[name].stale_seconds
                for name, is_over in distinct
            ])  # fmt: skip
            slots = np.maximum(seconds // SLOT_SECONDS, seconds >= SLOT_SECONDS / 2)
            self._known[day, slot] = np.minimum(slots, LIVES_MAX).astype(np.int64)
        return self._known[day, slot][indexes]
