"""The model: which rows must, may and must not exist, and which holds apply. It imports nothing of the product.

Each row has a set of allowed values, in which ABSENT stands for no row. A write narrows the set to one value. An
operation with several correct outcomes widens it, and the next query narrows it again to what was returned: a row that
has been seen must stay, and one that has been missed must not come back.
"""

from __future__ import annotations

import math
from collections import Counter
from dataclasses import dataclass, field
from typing import NamedTuple

from tests.history.operations import DOCUMENTS, HOT_MONGO, HOT_PG, LAKE, TABLE, WARM_PG

ABSENT = 0
"""All other values number the writes, so a later write has a greater value."""

DUE_AFTER_DAYS = {"hot-to-warm": 1, "merge": 0, "compress": 2, "warm-to-cold": 4, "expire": 10}
"""The policy: the age of a unit's end at which each transition is due."""

RESTORE_WINDOW_DAYS = 3
"""The policy: for this long, a restore of PostgreSQL finds the lake as it was."""

WAITING_DIGITS = "258"
"""The policy: in a dataset with `move_when`, a row waits if its value ends in one of these."""

MIRROR = "mirror"
"""The store of the copies in the other region's lake. They may be used, but that region may be unreachable."""

WRITTEN_TO = {TABLE: HOT_PG, DOCUMENTS: HOT_MONGO}


class Violation(AssertionError):
    """The product broke a rule of the model."""

    def __init__(self, rule, detail):
        super().__init__(f"{rule}: {detail}")
        self.rule = rule


def require(condition, rule, detail):
    if not condition:
        raise Violation(rule, detail)


class Key(NamedTuple):
    dataset: str
    day: int
    person: str


class Copy(NamedTuple):
    """A physical copy of a row.

    `tier` is hot, warm, cold (any lake object), trash (also stage tables), or deleted (the trash of a delete).
    """

    key: Key
    value: int
    store: str
    tier: str


@dataclass(frozen=True)
class Point:
    """A restore point: the allowed values then, the last value written, and the rows that were in the hot tier.

    `exact_until` is the first day on which the lake need not have its objects any more, and `lake_changes` the model's
    count at that time.
    """

    allowed: dict[Key, frozenset[int]]
    last_value: int
    hot: frozenset[Key]
    exact_until: float
    lake_changes: int


@dataclass
class Model:
    """The expected state.

    Attributes:
        written: every value that each row has ever had.
        ended: each row's last value before it was seen absent. A copy of that or an earlier one need not come back.
        deleted: the rows that were ever deleted. Giving one back is a write, and its older copies are not its own.
        deletes: by its number, the value that each row had before a delete; ABSENT once a restore makes it unsure.
        holds: (dataset, day), where a day of None is the whole dataset.
        erasing: persons whose erasure was interrupted. Any of their rows may exist.
        is_reconciled: False from a restore or failover until the next complete reconcile.
        is_mirror_enough: False from a restore, which may remove superseded copies, until the mirror has caught up.
        to_report: rows whose last copy in this region a restore destroyed. Reconcile has to find or report them.
        reported: the rows per (dataset, day or None) that reconcile has reported lost, and no query has missed yet.
        lake_changes: counts what may take objects from the lake before their time: restores, damage and erasures.
        lost_units: (dataset, day) of the units that reconcile reported lost. Queries over them may fail.
        journaled: the values that a killed writer has acknowledged.
        overtaken: the rows that were written or deleted since then.
        conditional_datasets: those that have `move_when`.
        may_hold_back: rows have moved since then, so that a replay may be unable to tell whether they changed.
    """

    today: int = 0
    last_value: int = 0
    allowed: dict[Key, frozenset[int]] = field(default_factory=dict)
    written: dict[Key, set[int]] = field(default_factory=dict)
    ended: Counter = field(default_factory=Counter)
    deleted: set[Key] = field(default_factory=set)
    deletes: dict[int, dict[Key, int]] = field(default_factory=dict)
    holds: set[tuple[str, int | None]] = field(default_factory=set)
    erased: set[str] = field(default_factory=set)
    erasing: set[str] = field(default_factory=set)
    points: dict[int, Point] = field(default_factory=dict)
    is_reconciled: bool = True
    is_mirror_enough: bool = True
    to_report: set[Key] = field(default_factory=set)
    reported: Counter = field(default_factory=Counter)
    lake_changes: int = 0
    lost_units: set[tuple[str, int]] = field(default_factory=set)
    journaled: dict[Key, int] = field(default_factory=dict)
    overtaken: set[Key] = field(default_factory=set)
    may_hold_back: bool = False
    conditional_datasets: tuple[str, ...] = ()

    @property
    def is_healthy(self):
        """Whether every command has to succeed."""
        return self.is_reconciled and not self.lost_units

    @property
    def gone(self):
        """The erased persons, except those whom a restore brought back into a unit that is now under a hold."""
        return self.erased - {key.person for key, allowed in self.allowed.items() if allowed != {ABSENT}}

    def name_of(self, person):
        """Return the name of the first person with this number who has not been erased."""
        return next(name for n in range(1000) if (name := f"person-{person}-{n:03}") not in self.erased)

    def is_held(self, dataset, day):
        return bool(self.holds & {(dataset, day), (dataset, None)})

    def is_past_retention(self, day):
        return day + 1 + DUE_AFTER_DAYS["expire"] <= self.today

    def is_due(self, dataset, day):
        return self.is_past_retention(day) and not self.is_held(dataset, day)

    def waits(self, key, value):
        return key.dataset in self.conditional_datasets and str(value)[-1] in WAITING_DIGITS

    def rows_of(self, dataset, day):
        return [key for key in self.allowed if (key.dataset, key.day) == (dataset, day)]

    # -- operations ---------------------------------------------------------------------------------------------

    def next_value(self):
        self.last_value += 1
        return self.last_value

    def write(self, key, value=None):
        """Return the row's new value."""
        value = value or self.next_value()
        self.allowed[key] = frozenset({value})
        self.written.setdefault(key, set()).add(value)
        self.to_report.discard(key)
        self.overtaken.add(key)
        return value

    def may_write(self, values):
        for key, value in values.items():
            self.allowed[key] = self.allowed.get(key, frozenset({ABSENT})) | {value}
            self.written.setdefault(key, set()).add(value)

    def journal(self, keys):
        """Return the values of a write that is acknowledged, and stays invisible until its replay."""
        self.journaled = {key: self.next_value() for key in keys}
        self.overtaken = set()
        self.may_hold_back = False
        return self.journaled

    def replay(self, listed):
        """Accept a replay that has listed some (key, value) as held back. Return how many rows it must have written."""
        journaled = {key: value for key, value in self.journaled.items() if key.person not in self.erased}
        self.journaled = {}
        for key, value in journaled.items():
            if (key, value) in listed:
                require(key in self.overtaken or self.may_hold_back, "a write was held back for no reason", key)
            else:
                require(key not in self.overtaken, "an overtaken write was not held back", key)
                self.write(key, value)
        return len(journaled.items() - listed)

    def may_expire(self, dataset):
        for key in self.allowed:
            is_waiting = all(self.waits(key, value) for value in self.allowed[key])
            if key.dataset == dataset and self.is_due(dataset, key.day) and not is_waiting:
                self.allowed[key] |= {ABSENT}

    def expired(self, dataset, day, hot):
        """Accept the receipt of an expiry. Only late rows that are still in the hot tier may outlive their unit."""
        require(not self.is_held(dataset, day), "a held unit expired", (dataset, day))
        require(self.is_past_retention(day), "a unit expired early", (dataset, day))
        for key in set(self.rows_of(dataset, day)) - hot:
            self.allowed[key] = frozenset({ABSENT})
            self.to_report.discard(key)

    def may_undo(self, dataset, day):
        """An undo may bring back a unit's expired or deleted rows. It changes no other row."""
        for key in self.rows_of(dataset, day):
            if ABSENT in self.allowed[key] and key.person not in self.erased:
                self.allowed[key] |= self.written[key]

    def may_delete(self, keys):
        for key in keys:
            if not self.is_held(key.dataset, key.day):
                self.allowed[key] |= {ABSENT}
                self.to_report.discard(key)
                self.deleted.add(key)

    def delete(self, keys, number):
        """Accept a delete that has finished. It has no number if it found no rows."""
        for key in keys:
            is_protected = self.is_held(key.dataset, key.day) and ABSENT not in self.allowed[key]
            require(not is_protected, "a held row was deleted", key)
        if number:
            sure = {key: min(self.allowed[key]) if len(self.allowed[key]) == 1 else ABSENT for key in keys}
            self.deletes[number] = sure
        self.overtaken |= {key for key in keys if ABSENT not in self.allowed[key]}
        self.may_delete(keys)
        self.allowed |= dict.fromkeys(keys, frozenset({ABSENT}))

    def undelete(self, number, days):
        """Accept the undo of a delete in some units. A row that has been written since keeps its value."""
        for key, value in self.deletes.pop(number).items():
            if key.day in days and ABSENT in self.allowed[key] and key.person not in self.erased:
                is_sure = value and key.person not in self.erasing
                self.allowed[key] = self.allowed[key] - {ABSENT} | {value} if is_sure else self._any_of(key)

    def _any_of(self, key):
        return self.allowed[key] | self.written[key]

    def begin_erasure(self, name):
        self.erasing.add(name)
        self.lake_changes += 1
        for key in self.allowed:
            if key.person == name and not self.is_held(key.dataset, key.day):
                self.allowed[key] |= {ABSENT, *self.written[key]}

    def finish_erasure(self, name):
        for key in (key for key in self.allowed if key.person == name):
            is_protected = self.is_held(key.dataset, key.day) and ABSENT not in self.allowed[key]
            require(not is_protected, "a held row was erased", key)
            self.allowed[key] = frozenset({ABSENT})
        self.erasing.discard(name)
        self.erased.add(name)
        self.lake_changes += 1

    def present(self, copies=()):
        """Return the present state as a restore point."""
        hot = frozenset(copy.key for copy in copies if copy.tier == "hot")
        exact_until = self.today + RESTORE_WINDOW_DAYS if self.is_healthy and not self.erasing else -math.inf
        return Point(dict(self.allowed), self.last_value, hot, exact_until, self.lake_changes)

    def mirror(self):
        self.is_mirror_enough |= self.is_healthy

    def fail_over(self, copies):
        """The lake is now the mirror's. That loses no row: a copy is kept until its successor is mirrored."""
        left = {(copy.key, copy.value) for copy in copies if copy.store != MIRROR}
        for key, allowed in self.allowed.items():
            if self.is_mirror_enough and ABSENT not in allowed:
                require(left & {(key, value) for value in allowed}, "a failover lost a row", key)
        self._go_back({LAKE}, self.present(), copies)

    def restore(self, stores, point, copies):
        self.is_mirror_enough = False
        self._go_back(stores, point, copies)

    def _go_back(self, stores, point, copies):
        """Some stores went back to a point, and `copies` is all that is left in any store."""
        self.is_reconciled = False
        self.lake_changes += LAKE in stores
        is_lake_whole = self.today < point.exact_until and self.lake_changes == point.lake_changes
        is_table_exact = is_lake_whole and {HOT_PG, WARM_PG} <= stores
        self.deletes = {number: dict.fromkeys(rows, ABSENT) for number, rows in self.deletes.items()}
        copies = [copy for copy in copies if copy.tier != "deleted"]
        if not self.to_report:
            self.reported.clear()
        if WARM_PG in stores:
            self.to_report.clear()  # the ledger that knew of them is gone
        for key, before in self.allowed.items():
            left = [copy for copy in copies if copy.key == key]
            self.allowed[key] = self._after_restore(key, stores, point, left)
            if is_table_exact and key.dataset == TABLE and ABSENT not in point.allowed.get(key, {ABSENT}):
                self.allowed[key] = point.allowed[key]  # in whichever tier it was, and whatever was done to it since
            elif self._has_survived(key, left):
                self.to_report.discard(key)
            elif key in self.deleted and WRITTEN_TO[key.dataset] in stores:
                continue  # it may have been written after the point, although it existed then
            elif ABSENT not in before and _is_known_to_ledger(key, stores, point):
                self.to_report.add(key)

    def _has_survived(self, key, left):
        if key in self.deleted:
            left = [copy for copy in left if copy.tier in ("hot", "warm")]
        return any(copy.store != MIRROR and copy.value > self.ended[key] for copy in left)

    def _after_restore(self, key, stores, point, left):
        before = self.allowed[key]
        then = point.allowed.get(key, {ABSENT})
        mirrored = {copy.value for copy in left if copy.store == MIRROR}
        left = [copy for copy in left if copy.store != MIRROR]
        surviving = {copy.value for copy in left}
        if key.person in self.erased | self.erasing:
            return frozenset({ABSENT, *surviving, *mirrored})
        # The present value, if it has survived; a store that went back may also show what it had then.
        values = set(before & surviving or surviving | mirrored) | before & mirrored
        values |= {copy.value for copy in left if copy.store in stores and copy.tier != "trash"}
        is_required = self._has_survived(key, left) and ABSENT not in before
        if key.dataset == TABLE and stores & {HOT_PG, WARM_PG}:
            # PostgreSQL at its restored point is the truth, so what was written later may or may not exist.
            values |= {value for value in surviving | mirrored if value in then or value > point.last_value}
            has_stayed = any(copy.store not in stores and copy.tier in ("hot", "warm") for copy in left)
            is_required &= ABSENT not in then or has_stayed
        hot = [copy for copy in left if copy.tier == "hot"]
        if hot and not self.is_past_retention(key.day):
            is_required = True
        if current := before & {copy.value for copy in hot if copy.store not in stores}:
            values = set(current) if len(before) == 1 else values
        return frozenset(values if is_required else values | {ABSENT})

    def reconcile(self, losses, unreadable):
        """Accept the report of a reconcile: the lost rows per (dataset, day), and the units that stay unreadable."""
        self.reported |= losses
        for name in self.erasing:
            self.begin_erasure(name)
        for key in self.allowed:
            if key.person in self.erased and not self.is_held(key.dataset, key.day):
                self.allowed[key] = frozenset({ABSENT})
        self.is_reconciled, self.lost_units = True, {unit for unit in unreadable if unit[1] is not None}

    # -- observations -------------------------------------------------------------------------------------------

    def observe(self, dataset, days, rows):
        """Check the (key, value) pairs that a query over these days returned."""
        doubled = [key for key, count in Counter(key for key, _ in rows).items() if count > 1]
        require(not doubled, "a row is doubled", doubled)
        found = dict(rows)
        require(found.keys() <= self.allowed.keys(), "a row was never written", found.keys() - self.allowed.keys())
        for key, allowed in self.allowed.items():
            if key.dataset != dataset or key.day not in days:
                continue
            value = found.get(key, ABSENT)
            require(value in allowed, self._rule_broken_by(key, value), f"{key} is {value}, not in {set(allowed)}")
            if self.is_reconciled and key in self.to_report:
                self._account_for(key, value)
            if self.is_healthy and key.person not in self.erased | self.erasing:
                self.allowed[key] = frozenset({value})
                self.ended[key] = min(self.ended[key], value - 1) if value else max(self.written[key])

    def _account_for(self, key, value):
        self.to_report.remove(key)
        if value == ABSENT and key.person not in self.erased | self.erasing and not self.is_due(key.dataset, key.day):
            unit = key.dataset, key.day if self.reported[key.dataset, key.day] else None
            require(self.reported[unit], "a row was lost without a report", key)
            self.reported[unit] -= 1

    def _rule_broken_by(self, key, value):
        if value == ABSENT:
            return "a held row is missing" if self.is_held(key.dataset, key.day) else "a row is missing"
        if key.person in self.erased:
            return "an erased person is readable"
        return "a row came back" if self.allowed[key] == {ABSENT} else "a row has the wrong value"


def _is_known_to_ledger(key, stores, point):
    """Return whether the loss of a row is one that the ledger can notice, and not part of the RPO of a restore."""
    was_there = ABSENT not in point.allowed.get(key, {ABSENT})
    if WARM_PG in stores:
        return was_there and key not in point.hot
    return was_there or WRITTEN_TO[key.dataset] not in stores
