"""Run a user's SELECT in DuckDB on the fetched rows, following PostgreSQL's type rules, and add hints to errors."""

from __future__ import annotations

import json
import re
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, replace
from functools import partial

import pyarrow as pa

from tiering import errors
from tiering.model import EXACT_COLUMN, Column
from tiering.policy.kinds import row_datasets
from tiering.query.differences import affects_data, find_sort_differences
from tiering.query.engine import DatasetScan
from tiering.query.export.spool import ResultSpool
from tiering.query.export.values import NUMBER_AS_TEXT
from tiering.query.kinds import DocumentScan, TableScan
from tiering.query.macros import Macros, respell_constants
from tiering.query.numbers.api import NumberRewrite, rewrite_numbers
from tiering.query.numbers.macros import define_number_macros
from tiering.query.plan.dialect import NUMERIC_CAST, DialectDifference, has_misread_json_operator
from tiering.query.plan.nodes import UNKNOWN, ResultField, TextOrigin, is_plain_numeric
from tiering.query.plan.operands import Macro, MacroPurpose, OperandRewriter
from tiering.query.plan.rewrite import StatementRewriter
from tiering.query.plan.syntax import DIALECT, ONLY_DATA, BadQuery, DatasetNeed, Node, require_select, walk_tree
from tiering.query.plan.times import InexactTimes
from tiering.query.stores import catalog, duck
from tiering.query.stores.streaming import stream_result
from tiering.query.summaries import rewrite_over_summaries
from tiering.query.views import DatasetView
from tiering.stores.opening import Stores

_MACRO_CONSTANTS_MAX = 16
_OVERFLOW = re.compile(r"Overflow in \w+ of DECIMAL|Needed scale \d+")
_TABLE_SUGGESTION = re.compile(r'(Table with name .* does not exist)!\s+Did you mean ".*"\?')
"""Matches DuckDB's "Did you mean" hint, which is removed because DuckDB does not know all the datasets."""
_OTHER_ENGINE = "`--engine postgres` gives PostgreSQL's result."
_JSON_HINT = "`->` and `->>` bind more loosely than AND in DuckDB. Add parentheses: `(props ->> 'plan') = 'a'`."
_UNKNOWN_COLUMN = r"^Binder Error: .*(not found|does not have a column)"
_COLUMNS_HINT = 'To list the columns, run `tiering query "DESCRIBE <dataset>"`.'
_DIALECT_HINTS = (
    (
        r'timestamp field format: "[-\d]{10}([ T]\d\d:\d\d)? ?[-+Z]',
        "A time with an offset needs its seconds: '2026-08-01 00:00:00+08'.",
    ),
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
    (r"^Conversion Error: invalid (date|timestamp)", "Write it as '2024-03-05 08:00:00', or use --engine postgres."),
    (r"^Conversion Error", "Correct the value or the cast. `TRY_CAST` gives NULL for a value that does not convert."),
    (r"^Invalid Input Error: column ", ""),  # a macro's error has its own hint
)


class InexactValues(BadQuery):
    """The statement has met a value that DuckDB cannot hold, such as a numeric NaN."""


@dataclass(frozen=True, slots=True)
class PreparedStatement:
    """A SELECT that has been rewritten for DuckDB, with the macros that it needs and its possible warnings.

    Attributes:
        outputs: The result's columns. This is empty if no input column needs a conversion from text.
        has_only_tables: Whether the statement reads no MongoDB collections, so that PostgreSQL could run it too.
        needs_exact_values: Whether to fail, instead of warning, if DuckDB has read a value as NULL.
    """

    text: str
    macros: Sequence[Macro]
    outputs: Sequence[ResultField]
    warnings: Sequence[str]
    differences: Sequence[DialectDifference]
    has_only_tables: bool
    has_misread_json_operator: bool
    numbers: NumberRewrite
    needs_exact_values: bool = False
    is_ad_hoc: bool = False

    def explained(self, prefix: str) -> PreparedStatement:
        """Return a copy with the EXPLAIN `prefix` prepended, and without the description of the result's columns."""
        return replace(self, text=prefix + self.text, outputs=())

    def with_other_engine(self, advice: str) -> str:
        """Append the suggestion of `--engine postgres` to a warning or hint, if PostgreSQL could run the statement."""
        return f"{advice} {_OTHER_ENGINE}" if self.has_only_tables else advice


def prepare_statement(
    engine: duck.Connection,
    stores: Stores,
    text: str,
    select: Node,
    scans: Sequence[DatasetScan],
    adopted_columns: Mapping[str, Sequence[Column]],
    *,
    checks_order: bool,
    time_differences: Sequence[DialectDifference],
) -> PreparedStatement:
    """Prepare a statement for DuckDB, and collect its possible differences from PostgreSQL.

    The statement is rewritten if it computes with columns that are stored as text, or if its aggregates are pushed
    down. `adopted_columns` has the columns of the views of adopted collections, which have no scan.

    Raises:
        BadQuery: an operation on such a column cannot give PostgreSQL's answer.
    """
    datasets = {scan.dataset.name: _dataset_fields(stores, scan, EXACT_COLUMN in text.lower()) for scan in scans}
    rewriter = StatementRewriter(OperandRewriter(text), partial(duck.expression_text, engine))
    collections = {scan.dataset.name: scan.visible_columns for scan in scans if isinstance(scan, DocumentScan)}
    tables = {scan.dataset.name: scan.visible_columns for scan in scans if not isinstance(scan, DocumentScan)}
    numbers = rewrite_numbers(engine, text, select, {**collections, **adopted_columns}, tables)
    new_select = numbers.select
    outputs = []
    warnings = list(numbers.warnings)
    if any(field.origin for fields in datasets.values() for field in fields):
        new_select = json.loads(json.dumps(new_select))  # several times as fast as deepcopy
        outputs = rewriter.rewrite(new_select, datasets)
    for macro in rewriter.operands.macros.values():
        if macro.purpose is MacroPurpose.EQUALITY and len(macro.origin.constants) > _MACRO_CONSTANTS_MAX:
            respell_constants(stores.hot, new_select, macro)
    if scans and scans[0].summary:
        new_select = rewrite_over_summaries(engine, select, scans[0], scans[0].summary)
    if names := ", ".join(sorted(rewriter.unconverted)):
        warnings.append(f"SUMMARIZE and COLUMNS(…) compare {names} as text. Name a column to compare its values.")
    differences = [*time_differences]
    if checks_order:
        differences += find_sort_differences(stores, select, scans, _list_text_domains(scans, datasets))
    if any(is_plain_numeric(node, text) for node in walk_tree(new_select)):
        differences.append(DialectDifference(NUMERIC_CAST))
    is_unchanged = new_select == require_select(duck.parse_sql(engine, text))
    return PreparedStatement(
        text if is_unchanged else duck.query_text(engine, new_select),
        list(rewriter.operands.macros.values()),
        outputs,
        warnings,
        list(dict.fromkeys(differences)),
        has_only_tables=all(isinstance(scan, TableScan) for scan in scans),
        has_misread_json_operator=has_misread_json_operator(select),
        numbers=numbers,
    )


def _dataset_fields(stores: Stores, scan: DatasetScan, has_exact: bool) -> list[ResultField]:
    dataset = scan.dataset.name
    as_text = scan.postgres_text_columns
    types = catalog.text_types(stores.hot, scan.dataset, as_text) if as_text else {}
    origins = {name: TextOrigin(kind, frozenset({(dataset, name)})) for name, kind in types.items()}
    return [ResultField(c.name, origins.get(c.name)) for c in scan.visible_columns] + (
        [ResultField(EXACT_COLUMN)] if has_exact else []
    )


def _list_text_domains(scans: Sequence[DatasetScan], datasets: Mapping[str, Sequence[ResultField]]) -> list[str]:
    """List the columns whose type is a PostgreSQL domain over text, which DuckDB compares as plain text."""
    names = []
    for scan in scans:
        fields = datasets[scan.dataset.name]
        names += [field.name for field in fields if field.name in scan.postgres_text_columns and not field.origin]
    return names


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
        warnings = [*prepared.warnings, *Macros(engine, stores.hot, views).define(prepared.macros)]
        if operands := prepared.numbers.operands:
            define_number_macros(engine, operands, views, warnings.append, is_ad_hoc=prepared.is_ad_hoc)
        result = _execute_with_widening(partial(_execute, engine, prepared.text, spool), list(views.values()))
        missing_values = [warning for view in views.values() for warning in view.missing_values()]
        if missing_values and prepared.needs_exact_values:
            raise InexactValues("query", "SQL", missing_values[0])
        warnings += missing_values
        for difference in prepared.differences:
            warning = difference.warning
            if not difference.is_in_both_engines:
                warning = prepared.with_other_engine(warning)
            if warning not in warnings and affects_data(stores, difference, list(views.values())):
                if difference.is_refused:
                    raise InexactTimes(
                        "query",
                        "SQL",
                        "DuckDB cannot read the dates or times in this statement as PostgreSQL would",
                        difference.warning,
                    )
                warnings.append(warning)
    for warning in dict.fromkeys(warnings):
        warn(warning)
    result = _with_numbers_marked(_with_times_in_utc(result), prepared.outputs)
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
    if prepared.has_misread_json_operator and cause.startswith(("Conversion", "Binder")):
        return prepared.with_other_engine(_JSON_HINT)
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


def _with_numbers_marked(result: pa.Table, outputs: Sequence[ResultField]) -> pa.Table:
    """Mark the text columns that hold numbers, so that an export does not treat them as text."""
    if len(outputs) != result.num_columns or any(field is UNKNOWN for field in outputs):
        return result
    for index, field in enumerate(outputs):
        if field.origin and field.origin.type.is_number:
            result = result.set_column(index, result.field(index).with_metadata(NUMBER_AS_TEXT), result.column(index))
    return result
