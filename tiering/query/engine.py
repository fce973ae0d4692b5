"""Open DuckDB for a query, and define each dataset as a view that combines all tiers without duplicate rows."""

from __future__ import annotations

import logging
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field, replace
from datetime import UTC, datetime
from functools import cached_property
from typing import Any

import pyarrow as pa
from psycopg2 import sql
from psycopg2.extensions import connection as Connection

from tiering.lifecycle.schema import PlannedRead
from tiering.model import EXACT_COLUMN, Column, Dataset, Kind
from tiering.model.table_time import time_axis
from tiering.policy import trading_names
from tiering.policy.spans import EARLIEST
from tiering.query import memory
from tiering.query.plan.aggregates import AggregateSummary
from tiering.query.plan.newest import NewestNeed
from tiering.query.plan.syntax import Node
from tiering.query.stores import duck
from tiering.stores.arrow.types import EXACT_FIELD_ID
from tiering.stores.bson.columns import MD5_COLUMN, RAW_COLUMN, RAW_FIELD_ID
from tiering.stores.opening import Stores
from tiering.stores.temporary import temporary_directory

log = logging.getLogger(__name__)

Progress = Callable[[str, int], None]
"""A callback that receives the source of the rows, such as "hot" or "warm", and the number of rows just fetched."""

INCOMING = "incoming rows"
"""The name under which DuckDB reads an Arrow batch. It has a space, so that no dataset can have this name."""

_BEFORE_ANY_ROW = datetime(1000, 1, 1, tzinfo=UTC)
_TYPES: dict[Kind, str] = {
    Kind.BOOL: "BOOLEAN",
    Kind.INT2: "INTEGER",
    Kind.INT4: "INTEGER",
    Kind.INT8: "BIGINT",
    Kind.FLOAT4: "FLOAT",
    Kind.FLOAT8: "DOUBLE",
    Kind.TEXT: "VARCHAR",
    Kind.BYTES: "BLOB",
    Kind.DATE: "DATE",
    Kind.TIMESTAMP: "TIMESTAMP",
    Kind.TIMESTAMPTZ: "TIMESTAMP WITH TIME ZONE",
    Kind.UUID: "UUID",
    Kind.EXACT_TEXT: "VARCHAR",
}
KINDS_WITH_SPECIALS = (Kind.DECIMAL, Kind.DATE, Kind.TIMESTAMP, Kind.TIMESTAMPTZ)
"""The column types with values that Parquet cannot represent, such as a numeric NaN or an infinite date.

Such values are stored as text in the extra JSON column `_exact`.
"""


@dataclass(frozen=True)
class BoundFilter:
    """A condition such as `price >= 10` that is applied while fetching rows, with its constants already evaluated."""

    column: str
    operator: str
    values: tuple[Any, ...]

    @cached_property
    def extremes(self) -> tuple[Any, Any]:
        """The smallest and the largest of the filter's values."""
        return min(self.values), max(self.values)

    def as_sql(self, collation: str = "") -> sql.Composable:
        """Return the filter as a PostgreSQL condition. The values are literals, because COPY takes no parameters."""
        literals = sql.Literal(self.values if len(self.values) > 1 else self.values[0])
        form = "{}{} IN {}" if len(self.values) > 1 else "{}{} " + self.operator + " {}"
        collate = sql.SQL(" COLLATE {}").format(sql.Identifier(collation)) if collation else sql.SQL("")
        return sql.SQL(form).format(sql.Identifier(self.column), collate, literals)


@dataclass(frozen=True, slots=True)
class RowFilter:
    """An extra SQL condition that PostgreSQL applies when a table is read in many short transactions.

    Attributes:
        condition: The SQL condition.
        prepare: Called before each statement, to send values that must not appear in the SQL text.
        is_indexed: Whether the hot table has an index for the condition, so that it can be read in one statement.
    """

    condition: sql.Composable
    prepare: Callable[[Connection], None]
    is_indexed: bool


@dataclass(frozen=True, slots=True)
class DatasetScan(ABC):
    """Describes which columns and rows to fetch from one dataset for a query.

    kinds.py has the subclasses for PostgreSQL tables and MongoDB collections.

    Attributes:
        bounds: The filters on key columns. All versions of a row have the same key, so these filters are always safe.
        only_for_identity: The columns that are fetched only to recognise outdated versions of a row. They may be NULL
            where that is unnecessary.
        value_bounds: The filters on other columns, and on the value of a numeric `_id`. A row that fails them is still
            needed if it replaces an older version.
        summary: The aggregates that PostgreSQL computes instead of sending rows, for rows that have only one version.
        is_piecewise: Whether to read each block range of a table in its own snapshot, and keep outdated versions.
        shows_exact: Whether the statement mentions `_exact`, the JSON column for values that Parquet cannot represent.
        newest: Set if the query needs only the newest rows, so that fetching can stop early.
        time_zone: The time zone in which DuckDB runs the statement. Rows are always fetched in UTC.
        checked_fields: The fields of documents in which a value of another type fails the read (document_values.py).
        compared_texts: The text fields of documents that the statement compares by their bytes.
    """

    dataset: Dataset
    columns: tuple[Column, ...]
    bounds: tuple[BoundFilter, ...]
    wants_exact: bool
    now: datetime | None = None
    warn: Callable[[str], None] = log.warning
    only_for_identity: frozenset[str] = frozenset()
    value_bounds: tuple[BoundFilter, ...] = ()
    summary: AggregateSummary | None = None
    is_piecewise: bool = False
    row_filter: RowFilter | None = None
    shows_exact: bool = False
    newest: NewestNeed | None = None
    time_zone: str = "UTC"
    checked_fields: frozenset[str] = frozenset()
    compared_texts: frozenset[str] = frozenset()

    @staticmethod
    @abstractmethod
    def read_columns(stores: Stores, dataset: Dataset, select: Node) -> tuple[Column, ...]:
        """Return the columns of a dataset that are available to the statement `select`."""

    def without_rows(self) -> DatasetScan:
        """Return a copy of this scan that matches no rows and is not counted in the access statistics."""
        earliest_time = time_axis(self.dataset).filter_value(_BEFORE_ANY_ROW)
        return replace(
            self, bounds=(BoundFilter(self.dataset.time_column, "<", (earliest_time,)),), now=None, newest=None
        )

    @property
    def planned_read(self) -> PlannedRead:
        """The columns and time ranges that must be in step with the table."""
        return PlannedRead(self.dataset, [column.field_id for column in self.columns], self.overlaps)

    @property
    def pushed_bounds(self) -> tuple[BoundFilter, ...]:
        """The query's filters that are sent to the database, so that fewer rows are fetched."""
        return (*self.bounds, *self.value_bounds)

    def find_summary(self, select: Node) -> AggregateSummary | None:
        """Return the statement's aggregates if the database can compute them instead of sending rows, or else None."""
        return None

    def lake_defaults(self, engine: duck.Connection, stores: Stores, files: Sequence[str]) -> ColumnDefaults:
        """Return the default values for columns that were added after the Parquet `files` were written."""
        return ColumnDefaults()

    def superseded_tests(self, engine: duck.Connection) -> list[str]:
        """Return SQL conditions that exclude a row (aliased `r`) if a newer version of it is in another time range."""
        return []

    @property
    @abstractmethod
    def rewritten_columns(self) -> list[str]:
        """The columns that are stored as text, on which a condition is right only in the statement itself."""

    @property
    @abstractmethod
    def identity(self) -> tuple[str, ...]:
        """The columns that identify a row across tiers."""

    @property
    def exact_identity(self) -> tuple[str, ...]:
        """The key columns that can have values that Parquet cannot represent, such as a numeric NaN.

        Such a value is NULL in its column, and must be read from the JSON column `_exact`. The time column is never
        included, because a moved row always has an ordinary time.
        """
        kinds = {column.name: column.kind for column in self.columns}
        time = self.dataset.time_column
        return tuple(name for name in self.identity if name != time and kinds[name] in KINDS_WITH_SPECIALS)

    @property
    def visible_columns(self) -> tuple[Column, ...]:
        """The columns that the query uses, excluding those fetched only to identify rows."""
        return tuple(column for column in self.columns if column.name not in self.only_for_identity)

    @property
    def condition(self) -> tuple[str, list[Any]]:
        """The filters on key columns as a DuckDB WHERE condition, together with the condition's parameters."""
        tests = []
        for bound in self.bounds:
            operator = "IN" if len(bound.values) > 1 else bound.operator
            placeholders = ", ".join("?" * len(bound.values))
            tests.append(f"{quote_identifier(bound.column)} {operator} ({placeholders})")
        return " AND ".join(tests) or "true", [value for bound in self.bounds for value in self.parameters_of(bound)]

    def parameters_of(self, bound: BoundFilter) -> tuple[Any, ...]:
        """Return a filter's values as DuckDB parameters.

        For `date` and `timestamp` columns the time zone is removed, because it would shift the values.
        """
        if not any(c.name == bound.column and c.kind in (Kind.DATE, Kind.TIMESTAMP) for c in self.columns):
            return bound.values
        return tuple(at.replace(tzinfo=None) if isinstance(at, datetime) else at for at in bound.values)

    @property
    def symbols(self) -> tuple[str, ...]:
        """The stock symbols that the query's WHERE clause selects. Empty if it does not filter by symbol."""
        return tuple(
            value
            for b in self.bounds
            if b.column == trading_names.SYMBOL_COLUMN and b.operator == "="
            for value in b.values
        )

    @property
    def begin(self) -> datetime:
        """The earliest time that a matching row can have."""
        lower_bounds = (
            b for b in self.bounds if b.column == self.dataset.time_column and b.operator in (">", ">=", "=")
        )
        return max((min(self._bound_times(bound)) for bound in lower_bounds), default=EARLIEST)

    def _bound_times(self, bound: BoundFilter) -> Iterator[datetime]:
        """Convert the values of a time filter to datetimes. At least the earliest and the latest are returned."""
        position_of = time_axis(self.dataset).position_of
        times = [position_of(value) for value in bound.extremes]
        return filter(None, times if all(times) else map(position_of, bound.values))

    def overlaps(self, begin: datetime | None, end: datetime | None) -> bool:
        """Return whether the time range `[begin, end)` can contain a matching row. None means unbounded."""
        for bound in self.bounds:
            if bound.column == self.dataset.time_column:
                if bound.operator in (">", ">=", "=") and end is not None and end <= min(self._bound_times(bound)):
                    return False
                # Many keys share a time, so only the range's own bound excludes all of it.
                if (
                    bound.operator == "<"
                    and begin
                    and bound.values[0] == time_axis(self.dataset).bound(begin)
                    and begin in self._bound_times(bound)
                ):
                    return False
                if bound.operator in ("<", "<=", "=") and begin is not None and begin > max(self._bound_times(bound)):
                    return False
        return True

    def splits_range(self, begin: datetime, end: datetime) -> bool:
        """Return whether the query's time filter may select only part of the time range `[begin, end)`."""
        bounds = (bound for bound in self.bounds if bound.column == self.dataset.time_column)
        return any(b.operator == "=" or begin < at < end for b in bounds for at in self._bound_times(b))


@dataclass(frozen=True, slots=True)
class ColumnDefaults:
    """Describes how to read Parquet files that were written before a column was added or renamed.

    Attributes:
        typed: Maps the name of each added column to its default value, as text that DuckDB can cast.
        exact: The defaults that Parquet cannot represent, such as NaN. Each entry has the JSON to add to the column
            `_exact`, and the files that already have the column and so need no default.
        renamed: Groups of files. Each group has a mapping from current column names to the names used in those files.
    """

    typed: Mapping[str, str | None] = field(default_factory=dict)
    exact: Sequence[tuple[str, Sequence[str]]] = ()
    renamed: Sequence[tuple[Mapping[str, str], Sequence[str]]] = ()

    def value_of(self, name: str) -> str:
        """Return the SQL literal that DuckDB's `read_parquet` should use for the column `name` if a file lacks it."""
        text = self.typed.get(name)
        return "NULL" if text is None else quote_literal(text)

    def patch_exact_column(self, scan: str) -> str:
        """Wrap the `read_parquet` call `scan` in SQL that adapts the column `_exact` to the table's current columns.

        `_exact` is a JSON object with the values that Parquet cannot represent, keyed by column name. The keys of
        renamed columns are updated. If a file lacks a column whose default is such a value, the default is added.
        """
        if not self.exact and not self.renamed:
            return scan
        cell = EXACT_COLUMN
        for names, files in self.renamed:
            pairs = ", ".join(f"{quote_literal(new)}, {exact_member(old)}" for new, old in names.items())
            without_nulls = f"json_merge_patch('{{}}', json_object({pairs}))::VARCHAR"
            cell = f"CASE WHEN {_file_condition(files)} THEN {without_nulls} ELSE {cell} END"
        for value, files in self.exact:
            patch = f"CASE WHEN {_file_condition(files)} THEN '{{}}' ELSE {quote_literal(value)} END"
            cell = f"json_merge_patch(coalesce({cell}, '{{}}'), {patch})"
        with_names = f"{scan.removesuffix(')')}, filename = 'lake file')"
        return f"(SELECT * REPLACE (nullif({cell}::VARCHAR, '{{}}') AS {EXACT_COLUMN}) FROM {with_names})"


def _file_condition(files: Sequence[str]) -> str:
    names = [quote_literal(name) for name in dict.fromkeys((*files, *map(duck.reported_name, files)))]
    return f'list_contains([{", ".join(names)}]::VARCHAR[], "lake file")'


def exact_member(name: str) -> str:
    """Return DuckDB SQL that reads the column `name` from `_exact`, the JSON of values that Parquet cannot hold."""
    pointer = "/" + name.replace("~", "~0").replace("/", "~1")
    return f"json_extract_string({EXACT_COLUMN}, {quote_literal(pointer)})"


@contextmanager
def open_engine(stores: Stores, memory_limit: str, threads: int) -> Iterator[Any]:
    """Open a DuckDB connection for one query. It spills to the scratch directory."""
    if memory_limit == memory.AUTO:
        memory_limit = f"{memory.default_limit_bytes()}B"
    with temporary_directory("tiering-query-", stores.scratch_dir) as spill_dir:
        engine = duck.duckdb_connection(memory_limit=memory_limit, threads=threads)
        try:
            with duck.map_errors("open", "DuckDB"):
                engine.execute(f"SET temp_directory = {quote_literal(spill_dir)}")
                # Otherwise DuckDB resolves a misspelt table name to a Python variable of this module.
                engine.execute("SET python_enable_replacements = false")
                # Otherwise one thread reads the tiers in turn, and another spins while it waits for the lake.
                engine.execute("SET preserve_insertion_order = false")
                # A lake file never changes, and some queries read it twice.
                engine.execute("SET parquet_metadata_cache = true")
            yield engine
        finally:
            engine.close()


@contextmanager
def single_threaded(engine: duck.Connection) -> Iterator[None]:
    """Limit DuckDB to one thread within the `with` block, while fetched rows are being inserted.

    Only one thread inserts a batch, and the other threads would waste CPU time waiting.
    """
    with duck.map_errors("set threads of", "DuckDB"):
        (threads,) = engine.execute("SELECT current_setting('threads')").fetchall()[0]
        engine.execute("SET threads = 1")
        try:
            yield
        finally:
            engine.execute(f"SET threads = {threads:d}")


def fill_superseded(
    engine: duck.Connection, scan: DatasetScan, groups: Sequence[tuple[pa.Array, datetime, datetime]]
) -> None:
    """Create the DuckDB table `<dataset> superseded`, which lists outdated documents in the Parquet files.

    Each of `groups` has the `_id`s that the query must skip, and the start and end of the time range that contains
    them.
    """
    table = quote_identifier(f"{scan.dataset.name} superseded")
    with duck.map_errors("fill", table):
        engine.execute(f"CREATE OR REPLACE TEMP TABLE {table} (_id VARCHAR, begins TIMESTAMPTZ, ends TIMESTAMPTZ)")
        for keys, begin, end in groups:
            engine.register(INCOMING, pa.table({"_id": keys}))
            engine.execute(f"INSERT INTO {table} SELECT _id, $1, $2 FROM {quote_identifier(INCOMING)}", [begin, end])
            engine.unregister(INCOMING)


# -- deduplication ----------------------------------------------------------------------------------------------


def define_view(
    engine: duck.Connection,
    scan: DatasetScan,
    files: Sequence[str],
    defaults: ColumnDefaults | None = None,
    *,
    has_newer_versions: bool = True,
    is_deleted: str = "",
) -> None:
    """Create the DuckDB view that combines a dataset's fetched rows and Parquet files, without outdated versions.

    If a key occurs more than once, a row that was written after its time range was moved has the highest priority. Next
    come rows that are being moved, and then warm and cold rows. Moved rows that meet the condition `is_deleted` are
    left out.

    `files` and `defaults` come from `lake.open_files`. Empty tables are omitted from the view, so call this again after
    loading more rows.
    """
    name = scan.dataset.name
    select_list = ", ".join(quote_identifier(c.name) for c in scan.columns) + (
        f", {EXACT_COLUMN}" if scan.wants_exact else ""
    )
    late = quote_identifier(f"{name} late")
    sealed = quote_identifier(f"{name} sealed")
    hot = quote_identifier(f"{name} hot")
    warm = quote_identifier(f"{name} warm")
    filled_tables = [t for t in (late, hot, sealed, warm) if engine.execute(f"SELECT 1 FROM {t} LIMIT 1").fetchall()]
    newer_tables = [table for table in (late, sealed) if table in filled_tables and has_newer_versions]
    is_kept = [f"({is_deleted}) IS NOT TRUE"] if is_deleted else []
    tests = _where([*_not_shadowed_tests(scan, newer_tables, *scan.superseded_tests(engine)), *is_kept])
    clauses = {sealed: _where([*_not_shadowed_tests(scan, [late] if late in newer_tables else []), *is_kept])}
    clauses[warm] = tests
    if scan.dataset.parent:  # rows whose parent has moved wait among the late ones
        clauses[late] = _where(is_kept)
    # DuckDB would build a hash table of the newer keys even for a place without rows.
    parts = [f"SELECT {select_list} FROM {table} AS r{clauses.get(table, '')}" for table in filled_tables or [hot]]
    if files:
        md5_column = f"md5(r.{quote_identifier(RAW_COLUMN)}) AS {quote_identifier(MD5_COLUMN)}"
        lake = read_parquet_call(scan, files, defaults or ColumnDefaults())
        parts.append(f"SELECT {select_list.replace(quote_identifier(MD5_COLUMN), md5_column)} FROM {lake} AS r{tests}")
    with duck.map_errors("define view", name):
        engine.execute(f"CREATE OR REPLACE TEMP VIEW {quote_identifier(name)} AS {' UNION ALL '.join(parts)}")


def _where(tests: Sequence[str]) -> str:
    return f" WHERE {' AND '.join(tests)}" if tests else ""


def _not_shadowed_tests(scan: DatasetScan, newer_tables: Sequence[str], *other_tests: str) -> list[str]:
    """Return conditions that exclude each row (aliased `r`) whose key also occurs in one of `newer_tables`.

    They use IN, because DuckDB then streams the rows of `r`. With NOT EXISTS or ANTI JOIN, DuckDB would load the
    Parquet files into memory, because it wrongly estimates that they have no rows.
    """
    if scan.dataset.append_only or scan.is_piecewise:
        return []
    key = [_key_expression(scan, name) for name in scan.identity]
    values = ", ".join(key)
    is_complete = " AND ".join(f"{value} IS NOT NULL" for value in key)
    tests = [f"(({values}) IN (SELECT {values} FROM {t} AS r WHERE {is_complete})) IS NOT TRUE" for t in newer_tables]
    return [*tests, *other_tests]


def _key_expression(scan: DatasetScan, name: str) -> str:
    column = f"r.{quote_identifier(name)}"
    return f"coalesce({column}::VARCHAR, {exact_member(name)})" if name in scan.exact_identity else column


def read_parquet_call(scan: DatasetScan, files: Sequence[str], defaults: ColumnDefaults) -> str:
    """Return the DuckDB SQL that reads Parquet `files`, matching columns by field ID rather than by name.

    A column that was added after a file was written gets its initial default.
    """
    fields = [(c.field_id, c.name, duck_type(c)) for c in scan.columns if c.name not in (MD5_COLUMN, RAW_COLUMN)]
    if {MD5_COLUMN, RAW_COLUMN} & {c.name for c in scan.columns}:
        fields.append((RAW_FIELD_ID, RAW_COLUMN, "BLOB"))
    fields += [(EXACT_FIELD_ID, EXACT_COLUMN, "VARCHAR")] if scan.wants_exact or scan.exact_identity else []
    schema = ", ".join(
        f"{number}: {{name: {quote_literal(name)}, type: {quote_literal(kind)}, "
        f"default_value: {defaults.value_of(name)}}}"
        for number, name, kind in fields
    )
    call = f"read_parquet([{', '.join(map(quote_literal, files))}], schema = MAP {{{schema}}})"
    return defaults.patch_exact_column(call) if scan.wants_exact else call


def duck_type(column: Column) -> str:
    """Return a column's type in DuckDB."""
    if column.kind is Kind.DECIMAL:
        return f"DECIMAL({column.precision},{column.scale})"
    return _TYPES[column.kind]


def quote_identifier(name: str) -> str:
    """Quote an identifier for DuckDB."""
    return '"' + name.replace('"', '""') + '"'


def quote_literal(value: str) -> str:
    """Quote a string literal for DuckDB."""
    return "'" + value.replace("'", "''") + "'"
