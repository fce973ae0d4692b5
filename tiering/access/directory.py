"""The client's cache of dataset metadata: columns and keys from the catalog, and unit locations from the ledger."""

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

WRITE_DELAY_MAX = timedelta(hours=1)
"""How late an accepted row may reach its table: it waits in the journal while the database is down."""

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
    """A table's primary key and its (name, type) columns in order, without generated columns."""

    columns: tuple[tuple[str, str], ...]
    key: tuple[str, ...]

    @cached_property
    def names(self) -> tuple[str, ...]:
        """The column names."""
        return tuple(name for name, _ in self.columns)

    def type_of(self, column: str) -> str:
        """Return a column's type. Raises SchemaMismatch for an unknown column."""
        for name, kind in self.columns:
            if name == column:
                return kind
        raise errors.SchemaMismatch("read", column, f"no such column; the table has {', '.join(self.names)}")


@dataclass(frozen=True, slots=True)
class UnitLocation:
    """The location of a unit that has left the hot tier."""

    begin: datetime
    end: datetime
    tier: Tier
    generation: int
    storage_class: str


class Directory:
    """Caches table shapes and unit locations until they are invalidated. Bound to one event loop."""

    def __init__(self, policies: Policies, hot: AsyncPostgres, ledger: AsyncPostgres) -> None:
        self.policies = policies
        self._hot, self._ledger = hot, ledger
        self._datasets = {dataset.name: dataset for dataset in policies.datasets}
        self._shapes: dict[str, Shape] = {}
        self._locations: dict[str, list[UnitLocation]] | None = None
        self._changes = 0

    def dataset(self, name: str) -> Dataset:
        """Return a dataset by name, or raise NotFound."""
        dataset = self._datasets.get(name)
        if dataset is None:
            known = ", ".join(self._datasets)
            raise errors.NotFound("find", name, "no such dataset", f"Known: {known}.")
        return dataset

    async def shape(self, dataset: Dataset, seconds: float) -> Shape:
        """Return the shape of a dataset's hot table. Raises NotFound if the table does not exist yet."""
        shape = self._shapes.get(dataset.name)
        if shape is None:
            if dataset.form is not Form.TABLE:
                raise errors.PermanentError("describe", dataset.name, "it is not a table")
            table = f"hot.{dataset.name}"
            columns = await self._hot.fetch(_COLUMNS, table, seconds=seconds, subject=table)
            key = await self._hot.fetch(_KEY, table, seconds=seconds, subject=table)
            if not columns or not key:
                raise errors.NotFound("describe", table, "no such table, or no primary key", "Run `tiering install`.")
            shape = Shape(tuple((row[0], row[1]) for row in columns if not row[2]), tuple(row[0] for row in key))
            self._shapes[dataset.name] = shape
        return shape

    async def require_complete_rows(self, dataset: Dataset, rows: Sequence[Mapping[str, Any]], seconds: float) -> None:
        """Reject rows with missing columns if their unit has left the hot tier, or is old enough to leave it.

        In the hot tier an upsert keeps the omitted columns. Elsewhere the new row replaces the old one entirely. Age
        counts too, because a unit is sealed long before the ledger records its move.
        """
        if dataset.form is not Form.TABLE or dataset.state != "moves":
            return
        names = (self._shapes.get(dataset.name) or await self.shape(dataset, seconds)).names
        if min(map(len, rows)) >= len(names):
            return
        locations = await self.locations(dataset.name, EARLIEST, LATEST, seconds)
        incomplete = ((row.get(dataset.time_column), row) for row in rows if len(row) < len(names))
        partial = [(at.astimezone(UTC), row) for at, row in incomplete if isinstance(at, datetime)]
        if not partial:
            return
        oldest, first = min(partial, key=itemgetter(0))
        if hot_until(dataset, self.policies.placement, oldest) > datetime.now(UTC) + WRITE_DELAY_MAX:
            first = next((row for at, row in partial if unit_at(locations, at)), {})
        if first:
            missing = ", ".join(name for name in names if name not in first)
            cause = f"a row lacks {missing}, and its unit has left the hot tier or is about to"
            hint = "Pass every column, with None for empty ones: the row replaces the old one entirely."
            raise errors.PermanentError("write", dataset.name, cause, hint)

    def forget_shape(self, dataset: str) -> None:
        """Invalidate a cached shape, after a statement did not match it."""
        self._shapes.pop(dataset, None)

    def units_moved(self) -> None:
        """Invalidate the cached unit locations."""
        self._changes += 1
        self._locations = None

    async def locations(self, dataset: str, begin: datetime, end: datetime, seconds: float) -> list[UnitLocation]:
        """List a dataset's units that overlap `[begin, end)` and have left the hot tier, oldest first."""
        while self._locations is None:
            before = self._changes
            rows = await self._ledger.fetch(_UNITS, seconds=seconds, subject="ledger")
            locations: dict[str, list[UnitLocation]] = {}
            for row in rows:
                locations.setdefault(row[0], []).append(UnitLocation(row[1], row[2], Tier(row[3]), row[4], row[5]))
            if before == self._changes:  # otherwise a unit moved during the query
                self._locations = locations
        return [unit for unit in self._locations.get(dataset, ()) if unit.begin < end and unit.end > begin]


def missing_key(dataset: Dataset, columns: Sequence[str]) -> errors.PermanentError:
    """Return the error for a written row that lacks these key columns."""
    return errors.PermanentError("write", dataset.name, f"a row lacks {', '.join(columns)}", "Pass every key column.")


def unit_at(locations: Sequence[UnitLocation], at: datetime) -> UnitLocation | None:
    """Find the unit that contains a timestamp in a sorted list. None means that it is hot."""
    place = bisect_right(locations, at, key=lambda unit: unit.begin) - 1
    return locations[place] if place >= 0 and at < locations[place].end else None


def tier_of(locations: Sequence[UnitLocation], begin: datetime, end: datetime) -> Tier:
    """Return the coldest tier that a range touches."""
    tiers = {unit.tier for unit in locations if unit.begin < end and unit.end > begin}
    return Tier.COLD if Tier.COLD in tiers else Tier.WARM if Tier.WARM in tiers else Tier.HOT
