"""What the client remembers of datasets: their columns and keys as the catalog has them, and where their units are."""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from functools import cached_property
from operator import itemgetter
from typing import Any

from tiering import errors
from tiering.access.stores.postgres import AsyncPostgres
from tiering.lifecycle.plan.placement import hot_until
from tiering.model import Dataset, Form, Policies, Tier
from tiering.policy.spans import EARLIEST, LATEST

ON_ITS_WAY = timedelta(hours=1)
"""A row accepted now may reach its table this much later: it waits in the journal while the database is away."""

_COLUMNS = """SELECT a.attname, format_type(a.atttypid, a.atttypmod), a.attgenerated <> '' OR a.attidentity = 'a'
              FROM pg_attribute a WHERE a.attrelid = to_regclass($1) AND a.attnum > 0 AND NOT a.attisdropped
              ORDER BY a.attnum"""
_KEY = """SELECT a.attname FROM pg_index i JOIN unnest(i.indkey) WITH ORDINALITY k(attnum, place) ON true
          JOIN pg_attribute a ON a.attrelid = i.indrelid AND a.attnum = k.attnum
          WHERE i.indrelid = to_regclass($1) AND i.indisprimary ORDER BY k.place"""
_UNITS = """SELECT dataset, begin_at, end_at, tier, generation, storage_class FROM tiering.unit
            WHERE tier <> 'expired' ORDER BY dataset, begin_at"""


@dataclass(frozen=True)
class Shape:
    """A table as its catalog has it.

    Attributes:
        columns: (name, type) in order, without generated ones.
    """

    columns: tuple[tuple[str, str], ...]
    key: tuple[str, ...]

    @cached_property
    def names(self) -> tuple[str, ...]:
        """The names of the columns."""
        return tuple(name for name, _ in self.columns)

    def type_of(self, column: str) -> str:
        """A column's type; SchemaMismatch where there is no such column."""
        for name, kind in self.columns:
            if name == column:
                return kind
        raise errors.SchemaMismatch("read", column, f"no such column; there are {', '.join(self.names)}")


@dataclass(frozen=True, slots=True)
class Home:
    """Where a unit that left the hot tier is."""

    begin: datetime
    end: datetime
    tier: Tier
    generation: int
    storage_class: str


class Directory:
    """Keeps the shapes of tables and the homes of units until they may have changed. Belongs to one event loop."""

    def __init__(self, policies: Policies, hot: AsyncPostgres, ledger: AsyncPostgres) -> None:
        self.policies = policies
        self._hot, self._ledger = hot, ledger
        self._datasets = {dataset.name: dataset for dataset in policies.datasets}
        self._shapes: dict[str, Shape] = {}
        self._homes: dict[str, list[Home]] | None = None
        self._changes = 0

    def dataset(self, name: str) -> Dataset:
        """Find a dataset; NotFound, with the known ones, where there is none of that name."""
        dataset = self._datasets.get(name)
        if dataset is None:
            known = ", ".join(self._datasets)
            raise errors.NotFound("find", name, "no such dataset", f"Known: {known}.")
        return dataset

    async def shape(self, dataset: Dataset, seconds: float) -> Shape:
        """The shape of a dataset's hot table; NotFound where it has none yet."""
        shape = self._shapes.get(dataset.name)
        if shape is None:
            if dataset.form is not Form.TABLE:
                raise errors.PermanentError("describe", dataset.name, "is no table")
            table = f"hot.{dataset.name}"
            columns = await self._hot.fetch(_COLUMNS, table, seconds=seconds, subject=table)
            key = await self._hot.fetch(_KEY, table, seconds=seconds, subject=table)
            if not columns or not key:
                raise errors.NotFound("describe", table, "no such table, or no primary key", "Run `tiering install`.")
            shape = Shape(tuple((row[0], row[1]) for row in columns if not row[2]), tuple(row[0] for row in key))
            self._shapes[dataset.name] = shape
        return shape

    async def demand_whole(self, dataset: Dataset, rows: Sequence[Mapping[str, Any]], seconds: float) -> None:
        """Refuse rows that leave columns out where their unit has left the hot tier: they take an older row's place.

        In the hot tier the older row keeps what they do not say. Where a unit may leave at any moment they are refused
        as well: it is sealed long before the ledger has it elsewhere.
        """
        if dataset.form is not Form.TABLE or dataset.state != "moves":
            return
        names = (self._shapes.get(dataset.name) or await self.shape(dataset, seconds)).names
        if min(map(len, rows)) >= len(names):
            return
        homes = await self.homes(dataset.name, EARLIEST, LATEST, seconds)
        incomplete = ((row.get(dataset.time_column), row) for row in rows if len(row) < len(names))
        partial = [(at.astimezone(UTC), row) for at, row in incomplete if isinstance(at, datetime)]
        if not partial:
            return
        oldest, first = min(partial, key=itemgetter(0))
        if hot_until(dataset, self.policies.placement, oldest) > datetime.now(UTC) + ON_ITS_WAY:
            first = next((row for at, row in partial if home_of(homes, at)), {})
        if first:
            missing = ", ".join(name for name in names if name not in first)
            cause = f"a row without {missing}, and its unit has left the hot tier, or may at any moment"
            hint = "Give every column, None where there is nothing: the row takes the older one's place."
            raise errors.PermanentError("write", dataset.name, cause, hint)

    def forget_shape(self, dataset: str) -> None:
        """Read the catalog again next time, because a statement did not match the shape."""
        self._shapes.pop(dataset, None)

    def units_moved(self) -> None:
        """Read the ledger again next time."""
        self._changes += 1
        self._homes = None

    async def homes(self, dataset: str, begin: datetime, end: datetime, seconds: float) -> list[Home]:
        """List the units of a dataset that overlap `[begin, end)` and left the hot tier; oldest first."""
        while self._homes is None:
            before = self._changes
            rows = await self._ledger.fetch(_UNITS, seconds=seconds, subject="ledger")
            homes: dict[str, list[Home]] = {}
            for row in rows:
                homes.setdefault(row[0], []).append(Home(row[1], row[2], Tier(row[3]), row[4], row[5]))
            if before == self._changes:  # else a unit moved meanwhile
                self._homes = homes
        return [home for home in self._homes.get(dataset, ()) if home.begin < end and home.end > begin]


def home_of(homes: Sequence[Home], at: datetime) -> Home | None:
    """The unit that has an instant, of some in their order; None: it is hot."""
    place = bisect_right(homes, at, key=lambda home: home.begin) - 1
    return homes[place] if place >= 0 and at < homes[place].end else None


def tier_of(homes: Sequence[Home], begin: datetime, end: datetime) -> Tier:
    """The coldest place that a range needs: HOT where no unit of it has left."""
    tiers = {home.tier for home in homes if home.begin < end and home.end > begin}
    return Tier.COLD if Tier.COLD in tiers else Tier.WARM if Tier.WARM in tiers else Tier.HOT
