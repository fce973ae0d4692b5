"""Convert the client's read results to Arrow tables and pandas DataFrames. Needs the extra `arrow`."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import pyarrow as pa

from tiering import errors
from tiering.access.column_types import ColumnType
from tiering.stores.arrow.stream import read_stream

CONVERSION_ERRORS = (pa.ArrowException, ValueError, TypeError, OverflowError)
"""What pyarrow raises for a Python value that does not fit a type."""


_HOURLY_TYPES = {
    "symbol": pa.string(),
    "hour": pa.timestamp("us", "UTC"),
    "close": None,  # inferred from the values
    "change": pa.float64(),
    "score": pa.float64(),
    "posts": pa.int64(),
}


def arrow_type(column: ColumnType) -> pa.DataType:
    """Return a column's Arrow type. Types without an Arrow equivalent become strings in PostgreSQL's text form."""
    factory, *arguments = column.arrow_element or ("string",)
    element = getattr(pa, factory)(*arguments)
    return pa.list_(element) if column.is_array else element


def typed_array(column: ColumnType, values: Sequence[Any]) -> pa.Array:
    """Build a column's Arrow array. Raises PermanentError if its type cannot hold one of the values."""
    try:
        return pa.array(values, arrow_type(column))
    except CONVERSION_ERRORS as exc:
        example = "an array of several dimensions, or NaN" if column.is_array else "NaN, infinity or too many digits"
        cause = f"the column contains a value that Arrow's {arrow_type(column)} cannot hold, such as {example}"
        raise errors.PermanentError(
            "read", column.name, cause, "Use form='rows', or omit the column from `columns`."
        ) from exc


def tuples_to_table(columns: Sequence[ColumnType], tuples: Sequence[Sequence[Any]]) -> pa.Table:
    """Build a table of rows that were read with the columns' `arrow_cast`."""
    values = list(zip(*tuples, strict=True)) or [() for _ in columns]
    return pa.table(list(map(typed_array, columns, values, strict=False)), names=[column.name for column in columns])


def records_to_table(records: Sequence[Any], names: Sequence[str]) -> pa.Table:
    """Build a table of the named attributes of hourly records."""
    columns = {}
    for name in names:
        columns[name] = pa.array([getattr(record, name) for record in records], _HOURLY_TYPES[name])
    return pa.table(columns)


def concat_tables(tables: Sequence[pa.Table]) -> pa.Table:
    """Concatenate tables with one schema."""
    return pa.concat_tables(tables)


def to_data_frame(table: pa.Table) -> Any:
    """Convert a table to a DataFrame that keeps Arrow's types."""
    import pandas as pd  # deferred: the import takes half a second

    return table.to_pandas(types_mapper=pd.ArrowDtype)


def to_ipc_stream(table: pa.Table) -> bytes:
    """Serialize a table as an Arrow IPC stream."""
    buffer = pa.BufferOutputStream()
    with pa.ipc.new_stream(buffer, table.schema) as writer:
        writer.write_table(table)
    return bytes(buffer.getvalue())


def from_ipc_stream(data: bytes, subject: str) -> pa.Table:
    """Deserialize a table written by `to_ipc_stream`. Raises CorruptCopy if the data is invalid."""
    return read_stream(data, subject)
