"""What a desk reads again and again, as numbers about every key: the features from which the next reads are predicted.

Days are cut into slots of ten minutes. After each slot `note` takes in who read what; `features` then describes each
key as it is known before the next slot begins, and nothing of what comes. All is decayed counts, so that memory and
time do not grow with history, and replaying a log gives the same numbers as having been there.

Time that nobody reads in does not count: on a Monday morning Friday's habits are as fresh as on Saturday.
Does not: know how keys are spelt, or what a model is (access/preload/plan/model.py).
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from datetime import date
from typing import Any

import numpy as np
from numpy.typing import NDArray

Floats = NDArray[np.float32]
Ints = NDArray[np.int64]
Flags = NDArray[np.bool_]

SLOTS = 144
SLOT_SECONDS = 600
HALF_LIVES = (1.5, 6.0, 54.0, 270.0)
"""In slots in which somebody reads: a quarter of an hour, an hour, a day, a week."""

RETURN_SLOTS = 4
"""Who reads after so many slots without a read has come, or come back, and goes through what they follow."""

LIVES_MAX = 48
"""Slots: nobody looks further ahead than a desk's day."""

FEATURES = (
    *(f"read_{half_life:g}" for half_life in HALF_LIVES),
    "slots_since", "same_slot_lately", "same_slot", "next_slot", "slot_before", "around_slot", "while_it_lives",
    "any_slot", "just_read", "who_returns", "who_returns_soon", "who_is_here", "who_just_came", "symbol_now",
    "symbol_burst", "slot", "life",
)  # fmt: skip
FREQUENCY, RECENCY, LIFE = FEATURES.index("read_54"), FEATURES.index("slots_since"), FEATURES.index("life")

_SINCE_MAX = 500.0
_DAYS_LATELY, _DAYS = 0.45, 0.12
_LATE, _SOON = 0.12, 0.02


@dataclass(frozen=True, slots=True)
class DayReads:
    """What was read on one day, in order of time: who read which key in which slot."""

    day: date
    is_open: bool
    slot: Ints
    key: Ints
    reader: Ints

    def within(self, slot: int) -> tuple[Ints, Ints]:
        """The keys and readers of one slot."""
        begin, end = np.searchsorted(self.slot, (slot, slot + 1))
        return self.key[begin:end], self.reader[begin:end]


class Habits:
    """The habits of a desk. Not for several threads at once.

    `symbol_of`: for each key the number of its symbol. Who reads has a number below `readers`.
    """

    def __init__(self, symbol_of: Ints, readers: int) -> None:
        keys = len(symbol_of)
        self.symbol_of = symbol_of
        self._symbols = int(symbol_of.max(initial=0)) + 1
        self.rates = np.zeros((len(HALF_LIVES), keys), np.float32)
        self.last = np.full(keys, -_SINCE_MAX, np.float32)
        self.clock = np.zeros(1)
        self.symbols = np.zeros((2, self._symbols), np.float32)
        # By how fast it forgets, closed or open exchange, and slot of the day: in which share of the days it was read.
        self.profile = np.zeros((2, 2, SLOTS, keys), np.float32)
        self.days = np.zeros(2)
        # What each reader reads in the slot in which they come, and in others; how often they did.
        self.coming = np.zeros((readers, keys), np.float32)
        self.staying = np.zeros((readers, keys), np.float32)
        self.counts = np.zeros((2, readers))
        # In which share of the open days a reader first came, and came back, in a slot.
        self.arrivals = np.zeros((2, readers, SLOTS), np.float32)
        self._begin_day()

    def _begin_day(self) -> None:
        readers, keys = self.coming.shape
        self._today = np.zeros((SLOTS, keys), bool)
        self._arrived = np.zeros((2, readers, SLOTS), bool)
        self._seen = np.zeros((readers, keys), bool)
        self._idle = np.full(readers, SLOTS)
        self._has_come = np.zeros(readers, bool)
        self._is_here = np.zeros(readers, bool)
        self._just_came = np.zeros(readers, bool)

    # -- noting reads --------------------------------------------------------------------------------------

    def note(self, slot: int, key: Ints, reader: Ints) -> None:
        """Take in a slot that is over: who read which key, as often as they did."""
        self._note_readers(slot, key, reader)
        if not len(key):
            return
        self.clock += 1
        read = np.unique(key)
        for place, half_life in enumerate(HALF_LIVES):
            kept = np.float32(2.0 ** (-1.0 / half_life))
            self.rates[place] *= kept
            self.rates[place, read] += 1 - kept
        # Of a symbol it counts how many read it, not how often.
        pairs = np.unique(reader * self._symbols + self.symbol_of[key]) % self._symbols
        readers_by_symbol = np.bincount(pairs, minlength=self._symbols).astype(np.float32)
        for place, half_life in enumerate((HALF_LIVES[0], HALF_LIVES[-1])):
            kept = np.float32(2.0 ** (-1.0 / half_life))
            self.symbols[place] = self.symbols[place] * kept + readers_by_symbol * (1 - kept)
        self.last[read] = self.clock
        self._today[slot, read] = True

    def _note_readers(self, slot: int, key: Ints, reader: Ints) -> None:
        is_here = np.zeros(len(self._idle), bool)
        is_here[reader] = True
        comes = is_here & (self._idle >= RETURN_SLOTS)
        order = np.argsort(reader, kind="stable")
        who, begins = np.unique(reader[order], return_index=True)
        for number, keys in zip(who, np.split(key[order], begins[1:]), strict=False):
            habit, count, least = (
                (self.coming, self.counts[0], _LATE) if comes[number] else (self.staying, self.counts[1], _SOON)
            )
            count[number] += 1
            share = np.float32(max(least, 1.0 / (count[number] + 1)))
            read = np.unique(keys)
            habit[number] *= 1 - share
            habit[number, read] += share
            if comes[number]:
                self._seen[number] = False
            self._seen[number, read] = True
        self._arrived[0, comes & ~self._has_come, slot] = True
        self._arrived[1, comes & self._has_come, slot] = True
        self._has_come |= comes
        self._just_came = comes
        self._idle = np.where(is_here, 0, self._idle + 1)
        self._is_here = is_here

    def end_day(self, is_open: bool) -> None:
        """Take in a day that is over."""
        kind = int(is_open)
        self.days[kind] += 1
        for place, least in enumerate((_DAYS_LATELY, _DAYS)):
            share = np.float32(max(least, 1.0 / self.days[kind]))
            self.profile[place, kind] *= 1 - share
            self.profile[place, kind] += share * self._today
        if is_open:
            share = np.float32(max(0.1, 1.0 / self.days[kind]))
            self.arrivals += share * (self._arrived - self.arrivals)
        self._begin_day()

    # -- features ------------------------------------------------------------------------------------------

    def features(self, slot: int, is_open: bool, life: Ints) -> Floats:
        """Describe every key before a slot begins, a row each, in the order of FEATURES.

        Args:
            slot: that is about to begin; those before it were noted.
            is_open: whether the exchange trades today.
            life: how many slots an entry of each key would live, were it loaded now.
        """
        lately, long = self.profile[:, int(is_open)]
        sums = np.cumsum(long[slot : slot + LIVES_MAX], axis=0)
        ahead = sums[np.clip(life, 1, len(sums)) - 1, np.arange(len(life))]
        returns, stays = self._who(slot)
        unseen = self.coming[self._just_came] * ~self._seen[self._just_came]
        now, usual = self.symbols[:, self.symbol_of]
        columns = (
            *self.rates, np.minimum(self.clock - self.last, _SINCE_MAX), lately[slot], long[slot],
            long[min(slot + 1, SLOTS - 1)], long[max(slot - 1, 0)], long[max(slot - 2, 0) : slot + 3].mean(0), ahead,
            long.sum(0), self._today[max(slot - 3, 0) : slot].any(0), returns @ self.coming,
            self._returning(slot, life), stays @ self.staying, unseen.sum(0), now, now / (usual + 0.05),
            np.full(len(life), slot), life,
        )  # fmt: skip
        return np.stack([np.asarray(column, np.float32) for column in columns], axis=1)

    def _who(self, slot: int) -> tuple[Floats, Floats]:
        """How probably each reader comes in this slot, and who is here."""
        first, again = self.arrivals
        still = np.maximum(1.0 - first[:, :slot].sum(1), 0.05)
        comes = np.where(self._has_come, (self._idle >= RETURN_SLOTS) * again[:, slot], first[:, slot] / still)
        return comes.astype(np.float32), self._is_here.astype(np.float32)

    def _returning(self, slot: int, life: Ints) -> Floats:
        """How many readers are to be expected who come, or come back, and read a key while it lives."""
        first, again = self.arrivals
        expected_reads = np.zeros(len(life), np.float32)
        still = np.maximum(1.0 - first[:, :slot].sum(1), 0.05)
        for slots in np.unique(life):
            coming = first[:, slot : slot + slots].sum(1) / still * ~self._has_come + again[:, slot : slot + slots].sum(
                1
            )
            expected = np.minimum(coming, 1.5).astype(np.float32) @ self.coming
            expected_reads = np.where(life == slots, expected, expected_reads)
        return expected_reads

    # -- storing -------------------------------------------------------------------------------------------

    KEPT = ("symbol_of", "rates", "last", "clock", "symbols", "profile", "days", "coming", "staying", "counts",
            "arrivals")  # fmt: skip

    def arrays(self) -> dict[str, NDArray[Any]]:
        """What is to be kept to go on later, between two days."""
        return {name: getattr(self, name) for name in self.KEPT}

    @classmethod
    def restored(cls, arrays: Mapping[str, NDArray[Any]]) -> Habits:
        """Make habits anew from what `arrays` gave.

        Raises:
            ValueError: these are no habits: of other shapes or kinds, or with symbols that there cannot be.
        """
        symbol_of, coming = arrays["symbol_of"], arrays["coming"]
        if symbol_of.ndim != 1 or coming.ndim != 2 or coming.shape[1] != len(symbol_of):
            raise ValueError("arrays of different shapes")
        if symbol_of.dtype != np.int64 or not ((symbol_of >= 0) & (symbol_of < len(symbol_of))).all():
            raise ValueError("more symbols than keys")
        made = cls(symbol_of, len(coming))
        for name in cls.KEPT:
            fresh, kept = getattr(made, name), arrays[name]
            if (kept.shape, kept.dtype) != (fresh.shape, fresh.dtype):
                raise ValueError(f"{name} is {kept.dtype} {kept.shape}, not {fresh.dtype} {fresh.shape}")
            setattr(made, name, kept)
        return made
