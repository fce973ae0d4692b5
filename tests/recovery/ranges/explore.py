"""Enumerate every history up to a length, and every disaster that can follow it."""

from collections import Counter
from copy import copy
from dataclasses import dataclass, field, replace
from itertools import combinations
from pathlib import Path

from tests.recovery.ranges.oracle import Plain, is_allowed, is_allowed_from_bucket
from tests.recovery.ranges.repair import Outcome, Repair
from tests.recovery.ranges.world import FIRST_ROWS, LAYOUTS, OPERATIONS, Store, World, without
from tiering.recovery.plan.range_facts import Doubt

SHORTEST_FILE = Path(__file__).with_name("shortest.txt")


@dataclass(frozen=True)
class Case:
    """A history and a disaster.

    Attributes:
        operations: Pairs of an operation and a key. The value that operation number n writes is n, counted from 1.
        point: How many operations the restored stores have seen. None if they are lost and start empty.
        lost_file: The Parquet file that is missing afterwards, named after the version that wrote it, or "".
    """

    layout: str
    operations: tuple
    point: int | None
    restored: frozenset
    lost_file: str
    outcome: Outcome = field(compare=False)

    def __str__(self):
        steps = [f"{operation} {key}".strip() for operation, key in self.operations]
        if self.point is not None:
            steps.insert(self.point, "[backup]")
        stores = " and ".join(sorted(self.restored)) or "nothing"
        disaster = f"{'lose' if self.point is None else 'restore'} {stores}"
        return f"{self.layout}: {', '.join(steps)}; {disaster}" + (f"; lose {self.lost_file}" if self.lost_file else "")


@dataclass
class Exploration:
    """Attributes:
    wrong: The cases whose rows differ from the oracle's without a report.
    needless: The cases that are reported although an exact copy is left.
    false_alarms: The cases that only the final check reports, although their rows are right.
    shortest: The first case that reached each branch of the planner.
    """

    counts: Counter = field(default_factory=Counter)
    wrong: list = field(default_factory=list)
    needless: list = field(default_factory=list)
    false_alarms: list = field(default_factory=list)
    shortest: dict = field(default_factory=dict)


def explore(layout, length):
    """Check all histories of up to `length` operations, the shorter ones first."""
    result = Exploration()
    histories = [((), (World(layout),), (Plain(FIRST_ROWS, frozenset(FIRST_ROWS)),))]
    for value in range(1, length + 1):
        longer = []
        for operations, worlds, plains in histories:
            for operation, key in OPERATIONS:
                if world := worlds[-1].after(operation, key, value):
                    plain = plains[-1].after(operation, key, value)
                    assert world.moved_rows | world.hot.rows == plain.rows, (operations, operation)
                    longer.append(((*operations, (operation, key)), (*worlds, world), (*plains, plain)))
                    _check_disasters(result, *longer[-1])
        histories = longer
    return result


def _list_disasters(layout, length):
    stores = LAYOUTS[layout]
    yield length, frozenset()
    yield None, frozenset(stores) - {"lake"}
    if "ledger" in stores:
        yield None, frozenset({"ledger"})
    for size in range(1, len(stores) + 1):
        for restored in combinations(stores, size):
            for point in range(length):
                yield point, frozenset(restored)


def _restore(now, then, restored):
    world = copy(now)
    names = {"hot", "warm", "ledger", *restored} - {"database"} if "database" in restored else set(restored)
    if now.is_table and "ledger" in names:  # warm tables are in the ledger's database
        names.add("warm")
    for name in names:
        setattr(world, name, getattr(then, name) if then else Store())
    return world


def _check_disasters(result, operations, worlds, plains):
    layout = worlds[0].layout
    databases = frozenset(LAYOUTS[layout]) - {"lake"}
    result.counts["histories"] += 1
    for point, restored in _list_disasters(layout, len(operations)):
        world = _restore(worlds[-1], None if point is None else worlds[point], restored)
        for lost_file in ("", *world.lake.saved):
            outcome = _reconcile(world, point, lost_file)
            case = Case(layout, operations, point, restored, lost_file, outcome)
            if point is None and restored == databases:
                is_right = is_allowed_from_bucket(outcome.rows, plains[-1])
            else:
                is_right = is_allowed(outcome.rows, plains[point:], restored, databases)
            result.counts["states"] += 1
            result.counts["reported"] += outcome.is_reported
            result.counts["reported but right"] += outcome.is_reported and is_right
            for branch in sorted(outcome.branches):
                result.shortest.setdefault(branch, case)
            if not is_right and not outcome.is_reported:
                result.wrong.append(case)
            # The oracle does without some rows that the check rightly misses: later ones if only some databases went
            # back, and those that an undo had returned to a database that is lost.
            has_lost_undo = point is None and ("undelete", "") in operations
            is_exact = is_right and (outcome.rows == plains[-1].rows or (databases <= restored and not has_lost_undo))
            if is_exact and outcome.difference and not outcome.is_reported:
                result.false_alarms.append(case)
            if not is_right:
                result.counts["wrong"] += 1
                result.counts["wrong, and the final check notices"] += outcome.difference is not None
            if outcome.is_reported and _has_exact_copy(case, databases):
                result.needless.append(case)


def _has_exact_copy(case, databases):
    """Whether all databases went back together, and the file of that time or its copies for undo must exist."""
    if case.point is None or case.lost_file or not databases <= case.restored:
        return False
    if case.outcome.plan.doubt is Doubt.LATER_ROWS:  # rows written to an empty range are kept, and that is reported
        return False
    earlier = {operation for operation, _ in case.operations[: case.point]}
    later = {operation for operation, _ in case.operations[case.point :]}
    has_undo_copies = earlier <= {"write", "remove", "warm", "cold"}
    return "lake" in case.restored or has_undo_copies or not later & {"sweep", "erase"}


def read_shortest():
    """Read the saved shortest histories, with the model's outcome for each."""
    return [parse_case(line) for line in SHORTEST_FILE.read_text().splitlines()]


def parse_case(line):
    """Return the case that is printed as this line."""
    layout, _, rest = line.partition(": ")
    history, disaster, *lost = rest.split("; ")
    steps = history.split(", ")
    point = steps.index("[backup]") if "[backup]" in steps else None
    operations = tuple(tuple(step.partition(" ")[::2]) for step in steps if step != "[backup]")
    restored = frozenset(disaster.split(" ", 1)[1].split(" and ")) - {"nothing"}
    lost_file = lost[0].removeprefix("lose ") if lost else ""
    worlds = [World(layout)]
    for value, (operation, key) in enumerate(operations, start=1):
        worlds.append(worlds[-1].after(operation, key, value))
    outcome = _reconcile(_restore(worlds[-1], None if point is None else worlds[point], restored), point, lost_file)
    return Case(layout, operations, point, restored, lost_file, outcome)


def _reconcile(world, point, lost_file):
    world = copy(world)
    world.lake = replace(world.lake, saved=without(world.lake.saved, {lost_file}))
    return Repair(world, is_ledger_new=point is None).run()
