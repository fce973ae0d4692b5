"""Convert a query result from PostgreSQL's text format to typed Arrow columns."""

from __future__ import annotations

from collections.abc import Iterable, Sequence

import pyarrow as pa
import pyarrow.compute as pc

from tiering.query.export.values import NUMBER_AS_TEXT
from tiering.query.postgres.stores.session import ResultColumn

_DIGITS_MAX = 38
_BOOLEAN = 16
_BYTEA = 17
_NUMERIC = 1700
_NOT_CONVERTIBLE = "text"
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


def find_result_schema(
    schema: pa.Schema, batches: Iterable[pa.RecordBatch], columns: Sequence[ResultColumn]
) -> pa.Schema | None:
    """Return the names and types that a result from DuckDB would have had in the PostgreSQL engine.

    Return None if the result has a date outside the years 1 to 9999, which that engine returns as text.
    """
    samples: list[set[str]] = [set() for _ in columns]
    for batch in batches:
        for array, column, sample in zip(batch.columns, columns, samples, strict=True):
            if pa.types.is_date(array.type) or pa.types.is_timestamp(array.type):
                try:
                    pc.min_max(array.cast(pa.timestamp("us")) if pa.types.is_timestamp(array.type) else array).as_py()
                except OverflowError, ValueError:
                    return None
            elif _is_text(array.type) and column.type_oid in (_NUMERIC, *_TYPES):
                sample.update(_find_deciding_texts(array, column.type_oid))
    fields = []
    for field, column, sample in zip(schema, columns, samples, strict=True):
        if _is_text(field.type):
            texts = pa.table([pa.array(sample, pa.string())], [column.name])
            fields.append(convert_result(texts, [column.type_oid]).field(0))
        elif pa.types.is_decimal(field.type):
            fields.append(pa.field(column.name, pa.decimal128(_DIGITS_MAX, field.type.scale)))
        else:
            fields.append(pa.field(column.name, field.type))
    return pa.schema(fields)


def conform_batch(batch: pa.RecordBatch, schema: pa.Schema, columns: Sequence[ResultColumn]) -> pa.RecordBatch:
    """Convert part of a result from DuckDB to the schema that `find_result_schema` has returned."""
    arrays = []
    for array, field, column in zip(batch.columns, schema, columns, strict=True):
        needs_parsing = _is_text(array.type) and column.type_oid in (_BOOLEAN, _BYTEA)
        arrays.append(_convert_column(array, column.type_oid) if needs_parsing else array.cast(field.type))
    return pa.record_batch(arrays, schema=schema)


def _is_text(kind: pa.DataType) -> bool:
    return bool(pa.types.is_string(kind) or pa.types.is_large_string(kind))


def _find_deciding_texts(array: pa.Array, type_oid: int) -> list[str]:
    """Return the few values of a column that decide its Arrow type."""
    texts: list[str] = array.drop_null().unique().to_pylist()
    try:
        _convert_column(array, type_oid)
    except pa.ArrowInvalid:
        return [_NOT_CONVERTIBLE]
    if type_oid != _NUMERIC or not texts:
        return []
    return [max(texts, key=_count_decimal_places), max(texts, key=_count_whole_digits)]


def _count_decimal_places(text: str) -> int:
    return len(text.partition(".")[2])


def _count_whole_digits(text: str) -> int:
    return len(text.partition(".")[0].lstrip("-0"))


def _convert_column(column: pa.ChunkedArray, type_oid: int) -> pa.Array | pa.ChunkedArray:
    if type_oid == _BOOLEAN:
        return pa.array([text and text == "t" for text in column.to_pylist()], pa.bool_())
    if type_oid == _BYTEA:
        return pa.array([text and bytes.fromhex(text[2:]) for text in column.to_pylist()], pa.binary())
    if type_oid == _NUMERIC:
        return column.cast(_decimal_type(column.drop_null().unique().to_pylist()))
    return column.cast(_TYPES.get(type_oid, pa.string()))


def _decimal_type(texts: Sequence[str]) -> pa.DataType:
    scale = max(map(_count_decimal_places, texts), default=0)
    whole_digits = max(map(_count_whole_digits, texts), default=0)
    if whole_digits + scale > _DIGITS_MAX:
        raise pa.ArrowInvalid("too many digits")
    return pa.decimal128(_DIGITS_MAX, scale)
