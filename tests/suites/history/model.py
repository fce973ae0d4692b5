"""The model: which rows must, may and must not exist, and which holds apply. It imports nothing of the product.

Each row has a set of allowed values, in which ABSENT stands for no row. A write narrows the set to one value. An
operation with several correct outcomes widens it, and the next query narrows it again to what was returned: a row that
has been seen must stay, and one that has been missed must not come back.

The model knows what the application and the operator did, what the commands printed, and which rows the application
finds in its own table or collection. It knows nothing of Tiering's copies. After a restore, the rows are those that
restores.py gives, except in the time ranges that reconcile names.
"""

from __future__ import annotations

import math
from collections import Counter, defaultdict
from dataclasses import dataclass, field
from typing import NamedTuple

from tests.suites.history.operations import DOCUMENTS, HOT_MONGO, HOT_PG, LAKE, TABLE, WARM_PG
from tests.suites.history.restores import ABSENT, NO_ROW, Cause, Change, RowHistory

DUE_AFTER_DAYS = {"hot-to-warm": 1, "merge": 0, "compress": 2, "warm-to-cold": 4, "expire": 10}
"""The policy: the age of a unit's end at which each transition is due."""

RESTORE_WINDOW_DAYS = 3
"""The policy: for this long, a restore of PostgreSQL finds the lake as it was."""

WAITING_DIGITS = "258"
"""The policy: in a dataset with `move_when`, a row waits if its value ends in one of these."""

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


@dataclass(frozen=True)
class Point:
    """A restore point, with the model's attributes of the same names at that time.

    `position` is the length of the log, and `exact_until` the first day on which the lake need not have its objects.
    """

    allowed: dict[Key, frozenset[int]]
    own: frozenset[Key]
    moved: dict[Key, frozenset[int]]
    erased: frozenset[str]
    position: int
    exact_until: float
    lake_changes: int
    sweeps: int


@dataclass
class Model:
    """The expected state.

    Attributes:
        written: every value that each row has ever had.
        own: the rows that the application found in its own table or collection after the last operation.
        moved: the values that moves may have taken out of the hot store. Deleting a late row can reveal one.
        log: every change of a row, in the order of real time.
        updates: the values that an update or a conversion has set.
        deletes: by its number, the value that each row had before a delete; ABSENT once a restore makes it unsure.
        holds: (dataset, day), where a day of None is the whole dataset.
        erasing: persons whose erasure was interrupted. Any of their rows may exist.
        is_reconciled: False from a restore or failover until the next complete reconcile.
        is_mirror_enough: False from a restore, which may remove superseded copies, until the mirror has caught up.
        at_risk: the rows that may differ after a restore, provided that reconcile names their time range.
        restored: the stores that went back since the last reconcile. Without the ledger and the lake, nothing
            records the time ranges, so a loss may name only its dataset.
        sweeps: counts the sweeps, and the restores, which discard copies too.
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
    own: frozenset[Key] = frozenset()
    moved: dict[Key, frozenset[int]] = field(default_factory=dict)
    log: list[tuple[Key, Change]] = field(default_factory=list)
    updates: set[int] = field(default_factory=set)
    deletes: dict[int, dict[Key, int]] = field(default_factory=dict)
    holds: set[tuple[str, int | None]] = field(default_factory=set)
    erased: set[str] = field(default_factory=set)
    erasing: set[str] = field(default_factory=set)
    points: dict[int, Point] = field(default_factory=dict)
    is_reconciled: bool = True
    is_mirror_enough: bool = True
    at_risk: set[Key] = field(default_factory=set)
    restored: set[str] = field(default_factory=set)
    sweeps: int = 0
    lake_changes: int = 0
    lost_units: set[tuple[str, int]] = field(default_factory=set)
    journaled: dict[Key, int] = field(default_factory=dict)
    overtaken: set[Key] = field(default_factory=set)
    may_hold_back: bool = False
    conditional_datasets: tuple[str, ...] = ()
    _logged: dict[Key, frozenset[int]] = field(default_factory=dict)
    _was_healthy: bool = True

    @property
    def is_healthy(self):
        """Whether every command has to succeed."""
        return self.is_reconciled and not self.lost_units

    @property
    def gone(self):
        """The erased persons, except those whom a restore brought back into a unit that is now under a hold."""
        return self.erased - {key.person for key, allowed in self.allowed.items() if allowed != NO_ROW}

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

    def finish_operation(self, own, by_application=False):
        """Log how an operation has changed the rows. `own` are those that the application's tables have afterwards."""
        for key, new in self.allowed.items():
            old = self._logged.get(key, NO_ROW)
            if new == old:
                continue
            if by_application:
                cause = Cause.APPLICATION
            elif not (self._was_healthy and self.is_healthy):
                cause = Cause.INCIDENT
            else:
                cause = Cause.HOT_CORRECTION if key in self.own or key in own else Cause.TIERED_CORRECTION
            self.log.append((key, Change(cause, old, new)))
        for key, values in self.allowed.items():
            if values == NO_ROW and self.is_healthy:
                self.moved.pop(key, None)
            elif key not in own:
                self.moved[key] = self.moved.get(key, frozenset()) | values - NO_ROW
        self.own = frozenset(own)
        self._logged = dict(self.allowed)
        self._was_healthy = self.is_healthy

    def next_value(self, waits=None):
        """Return a new value. `waits` chooses one that does or does not wait in a dataset with `move_when`."""
        self.last_value += 1
        while waits not in (None, str(self.last_value)[-1] in WAITING_DIGITS):
            self.last_value += 1
        return self.last_value

    def write(self, key, value=None):
        """Return the row's new value."""
        value = value or self.next_value()
        self.allowed[key] = frozenset({value})
        self.written.setdefault(key, set()).add(value)
        self.at_risk.discard(key)
        self.overtaken.add(key)
        return value

    def delete_own(self, keys):
        """The application has deleted these rows from its table. A moved version that one had replaced reappears."""
        for key in keys:
            self.allowed[key] = NO_ROW | self.moved.get(key, frozenset())

    def may_move(self, keys):
        """A move that is old enough for these rows is about to run, or they are written past the hot store."""
        for key in keys:
            if values := frozenset(value for value in self.allowed[key] - NO_ROW if not self.waits(key, value)):
                self.moved[key] = self.moved.get(key, frozenset()) | values
                self.log.append((key, Change(Cause.MOVE, values, values)))

    def old_rows(self, dataset):
        return [key for key in self.allowed if key.dataset == dataset and key.day < self.today]

    def only_in_hot_store(self, keys):
        """An untier, or a run that reopens rows, has removed the moved versions of these rows."""
        self.moved |= dict.fromkeys(keys, frozenset())

    def reopened_rows(self, dataset):
        keys = [key for key in self.own if key.dataset == dataset and not self.is_held(dataset, key.day)]
        return [key for key in keys if all(self.waits(key, value) for value in self.allowed[key])]

    def update(self, keys, value, is_sure=True):
        """Give a new value to those of the rows that exist, and to the moved versions that they have replaced."""
        self.updates.add(value)
        for key in keys:
            if self.allowed[key] != NO_ROW:
                self.allowed[key] = (self.allowed[key] & NO_ROW if is_sure else self.allowed[key]) | {value}
                self.written[key].add(value)
                self.overtaken.add(key)
            if self.moved.get(key):
                self.moved[key] |= {value}

    def convert(self, dataset, value, is_sure):
        """A conversion is an update of the rows outside the application's table."""
        keys = [key for key in self.allowed if key.dataset == dataset]
        own_values = {key: self.allowed[key] for key in self.own}
        self.update(keys, value, is_sure)
        self.allowed |= own_values

    def may_write(self, values):
        for key, value in values.items():
            self.allowed[key] = self.allowed.get(key, NO_ROW) | {value}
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

    def expired(self, dataset, day, own):
        """Accept the receipt of an expiry. Only late rows that the application still has may outlive their unit."""
        require(not self.is_held(dataset, day), "a held unit expired", (dataset, day))
        require(self.is_past_retention(day), "a unit expired early", (dataset, day))
        for key in set(self.rows_of(dataset, day)) - own:
            self.allowed[key] = NO_ROW

    def may_undo(self, dataset, day):
        """An undo may bring back a unit's expired or deleted rows, and the values from before an update."""
        for key in self.rows_of(dataset, day):
            if self.allowed[key] & {ABSENT, *self.updates} and key.person not in self.erased:
                self.allowed[key] |= self.written[key]
            self.moved[key] = frozenset(self.written[key])

    def may_delete(self, keys):
        for key in keys:
            if not self.is_held(key.dataset, key.day):
                self.allowed[key] |= {ABSENT}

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
        self.allowed |= dict.fromkeys(keys, NO_ROW)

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
            self.allowed[key] = NO_ROW
        self.erasing.discard(name)
        self.erased.add(name)
        self.lake_changes += 1

    def present(self):
        """Return the present state as a restore point."""
        exact_until = self.today + RESTORE_WINDOW_DAYS if self.is_healthy and not self.erasing else -math.inf
        state = dict(self.allowed), self.own, dict(self.moved), frozenset(self.erased)
        return Point(*state, len(self.log), exact_until, self.lake_changes, self.sweeps)

    def mirror(self):
        self.is_mirror_enough |= self.is_healthy

    # -- restores -----------------------------------------------------------------------------------------------

    def fail_over(self):
        """The lake is now the mirror's. That loses no row: a copy is kept until its successor is mirrored."""
        safe = self._uncorrected_rows(since=0) if self.is_mirror_enough else set()
        self._go_back({LAKE}, self.present(), safe)

    def damage(self):
        self.is_mirror_enough = False
        self._go_back({LAKE}, self.present(), safe=set())

    def restore(self, stores, point):
        """Some stores went back to a point. Naming its range does not excuse the loss of a row that is surely kept."""
        safe = set()
        is_lake_whole = self.today < point.exact_until and self.lake_changes == point.lake_changes
        if is_lake_whole and self.sweeps == point.sweeps:
            safe |= self._uncorrected_rows(since=point.position)
        if is_lake_whole and {HOT_PG, WARM_PG} <= stores and LAKE not in stores:
            safe |= {key for key, values in point.allowed.items() if key.dataset == TABLE and ABSENT not in values}
        self.is_mirror_enough = False
        self._go_back(stores, point, safe)

    def lose_ledger(self):
        """PostgreSQL is new and empty. The rows that were in the application's table are lost without a report."""
        self.is_mirror_enough = False
        self.points.clear()
        self.deletes.clear()
        self._begin_incident()
        self.at_risk = {key for key in self.allowed if key.dataset == TABLE or key not in self.own}
        self.delete_own(key for key in self.own if key.dataset == TABLE)

    def _uncorrected_rows(self, since):
        """Return the rows that exist, are not due to expire, and that Tiering has not changed since a log position."""
        corrected = {key for key, change in self.log[since:] if change.cause not in (Cause.APPLICATION, Cause.MOVE)}
        existing = {key for key, values in self.allowed.items() if ABSENT not in values}
        return {key for key in existing - corrected if not self.is_due(key.dataset, key.day)}

    def _begin_incident(self):
        self.is_reconciled = self._was_healthy = False
        self.sweeps += 1
        self.deletes = {number: dict.fromkeys(rows, ABSENT) for number, rows in self.deletes.items()}

    def _go_back(self, stores, point, safe):
        self._begin_incident()
        self.lake_changes += LAKE in stores
        self.restored |= stores
        changes = defaultdict(list)
        for key, change in self.log[point.position :]:
            changes[key].append(change)
        filled = {(key.dataset, key.day) for key, values in point.allowed.items() if ABSENT not in values}
        self.at_risk = set()
        for key, now in self.allowed.items():
            is_hot_restored = WRITTEN_TO[key.dataset] in stores
            then = point.allowed.get(key, NO_ROW)
            moved_then = point.moved.get(key, frozenset())
            may_reappear = key.dataset == DOCUMENTS or (key.dataset, key.day) not in filled
            history = RowHistory(then, key in point.own, moved_then, may_reappear, tuple(changes[key]), now)
            values = history.after_restore(is_hot_restored, WARM_PG in stores)
            if key.person in self.erased - point.erased | self.erasing:
                values = NO_ROW | self.written[key]  # until reconcile repeats the erasure
            self.allowed[key] = values
            self.moved[key] = self.moved.get(key, frozenset()) | moved_then
            is_own = key in (point.own if is_hot_restored else self.own)
            if not is_own and (key not in safe or ABSENT in values):
                self.at_risk.add(key)

    def may_revive_expired(self):
        """A reconcile runs by the real clock, by which no row is past its retention, as after a longer `retention`."""
        for key in self.at_risk:
            if self.is_past_retention(key.day) and ABSENT in self.allowed[key]:
                self.allowed[key] |= self.written[key]

    def reconcile(self, named, accept_loss=False):
        """Accept the report of a reconcile: the (dataset, day) of each loss, where a day of None names no range."""
        require(not (named and self.is_healthy), "a loss is reported although nothing has happened", named)
        has_lost_all_records = {WARM_PG, LAKE} <= self.restored
        for key in self.at_risk:
            if (key.dataset, key.day) in named or (has_lost_all_records and (key.dataset, None) in named):
                self.allowed[key] |= NO_ROW | self.written[key]
            elif self.is_due(key.dataset, key.day):
                self.allowed[key] |= NO_ROW  # a lost file that is past its retention counts as expired
        for name in self.erasing:
            self.begin_erasure(name)
        for key in self.allowed:
            if key.person in self.erased and not self.is_held(key.dataset, key.day):
                self.allowed[key] = NO_ROW
        self.is_reconciled = True
        self.lost_units = set() if accept_loss else {unit for unit in named if unit[1] is not None}
        self.at_risk = {key for key in self.at_risk if (key.dataset, key.day) in self.lost_units}
        self.restored.clear()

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
            if self.is_healthy and key.person not in self.erased | self.erasing:
                self.allowed[key] = frozenset({value})

    def _rule_broken_by(self, key, value):
        if value == ABSENT:
            return "a held row is missing" if self.is_held(key.dataset, key.day) else "a row is missing"
        if key.person in self.erased:
            return "an erased person is readable"
        return "a row came back" if self.allowed[key] == NO_ROW else "a row has the wrong value"
