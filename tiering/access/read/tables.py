"""Read a time range of a table from the hot and warm tiers, returning each row once.

If one database holds both tiers, one statement reads both through the view `live.<dataset>`. Otherwise the hot tier is
read first, so that a row that moves between the two reads is seen twice rather than missed. The hot copy of such a row
is returned. The client caches each table's columns and the tier of each time range. Every statement checks, in its own
snapshot, that this information is still current. If it is not, the read starts again.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from datetime import datetime
from operator import itemgetter
from time import monotonic
from typing import Any

from tiering import errors
from tiering.access.column_types import ColumnType
from tiering.access.directory import DatasetDirectory, TableShape, hot_table
from tiering.access.read.ranges import (
    ATTEMPTS_MAX,
    PRIMARY,
    RangeQuery,
    ReadRoute,
    cold_unit_error,
    kept_changing_error,
)
from tiering.access.read.results import convert_tuples
from tiering.access.read.statements import SelectBuilder
from tiering.access.stores.postgres import AsyncPostgres, quote_name
from tiering.access.stores.replicas import ReadReplicas
from tiering.model import Dataset, Tier
from tiering.model.table_time import time_axis

VIEW_SECONDS = 60.0
"""How long to read from the view `live.<dataset>` after a call of `live.<dataset>_within` has failed."""

ROWS_MAX = 50_000
"""The row count above which an Arrow result is left to the query engine.

This many rows take about a second. The engine avoids creating a Python object for each value.
"""

_OUTDATED_VIEW = "42804"
"""The SQLSTATE that the function `live.refuse_outdated` raises when a view lacks a column change."""

Row = tuple[Any, ...]


class OutdatedViewError(Exception):
    """The `live` view lacks a change of the hot table or its columns, so only the query engine can read the range."""


class UndecodedRowError(Exception):
    """A fetched row contains a value that Python cannot represent.

    The row might not belong to the final result, so the read is repeated with the query engine.
    """


class LargeResultError(Exception):
    """A read was abandoned because its result has more than ROWS_MAX rows, so the query engine should do it."""


class _StaleError(Exception):
    """The client's cached table columns, or its cached locations of moved data, were out of date."""


@dataclass(frozen=True, slots=True)
class _TableRead:
    """One attempt to read a time range of a table. With `as_arrow`, values are selected in Arrow's types."""

    dataset: Dataset
    shape: TableShape
    request: RangeQuery
    as_arrow: bool
    seconds: float
    route: ReadRoute = PRIMARY

    @property
    def columns(self) -> tuple[ColumnType, ...]:
        """The columns of the result."""
        return self.shape.column_types(self.request.columns)

    @property
    def select_list(self) -> list[str]:
        """The select list of the result."""
        return [quote_name(column.name) + (column.arrow_cast if self.as_arrow else "") for column in self.columns]

    def select(self) -> SelectBuilder:
        """Create a SelectBuilder for this read, capped at ROWS_MAX rows if the query engine could take over."""
        return SelectBuilder(self.dataset, self.shape, self.request, ROWS_MAX if self._suits_engine() else 0)

    def _suits_engine(self) -> bool:
        """Return whether a large read may be handed to the query engine.

        Reads with a limit, or a filter on anything but a plain key column, are excluded because the engine would fetch
        every row first.
        """
        if not self.route.may_use_engine or not self.dataset.is_tiered or self.request.limit:
            return False
        filtered = [self.shape.by_name[name] for name, _ in self.request.where]
        return all(column.name in self.dataset.key and column.sorts_like_python for column in filtered)

    def live_statement(self, since: datetime | None) -> Row:
        """Return the statement, with its parameters, that reads the range if one database holds both tiers."""
        select = self.select()
        rows = self.rows_query(select, select.live_relation(since))
        return select.guarded_query([select.is_altered(), select.has_unexpected_unit(since)], rows)

    def rows_query(self, select: SelectBuilder, relation: str) -> str:
        """Return the query that answers the request from one relation."""
        return select.rows_query(relation, self.select_list, select.condition(self.request.where), self.request.limit)

    async def fetch(self, database: AsyncPostgres | ReadReplicas, statement: Row) -> list[Row]:
        """Run a statement from `SelectBuilder.guarded_query` and return its rows without the two extra columns.

        Raises _StaleError if one of its checks was true, and LargeResultError if it found too many rows.
        """
        rows = await database.fetch(*statement, seconds=self.seconds, subject=self.dataset.name)
        if rows[0][0] is None:
            raise LargeResultError
        if rows[0][0]:
            raise _StaleError
        return [row[2:] for row in rows] if rows[0][1] else []


def live_statement(
    dataset: Dataset, shape: TableShape, request: RangeQuery, since: datetime | None, as_arrow: bool
) -> Row:
    """Return the statement, with its parameters, that reads a range if one database holds both tiers."""
    return _TableRead(dataset, shape, request, as_arrow, 0.0).live_statement(since)


class TableReadPath:
    """Reads a table's hot and warm rows from PostgreSQL for the access client. Bound to one event loop."""

    def __init__(
        self, directory: DatasetDirectory, hot: AsyncPostgres, warm: AsyncPostgres, replicas: ReadReplicas
    ) -> None:
        self._directory = directory
        self._hot = hot
        self._warm = warm
        self._replicas = replicas
        self._by_view: dict[str, float] = {}

    async def read(
        self,
        dataset: Dataset,
        request: RangeQuery,
        as_arrow: bool,
        seconds: float,
        route: ReadRoute = PRIMARY,
        *,
        is_hot_table: bool = False,
    ) -> Any:
        """Read hot and warm rows as dicts or an Arrow table; with `is_hot_table`, only those of the hot table.

        Raises:
            NotFound: Part of the time range is in the cold tier.
            LargeResultError: The result is so large that the query engine is faster, and `route` allows using it.
            OutdatedViewError: The table's columns have changed since its view was last updated, and the range is not
                all hot.
            TimedOut, StoreUnavailable: A database does not respond.
        """
        column_names = [*request.columns, *(name for name, _ in request.where)]
        has_failed = False
        for _ in range(ATTEMPTS_MAX + 1):
            shape = await self._directory.shape(dataset, seconds)
            if not shape.by_name.keys() >= set(column_names):  # it may have been added
                self._directory.forget_shape(dataset.name)
                shape = await self._directory.shape(dataset, seconds)
                shape.column_types(column_names)
            read = _TableRead(dataset, shape, request, as_arrow, seconds, route)
            try:
                if is_hot_table or not dataset.is_tiered:
                    return convert_tuples(read.columns, await self._read_hot_table(read), as_arrow)
                return convert_tuples(read.columns, await self._read_moving(read), as_arrow)
            except _StaleError, errors.CommitConflict:  # the views report a move since the snapshot as a conflict
                pass
            except errors.PermanentError:
                # A statement also fails if its columns or its view are out of date, so try once with current ones.
                if has_failed:
                    raise
                has_failed = True
            self._directory.forget_shape(dataset.name)
            self._directory.invalidate_locations()
        raise kept_changing_error(dataset.name)

    async def may_have_hot_rows(self, dataset: Dataset, request: RangeQuery, seconds: float) -> bool:
        """Return whether the hot tier may contain matching rows, including rows that are being moved."""
        select = SelectBuilder(dataset, await self._directory.shape(dataset, seconds), request)
        condition = select.condition(request.where)
        conditions = [
            select.has_rows(table, condition)
            for table in (hot_table(dataset), quote_name("hot", f"{dataset.name}_sealed"))
        ]
        try:
            return bool(
                (await self._hot.fetch(f"SELECT {' OR '.join(conditions)}", *select.values, seconds=seconds))[0][0]
            )
        except errors.AccessDenied, errors.SchemaMismatch:
            return True

    def _hot_source(self, read: _TableRead) -> AsyncPostgres | ReadReplicas:
        return self._replicas if read.route.may_use_replica else self._hot

    async def _read_hot_table(self, read: _TableRead) -> list[Row]:
        select = read.select()
        rows = read.rows_query(select, hot_table(read.dataset))
        return await read.fetch(self._hot_source(read), select.guarded_query([select.is_altered()], rows))

    async def _read_moving(self, read: _TableRead) -> list[Row]:
        dataset = read.dataset
        request = read.request
        locations = await self._directory.locations(dataset.name, request.begin, request.end, read.seconds)
        if any(unit.tier is Tier.COLD for unit in locations):
            raise cold_unit_error(dataset.name)
        view_columns = await self._directory.live_columns(dataset, read.shape, read.seconds)
        if view_columns >= {*(column.name for column in read.columns), *(name for name, _ in request.where)}:
            try:
                return await self._read_function_or_view(
                    read, min([request.begin, *(unit.begin for unit in locations)])
                )
            except errors.SchemaMismatch as exc:
                if getattr(exc.__cause__, "sqlstate", "") != _OUTDATED_VIEW:
                    raise
            self._directory.forget_shape(dataset.name)
            if (await self._directory.shape(dataset, read.seconds)).signature != read.shape.signature:
                raise _StaleError
        if locations:
            raise OutdatedViewError
        return await self._read_without_view(read)

    async def _read_function_or_view(self, read: _TableRead, since: datetime) -> list[Row]:
        dataset = read.dataset
        if monotonic() >= self._by_view.get(dataset.name, 0.0):
            try:
                return await self._read_live(read, since)
            except errors.AccessDenied, errors.SchemaMismatch:
                # The function is being replaced, not installed, or denied to this role. The view has the same rows.
                rows = await self._read_live(read, None)
                self._by_view[dataset.name] = monotonic() + VIEW_SECONDS
                return rows
        return await self._read_live(read, None)

    async def _read_without_view(self, read: _TableRead) -> list[Row]:
        """Read a range from the hot table, provided that none of its rows has started to move."""
        select = read.select()
        name = read.dataset.name
        checks = [select.is_altered(), select.has_rows(quote_name("hot", f"{name}_sealed"), "true")]
        position = None if self._hot is self._warm else await self._directory.audit_position(read.seconds)
        if position is None:
            checks.append(select.has_unit("true"))
        try:
            rows = await read.fetch(
                self._hot_source(read), select.guarded_query(checks, read.rows_query(select, hot_table(read.dataset)))
            )
        except _StaleError:
            self._directory.forget_shape(name)
            raise OutdatedViewError from None
        span = read.request.begin, read.request.end
        if position is not None and not await self._directory.is_range_unchanged(
            name, span, (), position, read.seconds
        ):
            raise _StaleError
        return rows

    async def _read_live(self, read: _TableRead, since: datetime | None) -> list[Row]:
        if self._hot is self._warm:
            return await read.fetch(self._hot_source(read), read.live_statement(since))
        try:
            return await self._read_hot_and_warm(read, since)
        except errors.PermanentError as exc:
            if isinstance(exc.__cause__, ValueError | OverflowError):
                raise UndecodedRowError from exc
            raise

    async def _read_hot_and_warm(self, read: _TableRead, since: datetime | None) -> list[Row]:
        """Read a time range from the hot database and then from a separate warm database, and merge the rows.

        Either result may contain rows that the merge drops in favor of the other's.
        """
        request = read.request
        position = await self._directory.audit_position(read.seconds)
        keys = read.shape.tie_breakers(read.dataset)
        identity = [quote_name(key.name) + ("" if key.sorts_like_python else "::text") for key in keys]
        select_list = [*read.select_list, quote_name(read.dataset.time_column), *identity]
        # A hot row hides its warm version even if it no longer matches, so only filters on the key may drop it.
        select = read.select()
        by_key = [condition for condition in request.where if condition[0] in read.dataset.key]
        non_key = [condition for condition in request.where if condition[0] not in read.dataset.key]
        with_match = [*select_list, select.condition(non_key)]
        rows = select.rows_query(
            select.live_relation(since), with_match, select.condition(by_key), 0 if non_key else request.limit
        )
        checks = [select.is_altered(), select.is_rewritten()]
        hot = await read.fetch(self._hot_source(read), select.guarded_query(checks, rows))
        select = read.select()
        limit = request.limit and request.limit + sum(not row[-1] for row in hot)
        rows = select.rows_query(
            select.live_relation(since), [*select_list, "true"], select.condition(request.where), limit
        )
        checks = [select.has_unexpected_unit(since), select.has_returned_rows(position), select.refuse_new_migration()]
        return await self._merge_rows(read, hot, await read.fetch(self._warm, select.guarded_query(checks, rows)))

    async def _merge_rows(self, read: _TableRead, hot: list[Row], warm: list[Row]) -> list[Row]:
        """Merge hot and warm rows in order, preferring the hot row if a key occurs in both.

        Each input row ends with extra columns: its time, its key, and whether it matches the filters.
        """
        width = len(read.columns)
        rows = [*warm, *hot]
        if hot and warm:
            parts: list[Sequence[Any]] = [await self._sortable_times(read, [row[width] for row in rows])]
            for index, key in enumerate(read.shape.tie_breakers(read.dataset), width + 1):
                values = [row[index] for row in rows]
                if not key.sorts_like_python:
                    ranks = await rank_values(self._hot, key, list(set(values)), read.seconds)
                    values = [ranks[value] for value in values]
                parts.append(values)
            by_key = dict(zip(zip(*parts, strict=True), rows, strict=True))
            rows = [row for _, row in sorted(by_key.items(), key=itemgetter(0), reverse=read.request.newest_first)]
        return [row[:width] for row in rows if row[-1]][: read.request.limit or None]

    async def _sortable_times(self, read: _TableRead, times: list[Any]) -> list[Any]:
        """Replace the values of a ULID column by their ranks if it has other text, whose order is the collation's."""
        alphabet = time_axis(read.dataset).alphabet
        if not alphabet or not any(text.lstrip(alphabet) for text in times):
            return times
        column = read.shape.by_name[read.dataset.time_column]
        ranks = await rank_values(self._hot, column, times, read.seconds, is_time=True)
        return [ranks[text] for text in times]


async def rank_values(
    database: AsyncPostgres, column: ColumnType, texts: Sequence[str], seconds: float, *, is_time: bool = False
) -> dict[str, int]:
    """Return the sort rank of each text value, as PostgreSQL orders the column's type. Equal values share a rank.

    A time column is sorted by its collation, as its index is.
    """
    value = f"t::{column.cast_type}"
    order = column.collate(value) if is_time else column.sort_expression(value)
    statement = f"SELECT t, dense_rank() OVER (ORDER BY {order}) FROM unnest($1::text[]) t"
    return {row[0]: row[1] for row in await database.fetch(statement, texts, seconds=seconds, subject=column.name)}
