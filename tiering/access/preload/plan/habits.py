"""Compute per-key features of recurring read patterns, from which the next cache reads are predicted.

A day has 144 ten-minute slots. After each slot, `record_slot` notes who read what. `features` then describes each key
using only what is known before the next slot. All state consists of decayed counts, so memory and time do not grow with
history, and replaying a log gives the same features as live updates.

Slots without reads do not decay the counts, so Friday's patterns still count fully on Monday morning.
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
"""The half-lives of the read counts, in slots with reads: about 15 minutes, an hour, a working day and week."""

RETURN_SLOTS = 4
"""A user who reads again after this many idle ten-minute slots counts as newly arriving.

An arriving user is likely to go through the keys that they usually read.
"""

LIVES_MAX = 48
"""The longest prediction horizon, in slots: one working day."""

FEATURES = (
    *(f"read_{half_life:g}" for half_life in HALF_LIVES),
    "slots_since", "same_slot_lately", "same_slot", "next_slot", "slot_before", "around_slot", "while_it_lives",
    "any_slot", "just_read", "who_returns", "who_returns_soon", "who_is_here", "who_just_came", "symbol_now",
    "symbol_burst", "slot", "life",
)  # fmt: skip
FREQUENCY = FEATURES.index("read_54")
RECENCY = FEATURES.index("slots_since")
LIFE = FEATURES.index("life")

_SINCE_MAX = 500.0
_DAYS_LATELY = 0.45
_DAYS = 0.12
_LATE = 0.12
_SOON = 0.02


@dataclass(frozen=True, slots=True)
class DayReads:
    """One day's reads in time order, as parallel arrays of slot, key and reader."""

    day: date
    is_open: bool
    slot: Ints
    key: Ints
    reader: Ints

    def reads_in_slot(self, slot: int) -> tuple[Ints, Ints]:
        """Return the keys and readers of one slot."""
        begin, end = np.searchsorted(self.slot, (slot, slot + 1))
        return self.key[begin:end], self.reader[begin:end]


class ReadHabits:
    """Decayed statistics of who reads which cache key and when, from which the model's features are computed.

    `symbol_of` maps keys to symbol numbers. Readers are numbered from 0. Not thread-safe.
    """

    def __init__(self, symbol_of: Ints, readers: int) -> None:
        keys = len(symbol_of)
        self.symbol_of = symbol_of
        self._symbols = int(symbol_of.max(initial=0)) + 1
        self.rates = np.zeros((len(HALF_LIVES), keys), np.float32)
        self.last = np.full(keys, -_SINCE_MAX, np.float32)
        self.clock = np.zeros(1)
        self.symbols = np.zeros((2, self._symbols), np.float32)
        # The fraction of days with a read, by decay rate, closed or open exchange, slot and key.
        self.profile = np.zeros((2, 2, SLOTS, keys), np.float32)
        self.days = np.zeros(2)
        # What each reader reads in the slot of arrival and in other slots, and how many such slots there were.
        self.coming = np.zeros((readers, keys), np.float32)
        self.staying = np.zeros((readers, keys), np.float32)
        self.counts = np.zeros((2, readers))
        # The fraction of trading days on which a reader first arrived, or returned, in each slot.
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

    # -- recording reads -----------------------------------------------------------------------------------

    def record_slot(self, slot: int, key: Ints, reader: Ints) -> None:
        """Record the reads of a finished slot. (key, reader) pairs may repeat."""
        self._record_readers(slot, key, reader)
        if not len(key):
            return
        self.clock += 1
        read_keys = np.unique(key)
        for index, half_life in enumerate(HALF_LIVES):
            decay = np.float32(2.0 ** (-1.0 / half_life))
            self.rates[index] *= decay
            self.rates[index, read_keys] += 1 - decay
        # For a symbol, count distinct readers rather than reads.
        pairs = np.unique(reader * self._symbols + self.symbol_of[key]) % self._symbols
        readers_by_symbol = np.bincount(pairs, minlength=self._symbols).astype(np.float32)
        for index, half_life in enumerate((HALF_LIVES[0], HALF_LIVES[-1])):
            decay = np.float32(2.0 ** (-1.0 / half_life))
            self.symbols[index] = self.symbols[index] * decay + readers_by_symbol * (1 - decay)
        self.last[read_keys] = self.clock
        self._today[slot, read_keys] = True

    def _record_readers(self, slot: int, key: Ints, reader: Ints) -> None:
        is_here = np.zeros(len(self._idle), bool)
        is_here[reader] = True
        is_arriving = is_here & (self._idle >= RETURN_SLOTS)
        order = np.argsort(reader, kind="stable")
        readers, begins = np.unique(reader[order], return_index=True)
        for number, keys in zip(readers, np.split(key[order], begins[1:]), strict=False):
            habit, count, min_share = (
                (self.coming, self.counts[0], _LATE) if is_arriving[number] else (self.staying, self.counts[1], _SOON)
            )
            count[number] += 1
            share = np.float32(max(min_share, 1.0 / (count[number] + 1)))
            read_keys = np.unique(keys)
            habit[number] *= 1 - share
            habit[number, read_keys] += share
            if is_arriving[number]:
                self._seen[number] = False
            self._seen[number, read_keys] = True
        self._arrived[0, is_arriving & ~self._has_come, slot] = True
        self._arrived[1, is_arriving & self._has_come, slot] = True
        self._has_come |= is_arriving
        self._just_came = is_arriving
        self._idle = np.where(is_here, 0, self._idle + 1)
        self._is_here = is_here

    def end_day(self, is_open: bool) -> None:
        """Add the finished day's reads to the daily statistics. `is_open` says whether it was a trading day."""
        kind = int(is_open)
        self.days[kind] += 1
        for index, min_share in enumerate((_DAYS_LATELY, _DAYS)):
            share = np.float32(max(min_share, 1.0 / self.days[kind]))
            self.profile[index, kind] *= 1 - share
            self.profile[index, kind] += share * self._today
        if is_open:
            share = np.float32(max(0.1, 1.0 / self.days[kind]))
            self.arrivals += share * (self._arrived - self.arrivals)
        self._begin_day()

    # -- features ------------------------------------------------------------------------------------------

    def features(self, slot: int, is_open: bool, life: Ints) -> Floats:
        """Return one row of FEATURES per key, at the start of `slot`. Earlier slots must have been recorded.

        A slot is a ten-minute period of the day. `is_open` says whether the exchange trades today. `life` gives each
        key's TTL, in slots, if the key were loaded now.
        """
        lately, long = self.profile[:, int(is_open)]
        sums = np.cumsum(long[slot : slot + LIVES_MAX], axis=0)
        ahead = sums[np.clip(life, 1, len(sums)) - 1, np.arange(len(life))]
        returns, stays = self._reader_probabilities(slot)
        unseen = self.coming[self._just_came] * ~self._seen[self._just_came]
        now, usual = self.symbols[:, self.symbol_of]
        columns = (
            *self.rates, np.minimum(self.clock - self.last, _SINCE_MAX), lately[slot], long[slot],
            long[min(slot + 1, SLOTS - 1)], long[max(slot - 1, 0)], long[max(slot - 2, 0) : slot + 3].mean(0), ahead,
            long.sum(0), self._today[max(slot - 3, 0) : slot].any(0), returns @ self.coming,
            self._expected_readers(slot, life), stays @ self.staying, unseen.sum(0), now, now / (usual + 0.05),
            np.full(len(life), slot), life,
        )  # fmt: skip
        return np.stack([np.asarray(column, np.float32) for column in columns], axis=1)

    def _reader_probabilities(self, slot: int) -> tuple[Floats, Floats]:
        """Return each reader's probability of arriving in this slot, and which readers are active."""
        first, returns = self.arrivals
        not_arrived = np.maximum(1.0 - first[:, :slot].sum(1), 0.05)
        returning = np.where(self._idle >= RETURN_SLOTS, returns[:, slot], 0.0)
        arrival = np.where(self._has_come, returning, first[:, slot] / not_arrived)
        return arrival.astype(np.float32), self._is_here.astype(np.float32)

    def _expected_readers(self, slot: int, life: Ints) -> Floats:
        """Estimate, for each cache key, how many new or returning readers will read it before its TTL ends."""
        first, returns = self.arrivals
        expected_reads = np.zeros(len(life), np.float32)
        not_arrived = np.maximum(1.0 - first[:, :slot].sum(1), 0.05)
        for slots in np.unique(life):
            window = slice(slot, slot + slots)
            coming = first[:, window].sum(1) / not_arrived * ~self._has_come + returns[:, window].sum(1)
            expected = np.minimum(coming, 1.5).astype(np.float32) @ self.coming
            expected_reads = np.where(life == slots, expected, expected_reads)
        return expected_reads

    # -- storing -------------------------------------------------------------------------------------------

    KEPT = ("symbol_of", "rates", "last", "clock", "symbols", "profile", "days", "coming", "staying", "counts",
            "arrivals")  # fmt: skip

    def arrays(self) -> dict[str, NDArray[Any]]:
        """Return the state to persist between days."""
        return {name: getattr(self, name) for name in self.KEPT}

    @classmethod
    def from_arrays(cls, arrays: Mapping[str, NDArray[Any]]) -> ReadHabits:
        """Rebuild the read statistics from the result of `arrays`.

        Raises:
            ValueError: A shape, type or symbol number is invalid.
        """
        symbol_of = arrays["symbol_of"]
        coming = arrays["coming"]
        if symbol_of.ndim != 1 or coming.ndim != 2 or coming.shape[1] != len(symbol_of):
            raise ValueError("arrays of different shapes")
        if symbol_of.dtype != np.int64 or not ((symbol_of >= 0) & (symbol_of < len(symbol_of))).all():
            raise ValueError("more symbols than keys")
        habits = cls(symbol_of, len(coming))
        for name in cls.KEPT:
            template = getattr(habits, name)
            saved_array = arrays[name]
            if (saved_array.shape, saved_array.dtype) != (template.shape, template.dtype):
                raise ValueError(
                    f"{name} is {saved_array.dtype} {saved_array.shape}, not {template.dtype} {template.shape}"
                )
            setattr(habits, name, saved_array)
        return habits
