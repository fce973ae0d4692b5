"""Cache dataset metadata in the client: each table's columns and key, and the tier of each moved time range."""

from __future__ import annotations

import re
from bisect import bisect_right
from collections.abc import Iterable, Mapping, Sequence, Set
from contextlib import suppress
from dataclasses import dataclass, replace
from datetime import UTC, datetime, timedelta
from functools import cached_property
from operator import itemgetter
from typing import Any

from tiering import errors
from tiering.access.column_types import ColumnType
from tiering.access.plan.row_keys import KeyColumn, RowKeys
from tiering.access.stores.postgres import AsyncPostgres, quote_name
from tiering.lifecycle.plan import hot_until
from tiering.model import Dataset, Form, Policies, StorageClass, Tier
from tiering.model.definition import Definition
from tiering.model.table_time import time_of
from tiering.policy.spans import EARLIEST, LATEST
from tiering.stores.ledger.audit import AUDIT_POSITION
from tiering.stores.ledger.definitions import DEFINITIONS
from tiering.stores.ledger.reader_sql import CONFLICT_COUNT, STORED_UNITS, TABLE_STATE, UNITS_OF_RANGE

WRITE_DELAY_MAX = timedelta(hours=1)
"""The longest expected delay before a buffered row reaches its table, when the database is down."""

SIGNATURE = """(SELECT string_agg(concat_ws(' ', attnum, attname, atttypid, atttypmod), ',' ORDER BY attnum)
                FROM pg_attribute WHERE attrelid = to_regclass({}) AND attnum > 0)"""
"""A SQL expression whose value changes whenever a table's columns change. `{}` stands for the table's name."""


_COLUMNS = f"""
    WITH RECURSIVE
    a AS (SELECT * FROM pg_attribute WHERE attrelid = to_regclass($1) AND attnum > 0 AND NOT attisdropped),
    t AS (SELECT attnum, atttypid AS id, atttypmod AS modifier, false AS is_element, 0 AS depth FROM a
          UNION ALL
          SELECT attnum, CASE typtype WHEN 'd' THEN typbasetype ELSE typelem END,
                 CASE typtype WHEN 'd' THEN typtypmod ELSE modifier END, is_element OR typtype <> 'd', depth + 1
          FROM t JOIN pg_type p ON p.oid = id WHERE typtype = 'd' OR (typcategory = 'A' AND typelem <> 0))
    SELECT attname, format_type(atttypid, atttypmod),
           (SELECT format_type(id, -1) FROM t WHERE t.attnum = a.attnum AND NOT is_element ORDER BY depth DESC LIMIT 1),
           (SELECT format_type(id, modifier) FROM t WHERE t.attnum = a.attnum ORDER BY depth DESC LIMIT 1),
           attcollation <> 0,
           coalesce((SELECT oid::regcollation::text FROM pg_collation WHERE oid = attcollation
                     AND NOT collisdeterministic), ''),
           attgenerated <> '' OR attidentity = 'a', {SIGNATURE.format("$1")},
           EXISTS (SELECT FROM t JOIN pg_enum ON enumtypid = id WHERE t.attnum = a.attnum AND NOT is_element) is_enum,
           lower('I') <> 'i' AS is_turkic,
           EXISTS (SELECT FROM pg_constraint WHERE conrelid = attrelid AND confrelid = attrelid) AS refers_to_itself,
           coalesce((SELECT oid::regcollation::text FROM pg_collation WHERE oid = attcollation
                     AND collname <> 'default'), '') AS own_collation,
           {TABLE_STATE.format("$1")} AS table_state
    FROM a ORDER BY attnum"""
_VIEW = """SELECT attname, format_type(atttypid, NULL) FROM pg_attribute
           WHERE attrelid = to_regclass($1) AND attnum > 0 AND NOT attisdropped ORDER BY attnum"""
"""Lists a relation's columns and types. Type modifiers are omitted, because decompression drops them in a view."""
_KEY = """SELECT a.attname FROM pg_index i JOIN unnest(i.indkey) WITH ORDINALITY k(attnum, place) ON true
          JOIN pg_attribute a ON a.attrelid = i.indrelid AND a.attnum = k.attnum
          WHERE i.indrelid = to_regclass($1) AND i.indisprimary ORDER BY k.place"""


@dataclass(frozen=True)
class TableShape:
    """The columns and the primary key of a dataset's table in the hot tier.

    Attributes:
        columns: The name and type of each column that can be written, in order. Generated columns are excluded.
        key: The names of the primary key's columns.
        types: The type of every column that a read returns.
        signature: The value of the SQL expression SIGNATURE when the columns were read. It changes when they do.
        refers_to_itself: Whether the table has a foreign key to its own rows.
        table_state: The value of the SQL expression TABLE_STATE when the columns were read.
    """

    columns: tuple[tuple[str, str], ...]
    key: tuple[str, ...]
    types: tuple[ColumnType, ...]
    signature: str
    row_keys: RowKeys
    refers_to_itself: bool
    table_state: str

    @cached_property
    def names(self) -> tuple[str, ...]:
        """The names of the columns that can be written."""
        return tuple(name for name, _ in self.columns)

    def type_of(self, column: str) -> str:
        """Return a column's type. Raises SchemaMismatch for an unknown column."""
        for name, kind in self.columns:
            if name == column:
                return kind
        raise errors.SchemaMismatch(
            "read",
            column,
            f"there is no such column; the table has {', '.join(self.names)}",
            "Use one of those columns.",
        )

    @cached_property
    def by_name(self) -> dict[str, ColumnType]:
        """The type of every readable column, by column name."""
        return {column.name: column for column in self.types}

    def column_types(self, names: Sequence[str]) -> tuple[ColumnType, ...]:
        """Return the named columns, or all if there are no names. Raises SchemaMismatch for an unknown column."""
        for name in names:
            if name not in self.by_name:
                raise errors.SchemaMismatch(
                    "read",
                    name,
                    f"there is no such column; the table has {', '.join(self.by_name)}",
                    "Use one of those columns.",
                )
        return tuple(self.by_name[name] for name in names) or self.types

    def tie_breakers(self, dataset: Dataset) -> tuple[ColumnType, ...]:
        """Return the columns that order rows of equal time: the dataset's key, in the order of the policy file."""
        key = dataset.key if dataset.is_tiered else self.key
        return tuple(self.by_name[name] for name in key if name != dataset.time_column and name in self.by_name)


@dataclass(frozen=True, slots=True)
class UnitLocation:
    """Where a unit (one time range of a dataset) is stored after it was moved out of the hot tier."""

    begin: datetime
    end: datetime
    tier: Tier
    generation: int
    storage_class: str

    @property
    def is_archived(self) -> bool:
        """Whether this time range must be restored from S3 Glacier Deep Archive before it can be read."""
        return self.tier is Tier.COLD and self.storage_class == StorageClass.DEEP_ARCHIVE


class DatasetDirectory:
    """Caches each table's columns and the tier of each moved time range, until they are invalidated.

    It is bound to one event loop.
    """

    def __init__(self, policies: Policies, hot: AsyncPostgres, ledger: AsyncPostgres) -> None:
        self.policies = policies
        self._hot = hot
        self._ledger = ledger
        self._datasets = {dataset.name: dataset for dataset in policies.datasets}
        self._shapes: dict[str, TableShape] = {}
        self._whole_views: dict[str, str] = {}
        self._position: int | None = None
        self._locations: dict[str, list[UnitLocation]] | None = None
        self._definitions: dict[str, Definition] = {}
        self._changes = 0
        self.defined: set[str] = set()
        """The datasets whose definition has been checked since a unit last moved."""

    def dataset(self, name: str) -> Dataset:
        """Return a dataset by name, or raise NotFound."""
        dataset = self._datasets.get(name)
        if dataset is None:
            known_names = ", ".join(self._datasets)
            raise errors.NotFound(
                "find",
                name,
                "there is no such dataset in the policy file",
                f"Use one of these datasets: {known_names}.",
            )
        if dataset.parent or dataset.append_only:
            cause = (
                (f"the dataset is a child of {dataset.parent.name}, and the client does not support child tables")
                if dataset.parent
                else "the dataset is `append_only`, without a key, and the client needs a key"
            )
            hint = (
                f"Read the dataset with `tiering query SQL` or from the view live.{name}. Write to {dataset.table} "
                "with SQL."
            )
            raise errors.PermanentError("access", name, cause, hint)
        return dataset

    def readable_dataset(self, name: str) -> Dataset:
        """Return a dataset of rows or documents by name.

        Raises NotFound for an unknown name, and PermanentError for a dataset of files.
        """
        dataset = self.dataset(name)
        if not dataset.has_rows:
            raise errors.PermanentError(
                "read", name, "this is a dataset of files, not of rows", "Use `list_files` and `get_file`."
            )
        return dataset

    async def shape(self, dataset: Dataset, seconds: float) -> TableShape:
        """Return the columns and key of a dataset's hot table. Raises NotFound if the table does not exist yet."""
        shape = self._shapes.get(dataset.name)
        if shape is None:
            if dataset.form is not Form.TABLE:
                raise errors.PermanentError(
                    "describe",
                    dataset.name,
                    "the dataset is not a table",
                    "Use this call only with a dataset that is a PostgreSQL table.",
                )
            table = dataset.hot_table
            columns = await self._hot.fetch(_COLUMNS, hot_table(dataset), seconds=seconds, subject=table)
            key = await self._hot.fetch(_KEY, hot_table(dataset), seconds=seconds, subject=table)
            key = key or [(name,) for name in dataset.key if dataset.table]  # hypertables often have none
            if not columns or not key:
                hint = (
                    "Check that the table has a primary key. If Tiering should create the table, run `tiering "
                    "install`. If you dropped the table, read its moved rows with `tiering query SQL`."
                )
                raise errors.NotFound(
                    "describe", table, "there is no such table, or the table has no primary key", hint
                )
            writable = tuple((row[0], row[1]) for row in columns if not row[6])
            types = tuple(replace(ColumnType(*row[:6]), own_collation=row["own_collation"]) for row in columns)
            names = tuple(row[0] for row in key)
            row_keys = RowKeys(dataset.name, tuple(_key_column(row) for n in names for row in columns if row[0] == n))
            first = columns[0]
            shape = TableShape(
                writable, names, types, first[7], row_keys, first["refers_to_itself"], first["table_state"]
            )
            self._shapes[dataset.name] = shape
        return shape

    async def shape_for_write(self, dataset: Dataset, columns: Iterable[str], seconds: float) -> TableShape | None:
        """Return the table's columns and key for a write, reloading them if any of `columns` is unknown.

        Return None for a MongoDB collection. Raises PermanentError for a dataset of files.
        """
        if not dataset.has_rows:
            raise errors.PermanentError(
                "write", dataset.name, "this is a dataset of files, not of rows", "Use `put_file`."
            )
        if dataset.form is Form.DOCUMENTS:
            return None
        shape = await self.shape(dataset, seconds)
        if set(shape.names).issuperset(columns):
            return shape
        self.forget_shape(dataset.name)  # there may be a new column
        return await self.shape(dataset, seconds)

    async def reload_if_changed(self, dataset: Dataset, used: TableShape, seconds: float) -> TableShape | None:
        """Read a table's columns again, and return them if they differ from those that a statement `used`."""
        self.forget_shape(dataset.name)
        try:
            shape = await self.shape(dataset, seconds)
        except errors.TieringError:
            return None
        return shape if shape.signature != used.signature else None

    async def live_columns(self, dataset: Dataset, shape: TableShape, seconds: float) -> Set[str]:
        """Return the names of the hot table's columns that the dataset's `live` view shows correctly.

        The view combines the hot and warm rows. After an ALTER TABLE, it keeps its old columns until Tiering next
        refreshes it. If columns were only appended, the old columns are still correct. The answer is cached only if all
        columns are correct, so that the next read notices a refreshed view.
        """
        if self._whole_views.get(dataset.name) == shape.signature:
            return shape.by_name.keys()
        columns = await self._hot.fetch(_VIEW, hot_table(dataset), seconds=seconds, subject=dataset.name)
        domains = {column.name for column in shape.types if column.declared != column.cast_type}
        for database in dict.fromkeys((self._hot, self._ledger)):
            view = await database.fetch(_VIEW, f"live.{dataset.name}", seconds=seconds, subject=dataset.name)
            is_prefix = all(
                view_name == name and (view_type == pg_type or name in domains)  # a view may have the base type
                for (view_name, view_type), (name, pg_type) in zip(view, columns, strict=False)
            )
            columns = columns[: len(view)] if is_prefix and len(view) <= len(shape.types) else []
        if len(columns) == len(shape.types):
            self._whole_views[dataset.name] = shape.signature
        return {name for name, _ in columns}

    async def require_complete_rows(
        self, dataset: Dataset, rows: Sequence[Mapping[str, Any]], seconds: float, *, is_retry: bool = False
    ) -> None:
        """Reject rows with missing columns if their time range has left the hot tier, or is old enough to.

        In the hot tier, an upsert keeps the omitted columns. In other tiers, the new row replaces the old one entirely.
        Age counts too, because a time range becomes read-only long before its move is recorded.
        """
        if not dataset.is_tiered_table:
            return
        names = (self._shapes.get(dataset.name) or await self.shape(dataset, seconds)).names
        if min(map(len, rows)) >= len(names):
            return
        if dataset.table_key and any(dataset.time_column not in row for row in rows):
            cause = (
                f"a row lacks {dataset.time_column}, which Tiering needs to find the row if it was moved to another "
                "tier"
            )
            raise errors.PermanentError("write", dataset.name, cause, f"Include {dataset.time_column} in every row.")
        locations = await self.locations(dataset.name, EARLIEST, LATEST, seconds)
        incomplete = ((time_of(dataset, row.get(dataset.time_column)), row) for row in rows if len(row) < len(names))
        partial_rows = [(at.astimezone(UTC), row) for at, row in incomplete if at]
        if not partial_rows:
            return
        oldest, rejected_row = min(partial_rows, key=itemgetter(0))
        if hot_until(dataset, self.policies.placement, oldest) > datetime.now(UTC) + WRITE_DELAY_MAX:
            rejected_row = next((row for at, row in partial_rows if unit_at(locations, at)), {})
        if rejected_row and not is_retry:  # the missing column may have been dropped
            self.forget_shape(dataset.name)
            await self.require_complete_rows(dataset, rows, seconds, is_retry=True)
        elif rejected_row:
            missing = ", ".join(name for name in names if name not in rejected_row)
            cause = (
                f"a row lacks {missing}, and rows of that age were moved out of the hot tier or will be moved "
                "soon. Such rows can only be replaced as a whole"
            )
            hint = "Pass every column, with None for empty columns."
            raise errors.PermanentError("write", dataset.name, cause, hint)

    def forget_shape(self, dataset: str) -> None:
        """Drop a dataset's cached columns and key, for example after a statement has found them out of date."""
        self._shapes.pop(dataset, None)
        self._whole_views.pop(dataset, None)

    def invalidate_locations(self) -> None:
        """Forget which time ranges are in which tier, so that this is read again from Tiering's metadata."""
        self._changes += 1
        self.defined = set()
        self._locations = self._position = None

    async def audit_position(self, seconds: float) -> int:
        """Return a cached position in the audit trail, for a later call of `is_range_unchanged`.

        The position is the ID of an existing audit record. An outdated position only causes a needless retry.
        """
        position = self._position
        if position is None:
            rows = await self._ledger.fetch(AUDIT_POSITION, seconds=seconds, subject="ledger")
            position = self._position = rows[0][0]
        return int(position)

    async def conflict_count(self, dataset: str, seconds: float) -> int:
        """Return how many conflicts between hot and moved documents the last check of a collection found."""
        with suppress(errors.NotFound):  # a ledger of an earlier version
            for (count,) in await self._ledger.fetch(CONFLICT_COUNT, dataset, seconds=seconds, subject="ledger"):
                return int(count)
        return 0

    async def is_range_unchanged(
        self,
        dataset: str,
        span: tuple[datetime, datetime],
        seen: Sequence[UnitLocation],
        position: int,
        seconds: float,
        *,
        must_be_finished: bool = False,
    ) -> bool:
        """Return whether Tiering's metadata shows that no rows in `span` have moved since a read began.

        The span must still consist of the moved time ranges in `seen`, and no undo may have brought rows back since the
        audit record `position`. Otherwise the cached locations are invalidated.

        Raises:
            UnfinishedChange: With `must_be_finished`, if a delete or an undo has not finished in a part of the span
                that may have moved.
        """
        [(is_given_back, units, unfinished_ranges)] = await self._ledger.fetch(
            UNITS_OF_RANGE, dataset, *span, position, seconds=seconds, subject="ledger"
        )
        for begin, end, cause, hint in unfinished_ranges if must_be_finished else ():
            # A range that a delete has emptied has no record, but an undo can still bring back its rows.
            now = datetime.now(UTC)
            is_old = hot_until(self.dataset(dataset), self.policies.placement, min(max(begin, EARLIEST), now)) <= now
            if is_old or tier_of(seen, begin, end) is not Tier.HOT:
                raise errors.UnfinishedChange("read", dataset, cause, hint)
        if not is_given_back and units == [(unit.begin, unit.end, unit.tier, unit.generation) for unit in seen]:
            return True
        self.invalidate_locations()
        return False

    async def locations(self, dataset: str, begin: datetime, end: datetime, seconds: float) -> list[UnitLocation]:
        """List a dataset's time ranges that overlap `[begin, end)` and have left the hot tier, oldest first."""
        locations = self._locations if self._locations is not None else await self._load_locations(seconds)
        return [unit for unit in locations.get(dataset, ()) if unit.begin < end and unit.end > begin]

    async def definitions(self, seconds: float) -> tuple[Mapping[str, Definition], Set[str]]:
        """Return the dataset definitions recorded in Tiering's metadata, and the datasets that lack one.

        A dataset can have moved data but no recorded definition, for example after an upgrade.
        """
        locations = await self._load_locations(seconds)
        return self._definitions, locations.keys() - self._definitions.keys()

    async def _load_locations(self, seconds: float) -> dict[str, list[UnitLocation]]:
        while self._locations is None:
            changes_before = self._changes
            rows = await self._ledger.fetch(STORED_UNITS, seconds=seconds, subject="ledger")
            locations: dict[str, list[UnitLocation]] = {}
            for row in rows:
                locations.setdefault(row[0], []).append(UnitLocation(row[1], row[2], Tier(row[3]), row[4], row[5]))
            with suppress(errors.NotFound):  # a ledger of an earlier version
                rows = await self._ledger.fetch(DEFINITIONS, seconds=seconds, subject="ledger")
                self._definitions = {name: Definition.from_json(text) for name, text in rows}
            if changes_before == self._changes:  # otherwise a unit moved during the query
                self._locations = locations
        return self._locations


def _key_column(row: Any) -> KeyColumn:
    """Build the KeyColumn that says how a column's values are compared, from a result row of _COLUMNS."""
    column = ColumnType(*row[:6])
    if column.collation or (column.base == "citext" and row["is_turkic"]):
        return KeyColumn(column.name, "")
    if row["is_enum"]:
        return KeyColumn(column.name, "text")
    modifiers = tuple(map(int, re.findall(r"(?<=[(,])-?\d+", column.element)))
    return KeyColumn(column.name, column.base, modifiers, is_domain=column.declared != column.cast_type)


def hot_table(dataset: Dataset) -> str:
    """Return the quoted name of a dataset's hot table."""
    return quote_name(*dataset.hot_table.split("."))


def missing_key_error(dataset: Dataset, columns: Sequence[str]) -> errors.PermanentError:
    """Return the error for a written row that lacks these key columns."""
    return errors.PermanentError("write", dataset.name, f"a row lacks {', '.join(columns)}", "Pass every key column.")


def unit_at(locations: Sequence[UnitLocation], at: datetime) -> UnitLocation | None:
    """Return the moved time range in the sorted `locations` that contains `at`, or None if that time is hot."""
    index = bisect_right(locations, at, key=lambda unit: unit.begin) - 1
    return locations[index] if index >= 0 and at < locations[index].end else None


def tier_of(locations: Sequence[UnitLocation], begin: datetime, end: datetime) -> Tier:
    """Return the coldest tier that a range touches."""
    tiers = {unit.tier for unit in locations if unit.begin < end and unit.end > begin}
    if Tier.COLD in tiers:
        return Tier.COLD
    return Tier.WARM if Tier.WARM in tiers else Tier.HOT
