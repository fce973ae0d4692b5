"""Count how often each value of a column occurs in all tiers, to verify that a person's data has been erased."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import NamedTuple

from tiering.model import Dataset, Form, Kind
from tiering.model.unfinished import Staleness
from tiering.query.api import open_stored_view
from tiering.query.engine import RowFilter, exact_member, quote_identifier
from tiering.query.kinds import DocumentScan, scan_class_of
from tiering.query.stores.streaming import stream_result
from tiering.stores.opening import Stores

MEMORY_LIMIT = "256MB"


class StoredValue(NamedTuple):
    """A distinct value of a column as text, with the number of rows that contain it.

    `kind` is the column's type, or `EXACT_TEXT` for a value that Parquet cannot represent in that type, such as a
    numeric NaN.
    """

    text: str
    kind: Kind
    row_count: int


def count_values(
    stores: Stores, dataset: Dataset, name: str, row_filter: RowFilter | None, texts: Sequence[str] | None
) -> Iterator[list[StoredValue]]:
    """Yield the distinct values of the column `name` in all tiers, with their row counts, in batches.

    If `texts` is given, only those values are counted. Outdated versions of rows are counted too. Tables are read in
    many short transactions, and the read is not recorded in the access statistics. Raises the same errors as `query`.
    """
    scan_class = DocumentScan if dataset.form is Form.DOCUMENTS else scan_class_of(dataset)
    names = {name, dataset.time_column, *dataset.key}
    columns = {column.name: column for column in scan_class.read_columns(stores, dataset, {}) if column.name in names}
    scan = scan_class(
        dataset,
        tuple(columns.values()),
        (),
        wants_exact=True,
        warn=lambda _: None,
        is_piecewise=True,
        row_filter=row_filter,
    )
    kind = columns[name].kind
    select = count_statement(dataset.name, name, kind, is_filtered=texts is not None)
    parameters = [] if texts is None else [list(texts)]
    stores = stores.tolerating(dataset, *Staleness)
    with open_stored_view(stores, scan, memory_limit=MEMORY_LIMIT, may_use_replica=False) as engine:
        for batch in stream_result(engine, select, parameters, ("VARCHAR", "BOOLEAN", "BIGINT")):
            counts = zip(*(column.to_pylist() for column in batch.columns), strict=True)
            yield [StoredValue(text, Kind.EXACT_TEXT if is_exact else kind, n) for text, is_exact, n in counts]


def count_statement(view: str, name: str, kind: Kind, *, is_filtered: bool) -> str:
    """Return a SELECT that counts the rows per value of a column. With `is_filtered`, $1 lists the values to count."""
    value = quote_identifier(name)
    typed_text = f"'\\x' || lower(hex({value}))" if kind is Kind.BYTES else f"{value}::VARCHAR"
    rows = f"SELECT coalesce({typed_text}, {exact_member(name)}), {value} IS NULL FROM {quote_identifier(view)}"
    # A bare IN becomes a semi join, for which DuckDB would keep the lake in memory: it estimates no rows for its files.
    condition = "(text IN (SELECT unnest($1::VARCHAR[]))) IS TRUE" if is_filtered else "text IS NOT NULL"
    return f"SELECT *, count(*) FROM ({rows}) AS stored (text, is_exact) WHERE {condition} GROUP BY 1, 2"
