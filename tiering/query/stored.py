"""Read a time range as the lake stores it, for the Python client.

A value that its typed column cannot hold is in `_exact`, and a type that Parquet lacks is PostgreSQL's text. DuckDB
cannot compare such values as PostgreSQL does, so the caller supplies functions that judge their distinct texts.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Generator, Mapping, Sequence
from dataclasses import dataclass
from datetime import datetime, timedelta
from typing import Any

import pyarrow as pa

from tiering import errors
from tiering.lifecycle.lake import readable
from tiering.lifecycle.schema.columns import read_layout
from tiering.model import EXACT_COLUMN, Column, Dataset, Kind, Tier
from tiering.model.table_time import epoch_number, is_epoch, time_literal
from tiering.model.trading import (
    SYMBOL_COLUMN,
)
from tiering.policy.spans import EARLIEST
from tiering.query.api import UNITS_HEATED_MAX, stored_view
from tiering.query.engine import (
    HALF_TYPED,
    BoundFilter,
    define_view,
    exact_member,
    fill,
    fill_superseded,
    literal,
    quoted,
)
from tiering.query.kinds import DocumentScan, TableScan
from tiering.query.lake import open_files
from tiering.stores.bson.columns import ID_COLUMN, RAW_COLUMN, document_columns
from tiering.stores.bson.text import id_text
from tiering.stores.ledger.superseded import list_superseded
from tiering.stores.opening import Stores

VALUES_AT_ONCE, DOCUMENTS_AT_ONCE = 20_000, 2048

Span = tuple[datetime, datetime]

_TICK = timedelta(microseconds=1)
_PUSHED_DOWN = (Kind.TEXT, Kind.INT2, Kind.INT4, Kind.INT8, Kind.UUID)
_ORDINARY = re.compile(r"-?\d+(\.\d+)?(e[+-]\d+)?|\d{4}-\d\d-\d\d( [\d:.]+(\+00)?)?")


@dataclass(frozen=True, slots=True)
class EqualityFilter:
    """A filter on one column.

    Attributes:
        texts: the accepted values as PostgreSQL's text; None if only `sift` can tell.
        sift: returns those of the stored texts that are accepted.
    """

    column: str
    texts: Sequence[str] | None
    accepts_null: bool
    sift: Callable[[list[str]], Sequence[str]]


@dataclass(frozen=True, slots=True)
class ResultSelection:
    """The columns, rows and order of a result.

    Attributes:
        columns: name → the PostgreSQL type that the caller expects.
        ranks: for each key column that orders rows of equal time, a function that numbers texts in their order.
    """

    columns: Mapping[str, str]
    filters: Sequence[EqualityFilter]
    ranks: Mapping[str, Callable[[list[str]], Mapping[str, int]]]
    newest_first: bool
    limit: int


def read_rows(stores: Stores, dataset: Dataset, span: Span, selection: ResultSelection, now: datetime) -> pa.Table:
    """Read a table's rows from all tiers, each once and in order. The last column is `_exact`. Raises like `query`."""
    named = {*selection.columns, *dataset.key, *(one.column for one in selection.filters)}
    columns = {column.name: column for column in read_layout(stores, dataset).live if column.name in named}
    if len(columns) < len(named) or any(columns[name].pg_type != kind for name, kind in selection.columns.items()):
        raise errors.StoreUnavailable("read", dataset.name, "its columns have just changed", "Retry.")
    keys = [
        BoundFilter(one.column, "=", tuple(one.texts))
        for one in selection.filters
        if one.column in dataset.key and one.texts and columns[one.column].kind in _PUSHED_DOWN
    ]
    scan = TableScan(dataset, tuple(columns.values()), (*_within(dataset, span), *keys), wants_exact=True, now=now)
    with stored_view(stores, scan) as engine:
        rows = f"{quoted(dataset.name)} AS t WHERE {_is_within(dataset, span)}"
        # Literal filters come first, so that fewer values are sifted.
        for one in sorted(selection.filters, key=lambda one: not _is_literal(columns[one.column], one)):
            rows += f" AND {_condition(engine, rows, columns[one.column], one)}"
        order = [quoted(dataset.time_column)]
        for name, rank in selection.ranks.items():
            order += _order(engine, rows, columns[name], rank)
        listed = ", ".join(map(quoted, (*selection.columns, EXACT_COLUMN)))
        direction = " DESC" if selection.newest_first else ""
        statement = f"SELECT {listed} FROM {rows} ORDER BY {', '.join(key + direction for key in order)}"
        return engine.execute(statement + (f" LIMIT {selection.limit}" if selection.limit else "")).to_arrow_table()


def _within(dataset: Dataset, span: Span) -> tuple[BoundFilter, BoundFilter]:
    last = max(span[1], EARLIEST + _TICK) - _TICK  # so that the unit that starts at the end is not read
    if is_epoch(dataset):
        first, end = epoch_number(dataset, span[0] + _TICK) - 1, epoch_number(dataset, span[1])
        return BoundFilter(dataset.time_column, ">=", (first,)), BoundFilter(dataset.time_column, "<", (end,))
    return BoundFilter(dataset.time_column, ">=", (span[0],)), BoundFilter(dataset.time_column, "<=", (last,))


def _is_within(dataset: Dataset, span: Span) -> str:
    time, (begin, end) = quoted(dataset.time_column), (time_literal(dataset, at) for at in span)
    return f"{time} >= {begin} AND {time} < {end}"


def _is_literal(column: Column, wanted: EqualityFilter) -> bool:
    """Return whether DuckDB parses a filter's values without rounding, and compares them as PostgreSQL does."""
    if wanted.texts is None or column.kind is Kind.BYTES:
        return False
    if column.kind is Kind.DECIMAL:
        whole = f"(0|\\d{{0,{column.precision - column.scale}}})"
        return all(re.fullmatch(rf"-?{whole}(\.\d{{0,{column.scale}}}0*)?", text) for text in wanted.texts)
    return column.kind in (*_PUSHED_DOWN, Kind.BOOL) or all(map(_ORDINARY.fullmatch, wanted.texts))


def _text(column: Column) -> str:
    """Return the expression of a text that PostgreSQL parses as the column's value."""
    name = quoted(column.name)
    if column.kind is Kind.BYTES:
        return f"('\\x' || hex({name}))"
    return (
        f"coalesce(CAST({name} AS VARCHAR), {exact_member(column.name)})"
        if column.kind in HALF_TYPED
        else f"{name}::VARCHAR"
    )


def _distinct(engine: Any, rows: str, column: Column) -> pa.Table:
    text = _text(column)
    return engine.execute(f"SELECT DISTINCT {text} FROM {rows} AND {text} IS NOT NULL").to_arrow_table()


def _condition(engine: Any, rows: str, column: Column, wanted: EqualityFilter) -> str:
    tests = [f"{_text(column)} IS NULL"] if wanted.accepts_null else []
    if not _is_literal(column, wanted):
        batches = _distinct(engine, rows, column).to_batches(VALUES_AT_ONCE)
        accepted = [text for batch in batches for text in wanted.sift(batch[0].to_pylist())]
        table = f"accepted {column.field_id}"
        engine.register(table, pa.table({"text": pa.array(accepted, pa.string())}))
        tests.append(f"{_text(column)} IN (FROM {quoted(table)})")
    elif wanted.texts:
        tests.append(f"{quoted(column.name)} IN ({', '.join(map(literal, wanted.texts))})")
    return f"({' OR '.join(tests) or 'false'})"


def _order(engine: Any, rows: str, column: Column, rank: Callable[[list[str]], Mapping[str, int]]) -> list[str]:
    """Return the sort expressions of a key column."""
    name = quoted(column.name)
    if column.kind in HALF_TYPED:  # -infinity is first; infinity and then NaN are last
        exact = exact_member(column.name)
        return [f"CASE WHEN {exact} IS NULL THEN 0 WHEN {exact} LIKE '-%' THEN -1 ELSE 1 END", name, exact]
    if column.kind is not Kind.EXACT_TEXT:
        return [name]
    ranks, table = rank(_distinct(engine, rows, column)[0].to_pylist()), f"ranks {column.field_id}"
    arrays = {"stored text": pa.array(ranks, pa.string()), "rank": pa.array(ranks.values(), pa.int64())}
    engine.register(table, pa.table(arrays))
    return [f'(SELECT r.rank FROM {quoted(table)} AS r WHERE r."stored text" = t.{name})']


def read_lake_documents(
    stores: Stores, dataset: Dataset, span: Span, texts: Mapping[str, Sequence[str]], now: datetime
) -> Generator[tuple[list[bytes], list[bytes]], None, None]:
    """Yield batches of the BSON documents in a range's lake files, in no order. Raises like `query`.

    `texts` maps declared text fields to their accepted values. A batch has the documents in which all of these fields
    are accepted strings, and those that the typed columns cannot decide, such as documents with an array there.
    """
    units = stores.ledger.units(dataset.name, fingerprints=False)
    cold = [r for r in units if r.tier is Tier.COLD and r.unit.begin < span[1] and r.unit.end > span[0]]
    if not cold:
        return
    readable.require_all_readable(stores, cold, now)
    begins = [record.unit.begin for record in cold] if len(cold) <= UNITS_HEATED_MAX else []
    stores.heat.touch(dataset.name, now, begins, texts.get(SYMBOL_COLUMN, ()))
    wanted = (ID_COLUMN, RAW_COLUMN, dataset.time_column, *texts)
    columns = tuple(column for column in document_columns(dataset) if column.name in wanted)
    scan = DocumentScan(dataset, columns, _within(dataset, span), wants_exact=False)
    tests = [_is_within(dataset, span)]
    for name, values in texts.items():
        tests.append(f"({quoted(name)} IN ({', '.join(map(_any_text, values)) or 'NULL'}) OR {quoted(name)} IS NULL)")
    is_equal = " AND ".join(f"{quoted(name)} IS NOT NULL" for name in texts) or "true"
    with stored_view(stores, scan, is_fetched=False) as engine:
        for place in ("late", "hot", "sealed", "warm"):
            fill(engine, scan, place, (), lambda *_: None)
        fill_superseded(engine, scan, _superseded(stores, dataset))
        define_view(engine, scan, *open_files(engine, stores, scan, cold))
        result = engine.execute(
            f"SELECT {RAW_COLUMN}, {is_equal} FROM {quoted(dataset.name)} WHERE {' AND '.join(tests)}"
        )
        while batch := result.fetchmany(DOCUMENTS_AT_ONCE):
            yield [raw for raw, equal in batch if equal], [raw for raw, equal in batch if not equal]


def _superseded(stores: Stores, dataset: Dataset) -> list[tuple[pa.Array, datetime, datetime]]:
    """List the `_id`s of the lake's documents that have a newer version in another unit, with their unit's range."""
    ids: dict[Span, list[str]] = {}
    with stores.warm.transaction("query", dataset.name, read_only=True) as connection:
        for entry in list_superseded(connection, dataset.name):
            ids.setdefault((entry.begin, entry.end), []).append(id_text(entry.key))
    return [(pa.array(keys, pa.string()), *span) for span, keys in ids.items()]


def _any_text(value: str) -> str:
    """Quote a string that may contain NUL, which MongoDB allows and SQL text does not."""
    return " || chr(0) || ".join(map(literal, value.split("\0")))
