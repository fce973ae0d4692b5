"""Run a user's SELECT in DuckDB on the fetched rows, and add hints to errors."""

from __future__ import annotations

import re
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, replace
from functools import partial

import pyarrow as pa

from tiering import errors
from tiering.model import Column
from tiering.policy.kinds import row_datasets
from tiering.query.decimals import NO_DECIMAL, convert_text_numerics, define_decimal_macro
from tiering.query.differences import require_exact_times
from tiering.query.engine import DatasetScan
from tiering.query.export.spool import ResultSpool
from tiering.query.kinds import DocumentScan, TableScan
from tiering.query.numbers.api import NumberRewrite, rewrite_numbers
from tiering.query.numbers.macros import define_number_macros
from tiering.query.plan.syntax import (
    DECIMAL_OF_TEXT,
    DIALECT,
    ONLY_DATA,
    BadQuery,
    DatasetNeed,
    Node,
    require_select,
)
from tiering.query.plan.times import TimeDifference
from tiering.query.stores import duck
from tiering.query.stores.streaming import stream_result
from tiering.query.summaries import rewrite_over_summaries
from tiering.query.views import DatasetView
from tiering.stores.opening import Stores

_OVERFLOW = re.compile(r"Overflow in \w+ of DECIMAL|Needed scale \d+")
_TABLE_SUGGESTION = re.compile(r'(Table with name .* does not exist)!\s+Did you mean ".*"\?')
"""Matches DuckDB's "Did you mean" hint, which is removed because DuckDB does not know all the datasets."""
_OTHER_ENGINE = "For PostgreSQL's SQL, use `--engine auto`."
_UNHELD_HINT = "Use `--engine auto`, or also select the column `_exact`, which has such values."
_UNKNOWN_COLUMN = r"^Binder Error: .*(not found|does not have a column)"
_COLUMNS_HINT = 'To list the columns, run `tiering query "DESCRIBE <dataset>"`.'
_DIALECT_HINTS = (
    (r"Function with name to_char ", "Write `strftime(time, '%Y-%m-%d')`, or `format` for a number."),
    (r"Function with name date_bin ", "Write `time_bucket(interval '7 days', time, timestamptz '2026-01-05')`."),
    (r"types '(@>|<@)\(|Type with name jsonb ", "DuckDB has no `jsonb`. Compare a member: `(props ->> 'plan') = 'a'`."),
    (r"must appear in the GROUP BY", "Add the column to GROUP BY, even if that has the table's primary key."),
)
_HINTS = (
    # The statement has been parsed, so a parser error is about the name that was given to `query_table`.
    (r"^Permission Error|^Catalog Error: Table with|^Parser Error", ONLY_DATA + " Tables: {tables}."),
    (_OVERFLOW.pattern, "A DECIMAL has at most 38 digits. Cast an operand to floating point: `close::double`."),
    (r"Overflow in", "Cast an operand to a wider type: `::hugeint` or `::double`."),
    (_UNKNOWN_COLUMN, _COLUMNS_HINT),
    (r"^Conversion Error: invalid (date|timestamp)", "Write it as '2024-03-05 08:00:00'."),
    (r"^Conversion Error", "Correct the value or the cast. `TRY_CAST` gives NULL for a value that does not convert."),
    (NO_DECIMAL, "Use `--engine auto`, or leave out the rows with such values."),
)


class InexactValues(BadQuery):
    """The statement has met a value that DuckDB cannot hold, such as a numeric NaN."""


@dataclass(frozen=True, slots=True)
class PreparedStatement:
    """A SELECT for DuckDB, with what must be defined and checked once its rows are fetched.

    Attributes:
        has_only_tables: Whether the statement reads no MongoDB collections, so that PostgreSQL could run it too.
        has_decimal_columns: Whether the views show each `numeric` that is stored as text as a DECIMAL.
    """

    text: str
    has_only_tables: bool
    numbers: NumberRewrite
    time_differences: Sequence[TimeDifference] = ()
    has_decimal_columns: bool = False
    is_ad_hoc: bool = False

    def explained(self, prefix: str) -> PreparedStatement:
        """Return a copy with the EXPLAIN `prefix` prepended."""
        return replace(self, text=prefix + self.text)

    def with_other_engine(self, hint: str) -> str:
        """Append the suggestion of the default engine to a hint, if PostgreSQL could run the statement."""
        return f"{hint} {_OTHER_ENGINE}" if self.has_only_tables else hint


def prepare_statement(
    engine: duck.Connection,
    text: str,
    select: Node,
    scans: Sequence[DatasetScan],
    adopted_columns: Mapping[str, Sequence[Column]],
) -> PreparedStatement:
    """Rewrite a statement if it compares the numbers in documents, or if its aggregates are pushed down.

    `adopted_columns` has the columns of the views of adopted collections, which have no scan.
    """
    collections = {scan.dataset.name: scan.visible_columns for scan in scans if isinstance(scan, DocumentScan)}
    tables = {scan.dataset.name: scan.visible_columns for scan in scans if not isinstance(scan, DocumentScan)}
    numbers = rewrite_numbers(engine, text, select, {**collections, **adopted_columns}, tables)
    new_select = numbers.select
    if scans and scans[0].summary:
        new_select = rewrite_over_summaries(engine, select, scans[0], scans[0].summary)
    is_unchanged = new_select == require_select(duck.parse_sql(engine, text))
    return PreparedStatement(
        text if is_unchanged else duck.query_text(engine, new_select),
        has_only_tables=not collections and not adopted_columns,
        numbers=numbers,
    )


def run_statement(
    engine: duck.Connection,
    stores: Stores,
    prepared: PreparedStatement,
    scans: Sequence[tuple[DatasetScan, DatasetNeed]],
    warn: Callable[[str], None],
    spool: ResultSpool | None,
) -> pa.Table:
    """Run a prepared SELECT in DuckDB on the fetched rows, report any warnings, and return the result.

    If DuckDB rejects the statement, raise BadQuery with a hint on how to correct it.
    """
    with _add_error_hints(stores, prepared), duck.map_errors("query", "SQL"):
        views = {need.dataset: DatasetView(engine, scan, need) for scan, need in scans}
        warnings: list[str] = []
        require_exact_times(prepared.time_differences, list(views.values()))
        table_views = [view for view in views.values() if isinstance(view.scan, TableScan)]
        if prepared.has_decimal_columns:
            for view in table_views:
                convert_text_numerics(view)
        elif DECIMAL_OF_TEXT in prepared.text:
            define_decimal_macro(engine, table_views)
        if operands := prepared.numbers.operands:
            define_number_macros(engine, operands, views, warnings.append, is_ad_hoc=prepared.is_ad_hoc)
        result = _execute_with_widening(partial(_execute, engine, prepared.text, spool), list(views.values()))
        for view in table_views:
            if description := next(view.find_unheld_values(), None):
                raise InexactValues("query", "SQL", description, _UNHELD_HINT)
    for warning in dict.fromkeys(warnings):
        warn(warning)
    result = _with_times_in_utc(result)
    if spool:
        spool.schema = result.schema
    return result


def _execute(engine: duck.Connection, text: str, spool: ResultSpool | None) -> pa.Table:
    """Run a statement in DuckDB and return its result as an Arrow table.

    If `spool` is given, the rows are written to that temporary file instead, and the returned table is empty.
    """
    if spool is None:
        return duck.run_select(engine, text).to_arrow_table()
    relation = engine.sql(text)
    engine.register("tiering result", relation)
    spool.fill(stream_result(engine, 'FROM "tiering result"', types=list(map(str, relation.types))))
    return pa.Table.from_batches([], spool.schema).rename_columns(relation.columns)


def _execute_with_widening(execute: Callable[[], pa.Table], views: Sequence[DatasetView]) -> pa.Table:
    """Call `execute`, and retry with larger DECIMAL types if the statement fails with an overflow.

    The first retry uses 128-bit decimals. The second also drops the decimal places that are zero in every row. Always
    using 128 bits would slow down every query and change the types in exported files.
    """
    for trims in (False, True):
        try:
            with duck.map_errors("query", "SQL"):
                return execute()
        except errors.PermanentError as exc:
            if not _OVERFLOW.search(exc.cause):
                raise
        for view in views:
            view.widen_decimals(trims=trims)
    return execute()


@contextmanager
def _add_error_hints(stores: Stores, prepared: PreparedStatement) -> Iterator[None]:
    try:
        yield
    except errors.PermanentError as exc:
        if type(exc) is not errors.PermanentError:
            raise
        hint = _choose_hint(exc.cause, prepared)
        tables = ", ".join(dataset.name for dataset in row_datasets(stores.policies))
        raise BadQuery("query", "SQL", _TABLE_SUGGESTION.sub(r"\1", exc.cause), hint.format(tables=tables)) from exc


def _choose_hint(cause: str, prepared: PreparedStatement) -> str:
    for pattern, hint in _DIALECT_HINTS:
        if re.search(pattern, cause):
            return prepared.with_other_engine(hint)
    if not prepared.has_only_tables and re.search(_UNKNOWN_COLUMN, cause):
        return f"{_COLUMNS_HINT} A document's field is a column once the policy declares it under `fields`."
    return next((hint for pattern, hint in _HINTS if re.search(pattern, cause)), prepared.with_other_engine(DIALECT))


def _with_times_in_utc(result: pa.Table) -> pa.Table:
    """Set the time zone of a result's `timestamptz` columns to UTC. The points in time do not change."""
    for index, field in enumerate(result.schema):
        if pa.types.is_timestamp(field.type) and field.type.tz not in (None, "UTC"):
            column = result.column(index).cast(pa.timestamp(field.type.unit, "UTC"))
            result = result.set_column(index, field.name, column)
    return result
