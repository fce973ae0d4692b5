"""Map Tiering's column definitions to the Arrow types and schemas of the cold tier's Parquet files."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import IO

import pyarrow as pa

from tiering.errors import CorruptCopy
from tiering.model import EXACT_COLUMN, Column, Kind
from tiering.stores.arrow.pages import open_parquet
from tiering.stores.hints import DAMAGED_FILE_HINT

EXACT_FIELD_ID = 1000
"""Iceberg field id of `_exact`, well above the ids of the table's own columns."""

DECIMAL64_DIGITS_MAX = 18

_TYPES: dict[Kind, pa.DataType] = {
    Kind.BOOL: pa.bool_(),
    Kind.INT2: pa.int32(),  # Iceberg has no 16-bit integer
    Kind.INT4: pa.int32(),
    Kind.INT8: pa.int64(),
    Kind.FLOAT4: pa.float32(),
    Kind.FLOAT8: pa.float64(),
    Kind.TEXT: pa.string(),
    Kind.BYTES: pa.binary(),
    Kind.DATE: pa.date32(),
    Kind.TIMESTAMP: pa.timestamp("us"),
    Kind.TIMESTAMPTZ: pa.timestamp("us", "UTC"),
    Kind.UUID: pa.uuid(),
    Kind.EXACT_TEXT: pa.string(),
}


def arrow_type(column: Column) -> pa.DataType:
    """Return the Arrow type of a column as external readers see it."""
    if column.kind is Kind.DECIMAL:
        return pa.decimal128(column.precision, column.scale)
    return _TYPES[column.kind]


def batch_type(column: Column) -> pa.DataType:
    """Return the Arrow type of a column in internal batches, where short decimals take 8 bytes instead of 16."""
    if column.kind is Kind.DECIMAL and column.precision <= DECIMAL64_DIGITS_MAX:
        return pa.decimal64(column.precision, column.scale)
    return arrow_type(column)


def arrow_schema(columns: Sequence[Column]) -> pa.Schema:
    """Return the Arrow schema of a cold-tier Parquet file, including the Iceberg field IDs.

    The schema has an extra column, `_exact`, for values that do not fit their column's type. Such a value leaves its
    own column null, so every field is nullable, even if the source column is NOT NULL.
    """
    return _build_schema(columns, arrow_type)


def batch_schema(columns: Sequence[Column]) -> pa.Schema:
    """Return the Arrow schema of in-memory batches. Unlike in the Parquet schema, short decimals take only 64 bits."""
    return _build_schema(columns, batch_type)


def _build_schema(columns: Sequence[Column], type_of: Callable[[Column], pa.DataType]) -> pa.Schema:
    fields = [
        pa.field(c.name, type_of(c), nullable=True, metadata={"PARQUET:field_id": str(c.field_id)}) for c in columns
    ]
    exact = pa.field(EXACT_COLUMN, pa.string(), nullable=True, metadata={"PARQUET:field_id": str(EXACT_FIELD_ID)})
    return pa.schema([*fields, exact])


def field_names(schema: pa.Schema) -> dict[int, str]:
    """Map each field ID in a Parquet file's schema to the name that the column had when the file was written."""
    return {number: field.name for number, field in _fields_by_id(schema).items()}


def columns_in_file(file: IO[bytes], columns: Sequence[Column]) -> tuple[Column, ...]:
    """Return the given columns that exist in a Parquet file, matched by field ID, and rewind the file.

    A column is missing if it was added to the table after the file was written.
    """
    present_ids = read_file_fields(file)
    return tuple(column for column in columns if column.field_id in present_ids)


def read_file_fields(file: IO[bytes]) -> dict[int, pa.Field]:
    """Read the Arrow fields of an open Parquet file into a dict by field ID, and rewind the file."""
    try:
        with open_parquet(file) as parquet:
            fields = _fields_by_id(parquet.schema_arrow)
    except (pa.ArrowException, OSError) as exc:
        raise CorruptCopy("read parquet", "lake file", str(exc), DAMAGED_FILE_HINT) from exc
    file.seek(0)
    return fields


def _fields_by_id(schema: pa.Schema) -> dict[int, pa.Field]:
    ids = {(field.metadata or {}).get(b"PARQUET:field_id"): field for field in schema}
    return {int(number): field for number, field in ids.items() if number is not None}
