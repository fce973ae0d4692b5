"""Fill in the default values of columns that were added after a Parquet file was written (see defaults.py)."""

from __future__ import annotations

import json
from collections.abc import Iterable, Iterator, Sequence
from contextlib import closing

import pyarrow as pa
from psycopg2 import sql

from tiering.model import EXACT_COLUMN, Column
from tiering.stores.arrow.buffers import string_array
from tiering.stores.arrow.exact import exact_json
from tiering.stores.arrow.types import arrow_schema
from tiering.stores.opening import Stores
from tiering.stores.postgres import copy as pgcopy
from tiering.stores.postgres.connection import typed_literal


def default_row(stores: Stores, columns: Sequence[Column]) -> pa.Table:
    """Return a one-row Arrow table with the value that each column has in rows from before the column was added."""
    schema = arrow_schema(columns)
    if all(column.initial_default is None for column in columns):
        return pa.Table.from_arrays([pa.nulls(1, field.type) for field in schema], schema=schema)
    default_columns = [column for column in columns if column.initial_default is not None]
    select_list = sql.SQL(", ").join(
        sql.SQL("{} AS {}").format(typed_literal(c.initial_default, c.pg_type), sql.Identifier(c.name))
        for c in default_columns
    )
    with closing(stores.warm.connect("read defaults")) as connection:
        relation = sql.SQL("(SELECT {}) AS defaults").format(select_list)
        row = pa.Table.from_batches(
            pgcopy.read_batches(connection, relation, default_columns, subject="column defaults")
        )
    arrays = [row[f.name].cast(f.type) if f.name in row.column_names else pa.nulls(1, f.type) for f in schema]
    return pa.Table.from_arrays(arrays, schema=schema)


def exact_defaults(row: pa.Table) -> dict[str, str]:
    """Return the default values in `row` that Parquet types cannot represent, such as infinite timestamps, as text by
    column.
    """
    return dict(json.loads(row[EXACT_COLUMN][0].as_py() or "{}"))


def with_defaults(batches: Iterable[pa.RecordBatch], row: pa.Table) -> Iterator[pa.RecordBatch]:
    """Add the missing columns to each Arrow batch, filled with the default values in the one-row table `row`."""
    for batch in batches:
        arrays = {name: batch.column(name) for name in batch.schema.names}
        if exact_values := {name: text for name, text in exact_defaults(row).items() if name not in arrays}:
            cells = arrays[EXACT_COLUMN].to_pylist()
            arrays[EXACT_COLUMN] = string_array([exact_json(json.loads(cell or "{}") | exact_values) for cell in cells])
        zero_indices = pa.repeat(0, batch.num_rows)
        filled_arrays = [arrays[n] if n in arrays else row[n].chunk(0).take(zero_indices) for n in row.column_names]
        yield pa.RecordBatch.from_arrays(filled_arrays, names=row.column_names)
