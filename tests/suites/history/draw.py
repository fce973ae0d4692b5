"""Draw a history from a seed. The draw does not see the servers, so a seed always gives the same operations."""

from __future__ import annotations

import random
from copy import deepcopy
from itertools import takewhile

from tests.suites.history import operations as op
from tests.suites.history.flow_calls import draw_flows
from tests.suites.history.model import DUE_AFTER_DAYS
from tests.suites.history.operations import DATASETS, PERSONS, STORES, TABLE, History
from tests.suites.history.staging import COMMANDS

REGIONS_EVERY = 10
AGES = (0, 2, 3, 5, 5, 6, 6, 7, 12)
"""The ages in days at which rows are written: some for each tier, and one past the retention."""

KILL_CHANCES = {
    op.Move: 0.17,
    **dict.fromkeys((op.Compact, op.Sweep, op.Undo, op.Undelete), 0.2),
    **dict.fromkeys((op.Delete, op.Erase, op.Untier), 0.3),
}

STAGING_HABITS = (
    ("untier", "sweep"),
    ("install", "write", "hot-to-warm", "warm-to-cold", "sweep"),
    ("install", "reconcile", "delete", "sweep"),
)
"""What people do on staging, each of which would cost production rows."""

ENDING = (
    op.Reconcile(accept_loss=True),
    *(op.Move(dataset, transition) for dataset in DATASETS for transition in ("hot-to-warm", "merge")),
    op.Mirror(),
    op.Wait(15),
    op.Sweep(),
    op.Fsck(),
)
"""Shows what was still hidden: rows in lost units, and rows whose only copy is in the trash."""


def world_of(seed):
    if seed % REGIONS_EVERY == 0:
        return "regions"
    return "one-database" if seed % 2 else "two-databases"


def draw_history(seed, length):
    """Draw `length` operations, of which the last are ENDING."""
    draw = _Draw(random.Random(seed), world_of(seed))
    operations = draw.opening()
    while len(operations) < length - len(ENDING):
        operations += draw.next()
    if draw.world == "regions":
        before_incident = list(takewhile(lambda operation: not isinstance(operation, op.INCIDENTS), operations))
        operations.insert(len(before_incident), op.Drill(seed))
    operations = [*operations[: max(0, length - len(ENDING))], *ENDING]
    operations = _draw_whole_runs(operations, seed)
    table = "" if draw.world == "regions" else ("", "/ordinary", "/partitioned")[seed % 3]
    views = "+views" if draw.world != "two-databases" and seed % 4 != 3 else ""
    when = "+when" if seed % 5 in (1, 2) else ""
    route = "+in-place" if draw.world + table == "one-database/ordinary" and seed // 12 % 2 == 0 else ""
    return History(draw.world + table + views + when + route, draw_flows(operations, seed))


def _draw_whole_runs(operations, seed):
    """Replace half of the compactions with a run of everything that is due, which ends with a compaction."""
    dice = random.Random(f"run {seed}")
    return [
        op.RunAll(step.dataset) if isinstance(step, op.Compact) and dice.random() < 0.5 else step for step in operations
    ]


class _Draw:
    """Each method draws a few operations. It remembers enough to aim them at units and holds that probably exist."""

    def __init__(self, dice, world):
        self.dice = dice
        self.world = world
        self.today = 0
        self.points = []  # `ahead` at each restore point
        self.first_point = 1
        self.holds = []
        self.has_staging = False
        self.ahead = {}  # (dataset, day) → the transitions that the unit has before it, if nothing is restored

    def opening(self):
        """Start with a warm unit that is due to become cold in each dataset, and a restore point."""
        operations = []
        for dataset in DATASETS:
            operations += self._write((dataset, -self.dice.choice((6, 7, 9)))) + self._move(dataset, "hot-to-warm")
        return [*operations, *self.back_up()]

    def next(self):
        weights = {
            self.write: 24,
            self.client_write: 5,
            self.kill_writer: 6,
            self.any_move: 3,
            self.due_moves: 20,
            self.wait: 2,
            self.sweep: 4,
            self.maintain: 7,
            self.delete: 7,
            self.delete_in_application: 6,
            self.update: 5,
            self.untier: 6,
            self.hold: 6,
            self.erase: 5,
            self.back_up: 2,
            self.restore: 14 if self.world == "regions" else 9,
            self.mirror: 2,
            self.change_region: 11 if self.world == "regions" else 3,
            self.edit_policy: 4,
            self.damage: 4,
            self.restore_after_a_mistake: 3,
            self.use_staging: 0 if self.world == "regions" else 7,
            self.lose_ledger: 0 if self.world == "regions" else 2,
            self.change_cluster: 0 if self.world == "regions" else 2,
        }
        [chosen] = self.dice.choices(list(weights), list(weights.values()))
        if chosen == self.kill_writer:  # a killed command would come after the replay
            return chosen()
        return [self._sometimes_killed(operation) for operation in chosen()]

    def write(self):
        unit = self.dice.choice(DATASETS), self.today - self.dice.choice(AGES)
        unit = self._unit() if self.dice.random() < 0.45 else unit
        return self._write(unit) + self._some_of(lambda: self.due_moves(unit))

    def client_write(self, unit=None):
        [write] = self._write(unit or self._unit())
        modes = ("analytical", "analytical", "real_time", *["archival"] * (write.dataset == TABLE))
        return [op.ClientWrite(**vars(write), modes=tuple(self.dice.sample(modes, self.dice.randint(2, 3))))]

    def kill_writer(self):
        """Change some of its rows before the replay."""
        unit = self._unit()
        before = self._write(unit)
        changes = (
            lambda: self._write(unit),
            lambda: self.client_write(unit),
            lambda: [op.Delete(*unit, tuple(sorted(self.dice.sample(PERSONS, 2))))],
            lambda: self.due_moves(unit),
            self.erase,
        )
        meanwhile = self._some_of(*self.dice.sample(changes, len(changes)))
        return [*before, op.KillWriter(*unit, tuple(PERSONS)), *meanwhile, op.Replay()]

    def any_move(self):
        return self._move(self.dice.choice(DATASETS), self.dice.choice(op.TRANSITIONS))

    def due_moves(self, unit=None):
        """Draw up to three moves of one unit that are probably due."""
        unit = unit or self.dice.choice([one for one in self.ahead if self._due(one)] or [self._unit()])
        moves = []
        for _ in range(self.dice.choice((1, 2, 3, 3))):
            if transition := self._due(unit):
                moves += self._move(unit[0], transition)
        return moves

    def wait(self, days=1):
        self.today += days
        return [op.Wait(days)]

    def sweep(self):
        """The sweep keeps a copy until its undo window has passed and its successor is mirrored."""
        return [*self._some_of(self.mirror), *self.wait(self.dice.choice((1, 2, 2))), op.Sweep()]

    def maintain(self):
        unit = self._unit()
        return [self.dice.choice((op.Compact(unit[0]), op.Rehydrate(*unit), op.Undo(*unit), op.Undo(*unit), op.Fsck()))]

    def delete(self):
        dataset, day = self._unit()
        persons = tuple(sorted(self.dice.sample(PERSONS, self.dice.choice((1, 2, 2, len(PERSONS))))))
        deleted = op.Delete(dataset, self.dice.choice((day, day, None)), persons)
        return [deleted, *self._some_of(lambda: [*self._some_of(self.write, self.due_moves), op.Undelete()])]

    def delete_in_application(self):
        """Bring some rows into the application's table in one of the ways that there are, and delete them there."""
        unit = self._unit()
        [write] = self._write(unit)
        ways = (
            lambda: [write],
            lambda: [write, *self._move(unit[0], "merge"), op.Undo(*unit)],
            lambda: [op.Reopen(**vars(write)), *self._move(unit[0], "hot-to-warm")],
            lambda: [op.Untier(*unit), op.Resume(unit[0])],
        )
        return [*self.dice.choice(ways)(), op.AppDelete(**vars(write)), *self._some_of(self.restore)]

    def update(self):
        _, day = self.dice.choice([unit for unit in self.ahead if unit[0] == TABLE] or [(TABLE, None)])
        persons = tuple(sorted(self.dice.sample(PERSONS, 3)))
        return [self.dice.choice((op.Update(day, persons), op.Update(None, persons), op.Convert()))]

    def untier(self):
        dataset, day = self._unit()
        self.ahead[dataset, day] = [one for one in DUE_AFTER_DAYS if one != "merge"]
        meanwhile = self._some_of(self.write, self.any_move)
        return [op.Untier(dataset, self.dice.choice((day, day, None))), *meanwhile, op.Resume(dataset)]

    def hold(self):
        if self.holds and self.dice.random() < 0.5:
            return [op.Lift(*self.holds.pop(self.dice.randrange(len(self.holds))))]
        dataset, day = self._unit()
        self.holds.append((dataset, None if self.dice.random() < 0.2 else day))
        return [op.Hold(*self.holds[-1])]

    def erase(self):
        """A hold usually refuses an erasure, so most are preceded by lifting the holds."""
        lifted, self.holds = (self.holds, []) if self.dice.random() < 0.7 else ([], self.holds)
        person = self.dice.choice(PERSONS)
        others = (person - 1,) if person % 2 else ()
        return [*(op.Lift(*hold) for hold in lifted), op.Erase(person, others)]

    def back_up(self):
        self.points.append(deepcopy(self.ahead))
        return [op.Backup(len(self.points))]

    def restore(self):
        before = self._some_of(self.back_up, self.due_moves)
        point = max(self.first_point, len(self.points) - int(self.dice.expovariate(0.8)))
        chosen = self.dice.choices(STORES, (2, 3, 2, 2, 4), k=self.dice.choice((1, 1, 1, 2, 2, 3, 12)))
        stores = tuple(store for store in STORES if store in chosen)
        if op.WARM_PG in stores or (op.HOT_PG in stores and self.world != "two-databases"):
            self.ahead = deepcopy(self.points[point - 1])
        return [*before, op.Restore(point, stores), *self._until_reconciled()]

    def lose_ledger(self):
        before = self._some_of(self.due_moves, self.delete)
        self.first_point = len(self.points) + 1
        return [*before, op.LoseLedger(), op.Reconcile(accept_loss=True), *self.back_up()]

    def mirror(self):
        return [op.Mirror()]

    def change_region(self):
        before = self._some_of(self.due_moves, self.sweep)
        if self.world != "regions":
            return [*before, op.Failover(), *self._until_reconciled()]
        self.first_point = len(self.points) + 1  # earlier ones stay behind in the old region
        return [*before, self.dice.choice((op.Failover(), op.Switchover())), *self.back_up()]

    def edit_policy(self):
        return [op.EditPolicy(self.dice.choice((TABLE, *DATASETS)), self.dice.choice(op.POLICY_EDITS))]

    def damage(self):
        unit, moves = self._cold_unit(self.dice.choice(DATASETS))
        damaged = [*moves, *self._some_of(self.mirror), op.Damage(*unit, self.dice.randrange(100))]
        return [*damaged, *self._some_of(self.sweep, lambda: [op.Scrub()]), *self._until_reconciled()]

    def restore_after_a_mistake(self):
        """Change a cold unit, sweep after the undo window, and take PostgreSQL back to before the change."""
        unit, moves = self._cold_unit(TABLE)
        before = [*moves, *self.back_up()]
        mistake = self.dice.choice((op.Delete(*unit, (0, 2, 4)), op.Update(unit[1], (0, 2, 4)), op.Untier(*unit)))
        restore = op.Restore(len(self.points), (op.HOT_PG, op.WARM_PG))
        return [*before, mistake, op.Mirror(), *self.wait(2), op.Sweep(), op.PruneMirror(), restore, op.Reconcile()]

    def use_staging(self):
        """Most staging systems are new; an old one has fallen behind production."""
        unit, moves = self._cold_unit(self.dice.choice((TABLE, *DATASETS)))
        if not self.has_staging or self.dice.random() < 0.6:
            moves.append(op.Stage(is_copy=self.dice.random() < 0.65))
        self.has_staging = True
        commands = self.dice.choice((*STAGING_HABITS, tuple(self.dice.sample(COMMANDS, 4))))
        return [*moves, op.Staged(commands, *unit)]

    def change_cluster(self):
        self.first_point = len(self.points) + 1
        self.has_staging = True
        return [op.NewCluster(), *self.back_up()]

    def _cold_unit(self, dataset):
        """Choose a unit that is probably cold, or else write one. Return it, and the operations that it takes."""
        cold = [unit for unit, ahead in self.ahead.items() if unit[0] == dataset and ahead == ["expire"]]
        if cold:
            return self.dice.choice(cold), []
        unit = dataset, self.today - self.dice.choice((5, 6, 7))
        return unit, [*self._write(unit), *self._move(dataset, "hot-to-warm"), *self._move(dataset, "warm-to-cold")]

    def _until_reconciled(self):
        """Schedules and applications do not wait for the operator."""
        meanwhile = (
            self.sweep,
            self.sweep,
            self.due_moves,
            self.any_move,
            self.write,
            self.hold,
            self.mirror,
            self.back_up,
        )
        drawn = self.dice.sample(meanwhile, self.dice.choice((0, 0, 1, 1, 2)))
        operations = [operation for draw in drawn for operation in draw()]
        if self.dice.random() < 0.2:
            operations.append(op.Kill(op.Reconcile(), self.dice.randint(1, 8)))
        return operations + (self.restore() if self.dice.random() < 0.1 else [op.Reconcile(self.dice.random() < 0.6)])

    def _sometimes_killed(self, operation):
        if self.dice.random() >= KILL_CHANCES.get(type(operation), 0):
            return operation
        return op.Kill(operation, self.dice.randint(1, self.dice.choice((4, 10, 20))))

    def _some_of(self, *draws):
        return [operation for draw in draws if self.dice.random() < 0.5 for operation in draw()]

    def _write(self, unit):
        ahead = self.ahead.setdefault(unit, [one for one in DUE_AFTER_DAYS if one != "merge"])
        if not {"hot-to-warm", "merge"} & set(ahead):
            ahead.insert(0, "merge" if ahead else "expire")
        return [op.Write(*unit, tuple(sorted(self.dice.sample(PERSONS, self.dice.randint(1, 3)))))]

    def _move(self, dataset, transition):
        for unit, ahead in self.ahead.items():
            if unit[0] == dataset and self._due(unit) == transition:
                del ahead[: ahead.index(transition) + 1]
        return [op.Move(dataset, transition)]

    def _due(self, unit):
        """Guess the unit's next transition: hot rows move first, and otherwise it is the last one that is due."""
        dataset, day = unit
        due = [one for one in self.ahead[unit] if self.today - day > DUE_AFTER_DAYS[one]]
        due = [one for one in due if one != "compress" or dataset == TABLE]
        return due and (due[0] if due[0] in ("hot-to-warm", "merge") else due[-1])

    def _unit(self):
        return self.dice.choice(list(self.ahead)[-6:])
