"""Convert a query result from PostgreSQL's text format to typed Arrow columns."""

from __future__ import annotations

from collections.abc import Sequence

import pyarrow as pa

from tiering.query.export.values import NUMBER_AS_TEXT
from tiering.query.postgres.stores.session import ResultColumn

_DIGITS_MAX = 38
_BOOLEAN = 16
_BYTEA = 17
_NUMERIC = 1700
_TYPES = {
    20: pa.int64(),
    21: pa.int32(),
    23: pa.int32(),
    700: pa.float32(),
    701: pa.float64(),
    1082: pa.date32(),
    1114: pa.timestamp("us"),
    1184: pa.timestamp("us", "UTC"),
}
"""The Arrow type for each PostgreSQL type OID."""


def convert_result(texts: pa.Table, type_oids: Sequence[int]) -> pa.Table:
    """Convert a table of PostgreSQL text values to the Arrow types that match `type_oids`.

    A column remains text if Arrow cannot represent its type or one of its values, such as the date `infinity`.
    """
    fields = []
    columns = []
    for name, column, type_oid in zip(texts.column_names, texts.columns, type_oids, strict=True):
        try:
            converted = _convert_column(column, type_oid)
            metadata = None
        except pa.ArrowInvalid:
            converted = column
            metadata = NUMBER_AS_TEXT if type_oid == _NUMERIC else None
        fields.append(pa.field(name, converted.type, metadata=metadata))
        columns.append(converted)
    return pa.Table.from_arrays(columns, schema=pa.schema(fields))


def conform_result(rows: pa.Table, columns: Sequence[ResultColumn]) -> pa.Table:
    """Give a result from DuckDB the names and types that it would have had in the PostgreSQL engine."""
    fields = []
    arrays = []
    for array, column in zip(rows.columns, columns, strict=True):
        converted = pa.table([array], [column.name])
        if pa.types.is_string(array.type) or pa.types.is_large_string(array.type):
            converted = convert_result(converted, [column.type_oid])
        elif pa.types.is_decimal(array.type):
            converted = pa.table([array.cast(pa.decimal128(_DIGITS_MAX, array.type.scale))], [column.name])
        fields.append(converted.field(0))
        arrays.append(converted.column(0))
    return pa.Table.from_arrays(arrays, schema=pa.schema(fields))


def _convert_column(column: pa.ChunkedArray, type_oid: int) -> pa.Array | pa.ChunkedArray:
    if type_oid == _BOOLEAN:
        return pa.array([text and text == "t" for text in column.to_pylist()], pa.bool_())
    if type_oid == _BYTEA:
        return pa.array([text and bytes.fromhex(text[2:]) for text in column.to_pylist()], pa.binary())
    if type_oid == _NUMERIC:
        return column.cast(_decimal_type(column.drop_null().unique().to_pylist()))
    return column.cast(_TYPES.get(type_oid, pa.string()))


def _decimal_type(texts: Sequence[str]) -> pa.DataType:
    scale = max((len(text.partition(".")[2]) for text in texts), default=0)
    whole_digits = max((len(text.partition(".")[0].lstrip("-0")) for text in texts), default=0)
    if whole_digits + scale > _DIGITS_MAX:
        raise pa.ArrowInvalid("too many digits")
    return pa.decimal128(_DIGITS_MAX, scale)
