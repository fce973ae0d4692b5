"""Read a time range of one dataset from all tiers, without SQL. Tiering's Python client uses this module.

Values have the same types as in the Parquet files. Types that Parquet lacks are text, and values that do not fit their
column, such as a numeric NaN, are in the JSON column `_exact`. DuckDB cannot compare such values as PostgreSQL does, so
the caller supplies functions that filter and sort them.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Generator, Mapping, Sequence
from dataclasses import dataclass
from datetime import datetime

import pyarrow as pa

from tiering import errors
from tiering.lifecycle.lake import require_all_readable
from tiering.lifecycle.schema import read_layout
from tiering.model import EXACT_COLUMN, Column, Dataset, Kind, Tier
from tiering.model.columns import without_schema
from tiering.model.table_time import time_axis
from tiering.policy import trading_names
from tiering.query.api import open_stored_view
from tiering.query.document_versions import hide_other_spellings
from tiering.query.engine import (
    KINDS_WITH_SPECIALS,
    BoundFilter,
    define_view,
    exact_member,
    fill_superseded,
    quote_identifier,
    quote_literal,
)
from tiering.query.fetching import UNITS_HEATED_MAX, require_finished_work
from tiering.query.kinds import DocumentScan, TableScan
from tiering.query.lake import open_files
from tiering.query.staging import fill_table
from tiering.query.stores import duck
from tiering.query.stores.streaming import stream_result
from tiering.stores.bson.columns import ID_COLUMN, RAW_COLUMN, document_columns
from tiering.stores.bson.text import format_id
from tiering.stores.ledger.superseded import list_superseded
from tiering.stores.opening import Stores

VALUES_AT_ONCE = 20_000

Span = tuple[datetime, datetime]

_PUSHDOWN_KINDS = (Kind.TEXT, Kind.INT2, Kind.INT4, Kind.INT8, Kind.UUID)
_LONG_KINDS = (Kind.TEXT, Kind.EXACT_TEXT, Kind.BYTES)
_PLAIN_LITERAL = re.compile(r"-?\d+(\.\d+)?(e[+-]\d+)?|\d{4}-\d\d-\d\d( [\d:.]+(\+00)?)?")


@dataclass(frozen=True, slots=True)
class EqualityFilter:
    """A filter that accepts the rows in which one column has one of several values.

    Attributes:
        texts: The accepted values in PostgreSQL's text format, or None if `sift` must be used instead.
        sift: A function that takes stored values as text, and returns the values that the filter accepts.
    """

    column: str
    texts: Sequence[str] | None
    accepts_null: bool
    sift: Callable[[list[str]], Sequence[str]]


@dataclass(frozen=True, slots=True)
class ResultSelection:
    """Describes which columns and rows `read_rows` returns, and in which order.

    Attributes:
        columns: Maps each column's name to the PostgreSQL type that the caller expects.
        ranks: The key columns that order rows with the same time. Each has a function that maps the column's values, as
            text, to their sort positions.
        time_rank: Such a function for the time column. It is needed if a column of ULIDs also has other text.
    """

    columns: Mapping[str, str]
    filters: Sequence[EqualityFilter]
    ranks: Mapping[str, Callable[[list[str]], Mapping[str, int]]]
    newest_first: bool
    limit: int
    time_rank: Callable[[list[str]], Mapping[str, int]]


def read_rows(stores: Stores, dataset: Dataset, span: Span, selection: ResultSelection, now: datetime) -> pa.Table:
    """Read a table's rows in the time range `span` from all tiers, sorted and without duplicates.

    The last column, `_exact`, is JSON with the values that do not fit their column's type. Raises the same errors as
    `query`.
    """
    names = {*selection.columns, *dataset.key, *(equality.column for equality in selection.filters)}
    columns = {column.name: column for column in read_layout(stores, dataset).live if column.name in names}
    types = {name: without_schema(column.pg_type) for name, column in columns.items()}
    if len(columns) < len(names) or any(
        types[name] != without_schema(kind) for name, kind in selection.columns.items()
    ):
        raise errors.StoreUnavailable(
            "read", dataset.name, "the table's columns have just changed", "Try the read again."
        )
    keys = [
        BoundFilter(equality.column, "=", tuple(equality.texts))
        for equality in selection.filters
        if equality.column in dataset.key and equality.texts and columns[equality.column].kind in _PUSHDOWN_KINDS
    ]
    scan = TableScan(
        dataset, tuple(columns.values()), (*_range_bounds(dataset, span), *keys), wants_exact=True, now=now
    )
    with open_stored_view(stores, scan) as engine:
        rows = f"{quote_identifier(dataset.name)} AS t WHERE {_range_condition(dataset, span)}"
        # Literal filters come first, so that fewer values are sifted.
        for equality in sorted(
            selection.filters, key=lambda equality: not _can_use_literals(columns[equality.column], equality)
        ):
            rows += f" AND {_filter_condition(engine, rows, columns[equality.column], equality)}"
        time = quote_identifier(dataset.time_column)
        is_collated = _has_other_text(engine, rows, dataset)
        order = [
            _rank_expression(engine, rows, columns[dataset.time_column], selection.time_rank) if is_collated else time
        ]
        for name, rank in selection.ranks.items():
            order += _sort_expressions(engine, rows, columns[name], rank)
        select_list = ", ".join(map(quote_identifier, (*selection.columns, EXACT_COLUMN)))
        direction = " DESC" if selection.newest_first else ""
        is_wide = any(columns[name].kind in _LONG_KINDS for name in {*selection.columns} - {*dataset.key})
        if selection.limit and is_wide and not is_collated:
            # DuckDB's top-N keeps 10,000 candidates of any size, so the last time is found first.
            edge = ">= (SELECT min" if selection.newest_first else "<= (SELECT max"
            first_times = f"SELECT {time} FROM {rows} ORDER BY 1{direction} LIMIT {selection.limit}"
            rows += f" AND {time} {edge}({time}) FROM ({first_times}))"
        statement = f"SELECT {select_list} FROM {rows} ORDER BY {', '.join(key + direction for key in order)}"
        limit = f" LIMIT {selection.limit}" if selection.limit else ""
        return duck.run_select(engine, statement + limit).to_arrow_table()


def _range_bounds(dataset: Dataset, span: Span) -> tuple[BoundFilter, ...]:
    filters = time_axis(dataset).range_filters(*span)
    return tuple(BoundFilter(dataset.time_column, operator, values) for operator, values in filters)


def _range_condition(dataset: Dataset, span: Span) -> str:
    return time_axis(dataset).range_sql(quote_identifier(dataset.time_column), *span)


def _can_use_literals(column: Column, equality: EqualityFilter) -> bool:
    """Return whether DuckDB parses a filter's values without rounding, and compares them as PostgreSQL does."""
    if equality.texts is None or column.kind is Kind.BYTES:
        return False
    if column.kind is Kind.DECIMAL:
        whole_digits = f"(0|\\d{{0,{column.precision - column.scale}}})"
        return all(re.fullmatch(rf"-?{whole_digits}(\.\d{{0,{column.scale}}}0*)?", text) for text in equality.texts)
    return column.kind in (*_PUSHDOWN_KINDS, Kind.BOOL) or all(map(_PLAIN_LITERAL.fullmatch, equality.texts))


def _text_expression(column: Column) -> str:
    """Return a DuckDB expression that formats a column's value as text that PostgreSQL can parse."""
    name = quote_identifier(column.name)
    if column.kind is Kind.BYTES:
        return f"('\\x' || hex({name}))"
    return (
        f"coalesce(CAST({name} AS VARCHAR), {exact_member(column.name)})"
        if column.kind in KINDS_WITH_SPECIALS
        else f"{name}::VARCHAR"
    )


def _distinct_texts(engine: duck.Connection, rows: str, column: Column) -> pa.Table:
    text = _text_expression(column)
    return engine.sql(f"SELECT DISTINCT {text} FROM {rows} AND {text} IS NOT NULL").to_arrow_table()


def _filter_condition(engine: duck.Connection, rows: str, column: Column, equality: EqualityFilter) -> str:
    tests = [f"{_text_expression(column)} IS NULL"] if equality.accepts_null else []
    if not _can_use_literals(column, equality):
        batches = _distinct_texts(engine, rows, column).to_batches(VALUES_AT_ONCE)
        accepted_texts = [text for batch in batches for text in equality.sift(batch[0].to_pylist())]
        table = f"accepted {column.field_id}"
        engine.register(table, pa.table({"text": pa.array(accepted_texts, pa.string())}))
        # A bare IN would keep the lake's rows in memory; see `value_counts.count_statement`.
        tests.append(f"({_text_expression(column)} IN (FROM {quote_identifier(table)})) IS TRUE")
    elif equality.texts:
        tests.append(f"{quote_identifier(column.name)} IN ({', '.join(map(quote_literal, equality.texts))})")
    return f"({' OR '.join(tests) or 'false'})"


def _sort_expressions(
    engine: duck.Connection, rows: str, column: Column, rank: Callable[[list[str]], Mapping[str, int]]
) -> list[str]:
    """Return DuckDB ORDER BY expressions that sort a key column as PostgreSQL would, including NaN and infinity."""
    name = quote_identifier(column.name)
    if column.kind in KINDS_WITH_SPECIALS:  # -infinity is first; infinity and then NaN are last
        exact = exact_member(column.name)
        return [f"CASE WHEN {exact} IS NULL THEN 0 WHEN {exact} LIKE '-%' THEN -1 ELSE 1 END", name, exact]
    return [_rank_expression(engine, rows, column, rank) if column.kind is Kind.EXACT_TEXT else name]


def _has_other_text(engine: duck.Connection, rows: str, dataset: Dataset) -> bool:
    """Return whether a column of ULIDs has other characters too, which its collation may not sort by their bytes."""
    alphabet = time_axis(dataset).alphabet
    test = f"ltrim({quote_identifier(dataset.time_column)}, {quote_literal(alphabet)}) <> ''"
    return bool(alphabet and engine.execute(f"SELECT 1 FROM {rows} AND {test} LIMIT 1").fetchall())


def _rank_expression(
    engine: duck.Connection, rows: str, column: Column, rank: Callable[[list[str]], Mapping[str, int]]
) -> str:
    name = quote_identifier(column.name)
    ranks = rank(_distinct_texts(engine, rows, column)[0].to_pylist())
    table = f"ranks {column.field_id}"
    arrays = {"stored text": pa.array(ranks, pa.string()), "rank": pa.array(ranks.values(), pa.int64())}
    engine.register(table, pa.table(arrays))
    return f'(SELECT r.rank FROM {quote_identifier(table)} AS r WHERE r."stored text" = t.{name})'


def read_lake_documents(
    stores: Stores, dataset: Dataset, span: Span, texts: Mapping[str, Sequence[str]], now: datetime
) -> Generator[tuple[list[bytes], list[bytes]]]:
    """Yield the BSON documents of a time range from the Parquet files on S3, in unordered batches.

    `texts` maps text fields to their accepted values. Each batch is a pair of lists. The first list has the documents
    that match in all these fields. The second has the documents that the caller must check itself, for example because
    a field holds an array. Raises the same errors as `query`.
    """
    units = stores.ledger.units(dataset.name, fingerprints=False)
    cold = [r for r in units if r.tier is Tier.COLD and r.unit.begin < span[1] and r.unit.end > span[0]]
    if not cold:
        return
    require_all_readable(stores, cold, now)
    begins = [record.unit.begin for record in cold] if len(cold) <= UNITS_HEATED_MAX else []
    stores.heat.touch(dataset.name, now, begins, texts.get(trading_names.SYMBOL_COLUMN, ()))
    names = (ID_COLUMN, RAW_COLUMN, dataset.time_column, *texts)
    columns = tuple(column for column in document_columns(dataset) if column.name in names)
    scan = DocumentScan(dataset, columns, _range_bounds(dataset, span), wants_exact=False)
    tests = [_range_condition(dataset, span)]
    for name, values in texts.items():
        literals = ", ".join(map(_quote_with_nul, values)) or "NULL"
        tests.append(f"({quote_identifier(name)} IN ({literals}) OR {quote_identifier(name)} IS NULL)")
    is_equal = " AND ".join(f"{quote_identifier(name)} IS NOT NULL" for name in texts) or "true"
    require_finished_work(stores, scan)
    with open_stored_view(stores, scan, is_fetched=False) as engine:
        for place in ("late", "hot", "sealed", "warm"):
            fill_table(engine, scan, place, (), lambda *_: None)
        fill_superseded(engine, scan, _superseded_ids(stores, dataset))
        files, defaults = open_files(engine, stores, scan, cold)
        hide_other_spellings(engine, scan, files)
        define_view(engine, scan, files, defaults)
        select = f"SELECT {RAW_COLUMN}, {is_equal} FROM {quote_identifier(dataset.name)} WHERE {' AND '.join(tests)}"
        for batch in stream_result(engine, select, types=("BLOB", "BOOLEAN")):
            rows = list(zip(batch[0].to_pylist(), batch[1].to_pylist(), strict=True))
            yield [raw for raw, equal in rows if equal], [raw for raw, equal in rows if not equal]


def _superseded_ids(stores: Stores, dataset: Dataset) -> list[tuple[pa.Array, datetime, datetime]]:
    """List the `_id`s of documents in Parquet files that have since been replaced or deleted, grouped by time range."""
    ids: dict[Span, list[str]] = {}
    with stores.warm.transaction("query", dataset.name, read_only=True) as connection:
        for entry in list_superseded(connection, dataset.name):
            ids.setdefault((entry.begin, entry.end), []).append(format_id(entry.key))
    return [(pa.array(keys, pa.string()), *span) for span, keys in ids.items()]


def _quote_with_nul(value: str) -> str:
    """Quote a string that may contain NUL, which MongoDB allows and SQL text does not."""
    return " || chr(0) || ".join(map(quote_literal, value.split("\0")))
