"""The interface for reading time ranges of a dataset, and its implementation for PostgreSQL tables.

The implementation for MongoDB collections is in document_ranges.py.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence
from datetime import UTC, datetime
from functools import partial
from typing import TYPE_CHECKING, Any, Protocol, override

from tiering import errors
from tiering.access import extras
from tiering.access.blocking import StoreThreads, Wait
from tiering.access.column_types import ColumnType
from tiering.access.directory import DatasetDirectory, TableShape
from tiering.access.read.ranges import RangeQuery, ReadRoute, kept_changing_error
from tiering.access.read.results import ResultForm, needs_arrow, to_form
from tiering.access.read.tables import TableReadPath
from tiering.access.stores.postgres import AsyncPostgres
from tiering.model import Dataset

if TYPE_CHECKING:
    import pyarrow as pa

    from tiering import query
    from tiering.access.read import arrow_results, text_values
    from tiering.stores.opening import Stores
else:
    arrow_results = extras.ARROW.module("tiering.access.read.arrow_results")
    text_values = extras.COLD.module("tiering.access.read.text_values")
    query = extras.COLD.module("tiering.query", "ResultSelection", "read_rows")


ColdRead = Callable[[RangeQuery], Awaitable["pa.Table"]]
"""A function that reads one part of a time range from all tiers, as an Arrow table of the stored values."""


class RangeSource(Protocol):
    """The interface for reading time ranges of either tables or collections.

    A range is read in one or more steps. Each step produces a partial result, called a part.
    """

    async def read_warm(
        self, dataset: Dataset, request: RangeQuery, as_arrow: bool, seconds: float, route: ReadRoute
    ) -> Any:
        """Read part of a time range from the hot and warm tiers. Raises NotFound if some of it has become cold."""

    async def prepare_cold(self, dataset: Dataset, request: RangeQuery) -> tuple[ColdRead, Sequence[Any]]:
        """Prepare a read that includes the cold tier's Parquet files on S3.

        Return a function that reads one step of the range, and the `columns` value to pass to `decode` or `present`.
        """

    async def decode(self, dataset: Dataset, columns: Any, stored: pa.Table, as_arrow: bool) -> Any:
        """Convert the stored values from a cold read to a partial result for `join`."""

    def join(self, dataset: Dataset, request: RangeQuery, parts: Sequence[Any], as_arrow: bool) -> Any:
        """Combine the partial results of all steps into the final result."""

    async def present(self, dataset: Dataset, columns: Any, stored: pa.Table, form: ResultForm) -> Any:
        """Convert the stored values of a whole range to the result, outside the event loop."""


class TableRanges(RangeSource):
    """Reads time ranges of PostgreSQL tables. A partial result is an Arrow table or a list of dicts."""

    def __init__(
        self,
        directory: DatasetDirectory,
        tables: TableReadPath,
        hot: AsyncPostgres,
        threads: StoreThreads,
        seconds: float,
    ) -> None:
        self._directory = directory
        self._tables = tables
        self._hot = hot
        self._threads = threads
        self._seconds = seconds

    @override
    async def read_warm(
        self, dataset: Dataset, request: RangeQuery, as_arrow: bool, seconds: float, route: ReadRoute
    ) -> Any:
        return await self._tables.read(dataset, request, as_arrow, seconds, route)

    @override
    async def prepare_cold(self, dataset: Dataset, request: RangeQuery) -> tuple[ColdRead, Sequence[Any]]:
        self._directory.forget_shape(dataset.name)
        shape = await self._directory.shape(dataset, self._seconds)
        shape.column_types([*request.columns, *(name for name, _ in request.where)])  # raises for an unknown column
        columns = [(column.name, column.declared) for column in shape.column_types(request.columns)]
        return lambda step: self._threads.read(partial(self._read_table, dataset, shape, step)), columns

    @override
    async def decode(self, dataset: Dataset, columns: Any, stored: pa.Table, as_arrow: bool) -> Any:
        return await self.present(dataset, columns, stored, "arrow" if as_arrow else "rows")

    @override
    def join(self, dataset: Dataset, request: RangeQuery, parts: Sequence[Any], as_arrow: bool) -> Any:
        if len(parts) == 1:
            return parts[0]
        if len({part.schema if as_arrow else tuple(part[0]) for part in parts if as_arrow or part}) > 1:
            raise kept_changing_error(dataset.name)
        return arrow_results.concat_tables(parts) if as_arrow else [row for part in parts for row in part]

    @override
    async def present(self, dataset: Dataset, columns: Any, stored: pa.Table, form: ResultForm) -> Any:
        as_arrow = needs_arrow(form)
        types = await self._types(dataset, dict(columns))
        return await self._threads.convert(
            lambda wait: to_form(
                text_values.TextInterpreter(self._hot, wait, self._seconds).decoded(stored, types, as_arrow), form
            )
        )

    def _read_table(
        self, dataset: Dataset, shape: TableShape, request: RangeQuery, stores: Stores, wait: Wait
    ) -> pa.Table:
        server = text_values.TextInterpreter(self._hot, wait, self._seconds)
        selection = query.ResultSelection(
            {column.name: column.declared for column in shape.column_types(request.columns)},
            [server.equality(shape.by_name[name], wanted) for name, wanted in request.where],
            {key.name: partial(server.rank, key) for key in shape.tie_breakers(dataset)},
            request.newest_first,
            request.limit,
            partial(server.rank, shape.by_name[dataset.time_column], is_time=True),
        )
        stores = request.adapt_stores(stores, dataset)
        return query.read_rows(stores, dataset, (request.begin, request.end), selection, datetime.now(UTC))

    async def _types(self, dataset: Dataset, declared: dict[str, str]) -> Sequence[ColumnType]:
        """Look up a stored result's column types in PostgreSQL's catalog.

        The type names are put into SQL, so the names in the cached result must not be used directly.
        """
        for _ in range(2):
            shape = await self._directory.shape(dataset, self._seconds)
            if declared.items() <= {column.name: column.declared for column in shape.types}.items():
                return shape.column_types(list(declared))
            self._directory.forget_shape(dataset.name)
        raise errors.SchemaMismatch(
            "read", dataset.name, "the table's columns changed after the read", "Repeat the read."
        )
