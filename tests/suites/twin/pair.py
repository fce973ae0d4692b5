"""A tiered dataset and its twin: what tables and collections share."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections import Counter
from collections.abc import Callable
from dataclasses import asdict
from datetime import timedelta
from random import Random
from typing import NamedTuple

from flows.compact import compact
from flows.rehydrate import rehydrate
from flows.sweep import sweep
from tests.suites.history.flow_calls import MOVE_FLOWS
from tests.suites.history.model import Violation, require
from tests.suites.history.world import DAY_0, time_of
from tests.suites.twin import operations as op
from tests.suites.twin.cases import Attempt, find_case
from tests.suites.twin.compare import require_same
from tests.suites.twin.world import DUE_AFTER_DAYS
from tiering.cli.lifecycle.transitions import shown_name
from tiering.errors import TieringError

REFUSED = object()
"""The result of an attempt that ended in an error by design."""


class Reader(NamedTuple):
    """A way to read.

    Attributes:
        compare: returns False if it has nothing to compare, REFUSED, or its range if it has chosen another.
        weights: how often it is drawn for a range without and with a cold unit. Whatever opens DuckDB takes ten times
            as long as the others, and is drawn less often.
    """

    compare: Callable
    weights: tuple[float, float]


class Failed(Exception):  # noqa: N818
    """A command or a flow has ended with an error, which is named as the client's errors are."""


class Pair(ABC):
    """Has a method for each operation, with its name in lower case. The method returns False if it was skipped.

    Attributes:
        columns: the name and type (columns.py) of each column of a query, in order.
        units: day → (tier, generation) of the units that have left the hot tier, read from the ledger's table.
        rehydrated: the same for the units that were rehydrated, as they were then.
        deleted: the number of the last deletion and the twin's rows that it removed, while it can be undone.
        stderr: of the last command.
    """

    name: str
    time: str
    key: tuple[str, ...]
    columns: dict[str, str]
    errors = (TieringError, Failed)

    def __init__(self, world, setup, readers, report):
        self.world = world
        self.setup = setup
        self.readers = readers
        self.report = report
        self.counts = Counter()
        self.units = {}
        self.rehydrated = {}
        self.deleted = None
        self.create()

    def step(self, operation):
        kind = type(operation).__name__.lower()
        try:
            is_skipped = getattr(self, kind)(**vars(operation)) is False
            if not isinstance(operation, op.Read):
                self.counts["skipped" if is_skipped else f"did: {_name_of(operation)}"] += 1
                self.deleted = self.deleted if isinstance(operation, op.Delete) else None
                self._read_ledger()
        except Violation:
            raise
        except Exception as exc:
            raise Violation(f"{_name_of(operation)} crashes with {type(exc).__name__}", exc) from exc

    @abstractmethod
    def create(self):
        """Create and install both."""

    @abstractmethod
    def typed_twin(self):
        """Return a relation in PostgreSQL that has the twin's rows in the typed `columns` of queries and the lake."""

    @abstractmethod
    def read_both(self):
        """Return all rows of the hot table or collection, and those of the twin."""

    @abstractmethod
    def has_late_rows(self, day):
        """Return whether the hot tier has rows of a unit."""

    @abstractmethod
    def in_iceberg(self, day):
        """Return the columns in which a cold unit's rows must equal the twin's, and a test for those rows."""

    @abstractmethod
    def write(self, way, day, slots, seed, is_partial):
        """Write to both."""

    @abstractmethod
    def choose_filter(self, random, *, is_for_sql=False):
        """Choose the `where` of a read or a deletion, as column → accepted values."""

    @abstractmethod
    def as_values(self, where):
        """Convert a filter for the client."""

    @abstractmethod
    def as_sql(self, begin, end, where):
        """Convert a range and a filter to a condition."""

    @abstractmethod
    def delete_from_twin(self, begin, end, where, *, is_for_sql):
        """Delete the twin's matching rows, and return them."""

    @abstractmethod
    def restore_to_twin(self, rows):
        """Put deleted rows back."""

    def read(self, reader, day, last, seed):
        random = Random(seed)
        begin, end = choose_range(random, day, last)
        if (result := self.readers[reader].compare(self, reader, begin, end, random)) not in (False, REFUSED):
            tiers = self.tiers(*result or (begin, end))
            self.counts[f"compared: {reader}, {next(t for t in ('cold', 'warm', 'hot') if t in tiers)}"] += 1

    def delete(self, way, day, last, seed):
        random = Random(seed)
        is_for_sql = way == "command"
        begin, end = choose_range(random, day, last)
        where = self.choose_filter(random, is_for_sql=is_for_sql) or {"symbol": [random.choice(op.SYMBOLS)]}
        if is_for_sql:
            words = "delete", self.name, "--where", self.as_sql(begin, end, where)
            done = self.attempt(lambda: self.command(*words), "delete", begin, end)
            if done is REFUSED:
                return
        else:
            done = asdict(
                self.client("delete", self.name, *map(self.instant, (begin, end)), where=self.as_values(where))
            )
        rows = self.delete_from_twin(begin, end, where, is_for_sql=is_for_sql)
        require(done["row_count"] == len(rows), "a deletion counts other rows", (where, done, rows))
        self.deleted = (done["number"], rows) if rows else None

    def undodelete(self):
        if self.deleted is None:
            return False
        number, rows = self.deleted
        self.command("undo", "--delete", number)
        self.restore_to_twin(rows)
        return True

    def move(self, transition, day, by_flow=False):
        at = self.instant(time_of(day + 1 + DUE_AFTER_DAYS[transition]))
        if by_flow and transition == "merge":
            at = self.instant(time_of(0))  # its flow would also move the hot units that are due
        if by_flow:
            result = self.flow(MOVE_FLOWS[transition], dataset=self.name, at=at)
        else:
            result = self.command("run", shown_name(transition), "--dataset", self.name, "--at", at)
        self.counts[f"units: {transition}"] += len(result["receipts"])
        if self.setup.has_move_when:
            require_same("the waiting rows differ", *self.read_waiting(), is_ordered=False)

    def reopen(self, day, seed, deletes):
        keys = self.make_wait(day, Random(seed))
        if keys and deletes:
            self.move("merge", day)
            self.delete_waiting(keys[0])
            self.counts[f"deleted after reopening: {self.tier(day)}"] += 1
        self.world.clear_cache()
        return bool(keys)

    def compact(self, by_flow):
        if by_flow:
            self.flow(compact, dataset=self.name)
        else:
            self.command("compact", "--dataset", self.name)

    def rehydrate(self, day, by_flow):
        if self.tier(day) != "cold":
            return False
        if by_flow:
            self.flow(rehydrate, dataset=self.name, begin=time_of(day), end=time_of(day + 1), keep_for="1y")
        else:
            self.command("rehydrate", self.name, "--from", time_of(day), "--to", time_of(day + 1), "--for", "1y")
        self.rehydrated[day] = self.units[day]
        return True

    def untier(self, day):
        if self.tier(day) == "hot":
            return False
        span = "--from", time_of(day), "--to", time_of(day + 1)
        self.run_untier(*span)
        self._read_ledger()
        require(self.tier(day) == "hot", "an untiered unit is in the ledger", self.units)
        self.command("untier", self.name, *span, "--resume-tiering")
        return True

    def untierall(self):
        self.run_untier()
        self._read_ledger()
        require(not self.units, "an untiered unit is in the ledger", self.units)
        require_same("the untiered rows differ", *self.read_both(), is_ordered=False)
        self.counts["compared: untiered rows, hot"] += 1
        self.command("untier", self.name, "--resume-tiering")

    def run_untier(self, *span):
        self.command("untier", self.name, *span)

    def reimport(self, day, seed):
        self.write("upsert", day, op.SLOTS, seed, is_partial=False)
        self.move("merge", day)
        self._read_ledger()
        self.write("upsert", day, op.SLOTS, seed, is_partial=False)

    def sweep(self, by_flow):
        """Sweep in the next century, when every undo window and every rehydration has ended."""
        if by_flow:
            self.flow(sweep, at=time_of(op.YOUNG_DAY))
        else:
            self.command("sweep", "--at", time_of(op.YOUNG_DAY))
        self.rehydrated.clear()

    # -- the model ----------------------------------------------------------------------------------------------

    def in_range(self, begin, end):
        """Return a range's condition, which PostgreSQL and `tiering query` accept; and PyIceberg, for whole units."""
        return f"{self.time} >= '{begin.isoformat()}' AND {self.time} < '{end.isoformat()}'"

    def instant(self, at):
        """Return the instant at which the dataset's clock shows a time."""
        return at

    def tier(self, day):
        return self.units[day][0] if day in self.units else "hot"

    def tiers(self, begin, end):
        """Return the tiers of the units in a range."""
        return frozenset(map(self.tier, days_in(begin, end)))

    def is_in_lake(self, begin, end):
        """Return whether a range has a unit that is cold and not rehydrated."""
        return any(self.tier(day) == "cold" and day not in self.rehydrated for day in days_in(begin, end))

    def _read_ledger(self):
        units = self.world.fetch("SELECT begin_at, tier, generation FROM tiering.unit", side="warm")
        self.units = {(unit["begin_at"] - DAY_0).days: (unit["tier"], unit["generation"]) for unit in units}
        self.rehydrated = dict(self.rehydrated.items() & self.units.items())

    # -- calling the product ------------------------------------------------------------------------------------

    def attempt(self, action, way, begin, end, **facts):
        """Return the result of an action on a range, or REFUSED. An error that is not one by design is a violation."""
        try:
            return action()
        except self.errors as exc:
            error = str(exc) if isinstance(exc, Failed) else f"{type(exc).__name__}: {exc}"
            facts |= {"is_in_lake": self.is_in_lake(begin, end), "is_young": begin >= time_of(op.YOUNG_DAY)}
            case = find_case(Attempt(self.setup, way, self.tiers(begin, end), **facts), error)
            if case is None:
                raise Violation(f"{way} fails with {error.partition(':')[0]}", error) from exc
            self.report(f"       {case}: {error}")
            self.counts[f"by design: {case}"] += 1
            return REFUSED

    def command(self, *words):
        """Run a command and return its JSON document. Raises Failed."""
        return self._result_of(self.world.tiering(*words, "--json"))

    def flow(self, flow, **parameters):
        """Run a flow and return its result as a JSON document. Raises Failed."""
        self.counts[f"flows: {flow.name}"] += 1
        return self._result_of(self.world.flow(flow, **parameters))

    def _result_of(self, ran):
        self.stderr = ran.err
        if ran.code:
            raise Failed(f"{ran.json.get('error', {}).get('type', 'exit code')}: {ran.err.strip() or ran.out}")
        return ran.json

    def client(self, method, /, *arguments, **options):
        return self.world.call(getattr(self.world.access, method), *arguments, **options)

    def write_with_client(self, rows, mode):
        self.client("write", self.name, rows, mode=mode)
        require(self.client("flush", 120), "the journal is not flushed", mode)


def choose_range(random, day, last):
    """Choose `[begin, end)`: mostly whole units, otherwise with a bound on a row's time or just after it."""
    cuts = [at + timedelta(microseconds=after) for at in op.TIMES_OF_DAY[:2] for after in (0, 1)]
    begin = time_of(day) + (random.choice(cuts) if random.random() < 0.2 else timedelta())
    ends = [time_of(last) + cut for cut in (*cuts, op.TIMES_OF_DAY[2]) if time_of(last) + cut > begin]
    return begin, random.choice(ends) if random.random() < 0.2 else time_of(last + 1)


def days_in(begin, end):
    return [day for day in op.DAYS if time_of(day) < end and time_of(day + 1) > begin]


def place_of(day, slot):
    """Return a slot's symbol and time. The young day has its own symbols, so that the others' newest rows move."""
    return (("YY", "ZZ") if day == op.YOUNG_DAY else op.SYMBOLS)[slot % 2], time_of(day) + op.TIMES_OF_DAY[
        slot // 2 % 3
    ]


def _name_of(operation):
    detail = next((value for value in vars(operation).values() if isinstance(value, str)), "")
    return f"{type(operation).__name__.lower()} {detail}".strip()
