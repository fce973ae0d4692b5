"""Initial defaults: the values that rows have in the columns which were added after they left the hot table.

The ledger records each with its column. Warm tables get it as the column's default. Lake files are not rewritten:
whoever reads one that lacks the column fills it in.

The ledger records `pg_attribute.attmissingval`, the value that the existing rows received, which is right also for
`now()` and after `SET DEFAULT`. If there is none, nothing is guessed.

A nullable column whose default is dropped, and whose table is rewritten, before any run sees it, looks like one without
a default.

Rejected alternatives:

- Iceberg's `initial-default`: it belongs to format version 3, and Iceberg's Java library rejects it
  (https://github.com/apache/iceberg/pull/11434) in a new schema of a version 2 table. Not every engine reads version 3.
- An error for unknown values: adding a serial column would stop every `SELECT *` over history.
"""

from __future__ import annotations

import json
from collections.abc import Iterable, Iterator, Sequence
from contextlib import closing
from dataclasses import replace

import pyarrow as pa
from psycopg2 import sql

from tiering.model import EXACT_COLUMN, Column, Dataset, LakeColumn
from tiering.model.text import format_time
from tiering.stores.arrow.buffers import string_array
from tiering.stores.arrow.exact import exact_json
from tiering.stores.arrow.types import arrow_schema
from tiering.stores.ledger.columns import moved_without_column_until
from tiering.stores.opening import Stores
from tiering.stores.postgres import copy as pgcopy
from tiering.stores.postgres.added_columns import initial_values
from tiering.stores.postgres.connection import typed_literal

UNKNOWN_REMEDY = "To correct them, INSERT those rows into the hot table again, or use `tiering convert --set`."


def resolve_initial_defaults(
    stores: Stores, dataset: Dataset, columns: Sequence[LakeColumn], known_columns: Sequence[LakeColumn]
) -> tuple[LakeColumn, ...]:
    """Complete the columns whose initial default is not yet recorded: new ones, and those of a ledger before version 3.

    The latter have been NULL in the warm tables since they were added, so even a known value corrects only some rows.
    """
    pending_columns = [column for column in columns if column.is_live and not column.is_examined]
    if not pending_columns:
        return tuple(columns)
    with stores.hot.transaction("describe", dataset.name, read_only=True) as connection:
        values = initial_values(connection, dataset, [column.attnum for column in pending_columns])
    known_ids = {column.field_id for column in known_columns}
    resolved_columns = {}
    with stores.warm.transaction("read columns of", dataset.name, read_only=True) as connection:
        for column in pending_columns:
            value = values.get(column.attnum)
            is_new = column.field_id not in known_ids
            is_lost = column.attnum not in values or (value is not None and not is_new)
            until = None
            if is_lost and known_columns:
                until = moved_without_column_until(connection, dataset.name, column.field_id, is_new=is_new)
            resolved_columns[column.field_id] = replace(
                column, initial_default=value, unknown_until=until, is_examined=True
            )
    return tuple(resolved_columns.get(column.field_id, column) for column in columns)


def describe_unknown_default(dataset: str, column: Column) -> str:
    """Describe a column that has an `unknown_until`, for a warning."""
    assert column.unknown_until is not None
    return (
        f"column {column.name} of {dataset} may be NULL in rows before {format_time(column.unknown_until)}, "
        "which had left the hot table when the column was added and given its values"
    )


def default_row(stores: Stores, columns: Sequence[Column]) -> pa.Table:
    """Return one row of the columns' initial defaults, as a lake file would hold it."""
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
    """Return the defaults of a `default_row` that only `_exact` can hold, such as an infinite timestamp."""
    return dict(json.loads(row[EXACT_COLUMN][0].as_py() or "{}"))


def with_defaults(batches: Iterable[pa.RecordBatch], row: pa.Table) -> Iterator[pa.RecordBatch]:
    """Give each batch the columns of a `default_row` that it lacks."""
    for batch in batches:
        arrays = {name: batch.column(name) for name in batch.schema.names}
        if exact_values := {name: text for name, text in exact_defaults(row).items() if name not in arrays}:
            cells = arrays[EXACT_COLUMN].to_pylist()
            arrays[EXACT_COLUMN] = string_array([exact_json(json.loads(cell or "{}") | exact_values) for cell in cells])
        zero_indices = pa.repeat(0, batch.num_rows)
        filled_arrays = [arrays[n] if n in arrays else row[n].chunk(0).take(zero_indices) for n in row.column_names]
        yield pa.RecordBatch.from_arrays(filled_arrays, names=row.column_names)
