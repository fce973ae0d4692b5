"""Query the saved copies of MongoDB documents (the dataset `originals`) in all tiers, using little memory."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from datetime import datetime
from typing import Any

import pyarrow as pa
from psycopg2 import sql

from tiering.lifecycle.schema import read_layout
from tiering.model import Dataset
from tiering.query import BoundFilter, TableScan, quote_identifier, quote_literal, stream_result
from tiering.query.api import open_stored_view
from tiering.stores.opening import Stores

MEMORY = "160MB"
THREADS = 1
VALUES_LISTED_MAX = 2000

VERSION = "coalesce(digest, version)"


class BytewiseBound(BoundFilter):
    """A filter on a text column that compares bytewise in PostgreSQL, as DuckDB does, whatever the collation."""

    def as_sql(self, collation: str = "C") -> sql.Composable:
        """Return this filter as a PostgreSQL condition that uses the bytewise collation "C" by default."""
        return super().as_sql(collation)


def select_rows(
    stores: Stores,
    dataset: Dataset,
    select_list: str,
    bounds: Sequence[BoundFilter],
    now: datetime,
    among: tuple[str, Sequence[str]] = ("", ()),
    clauses: str = "",
    has_hidden: bool = False,
) -> Iterator[tuple[Any, ...]]:
    """Run a SELECT over a dataset in all tiers, and yield the rows that satisfy the filters `bounds`.

    `among` is an optional further filter: a SQL expression and its allowed values. `clauses` is SQL to append after the
    last condition. `has_hidden` includes the old versions of rows that were overwritten after they had been moved.
    """
    columns = tuple(c for c in read_layout(stores, dataset).live if c.name != "document" or c.name in select_list)
    scan = TableScan(dataset, columns, tuple(bounds), wants_exact=False, now=now, is_piecewise=has_hidden)
    # Literals, because binding thousands of parameters takes longer than the query.
    conditions = []
    for bound in bounds:
        operator = "IN" if bound.operator == "=" else bound.operator
        literals = ",".join(quote_literal(str(value)) for value in bound.values)
        conditions.append(f"{quote_identifier(bound.column)} {operator} ({literals})")
    with open_stored_view(stores, scan, memory_limit=MEMORY, threads=THREADS, may_use_replica=False) as engine:
        if among[1]:
            engine.register("among", pa.table({"wanted": among[1]}))
            conditions.append(f"({among[0]} IN (FROM among)) IS TRUE")  # a bare IN would keep the lake's rows in memory
        select = (
            f"SELECT {select_list} FROM {quote_identifier(dataset.name)} WHERE {' AND '.join(conditions)} {clauses}"
        )
        for batch in stream_result(engine, select):
            yield from zip(*(column.to_pylist() for column in batch.columns), strict=True)
