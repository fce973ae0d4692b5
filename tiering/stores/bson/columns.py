"""Define the columns of the Parquet files that store a MongoDB collection's documents.

`typed.py` fills the columns. This module is separate so that it can be used without importing Numba.
"""

from __future__ import annotations

from tiering.model import Column, Dataset, Field, Kind
from tiering.stores.bson import decimals

ID_COLUMN = "_id"
ARRAYS_FOOTER = {"tiering.marks_arrays": "true"}
"""The footer entry of a file whose `_exact` column shows each array on the path of a field."""

RAW_COLUMN = "_raw"
MD5_COLUMN = "_md5"
"""The MD5 of a document's raw bytes, provided for queries that refer to this column.

It lets a query compare documents without holding their contents in memory.
"""
RAW_FIELD_ID = 2
TIME_FIELD_ID = 3
_FIRST_FIELD_ID = 4
_PG_TYPES = {
    Kind.TEXT: "text",
    Kind.FLOAT8: "double precision",
    Kind.INT8: "bigint",
    Kind.BOOL: "boolean",
    Kind.TIMESTAMPTZ: "timestamp with time zone",
    Kind.UUID: "uuid",
    Kind.EXACT_TEXT: "text",
}


def document_columns(dataset: Dataset) -> tuple[Column, ...]:
    """Return the Parquet columns for a MongoDB dataset: `_id`, the raw BSON, the time and the declared fields.

    Field IDs are assigned in the order in which the policy declares the fields.
    """
    fixed = (
        Column(ID_COLUMN, "text", Kind.TEXT, field_id=1, nullable=False),
        Column(RAW_COLUMN, "bytea", Kind.BYTES, field_id=RAW_FIELD_ID, nullable=False),
        Column(dataset.time_column, _PG_TYPES[Kind.TIMESTAMPTZ], Kind.TIMESTAMPTZ, field_id=TIME_FIELD_ID),
    )
    return fixed + tuple(
        _field_column(field, field_id) for field_id, field in enumerate(dataset.fields, start=_FIRST_FIELD_ID)
    )


def _field_column(field: Field, field_id: int) -> Column:
    if field.kind is Kind.DECIMAL:
        pg_type = f"numeric({decimals.PRECISION},{decimals.SCALE})"
        return Column(field.name, pg_type, field.kind, decimals.PRECISION, decimals.SCALE, field_id)
    return Column(field.name, _PG_TYPES[field.kind], field.kind, field_id=field_id)
