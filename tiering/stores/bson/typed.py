"""Convert MongoDB documents to the rows of a Parquet file.

The column `_raw` holds each document byte for byte. The `_id` and the fields that the policy declares also get typed
columns. A value of the wrong type is not an error: its column is set to null, its text is saved in the column `_exact`,
and it is counted.
"""

from __future__ import annotations

import struct
from collections.abc import Callable
from contextlib import suppress
from dataclasses import replace
from decimal import Decimal
from functools import lru_cache
from typing import Any

import numpy as np
import pyarrow as pa
from bson.decimal128 import Decimal128
from bson.objectid import ObjectId

from tiering.errors import CorruptCopy
from tiering.model import Dataset, Kind, TimeFormat
from tiering.model.document_time import END, FIRST, TimeField, time_field
from tiering.model.text import plural
from tiering.stores.arrow.buffers import string_array, validity_bitmap
from tiering.stores.arrow.exact import exact_array
from tiering.stores.arrow.types import batch_schema, batch_type
from tiering.stores.bson import decimals, kernels
from tiering.stores.bson.batches import Array, RawBatch, ValueLocations, locate_values
from tiering.stores.bson.columns import ID_COLUMN, document_columns
from tiering.stores.bson.subjects import values_at
from tiering.stores.bson.text import canonical_text, decode_value, format_id, format_relaxed, relaxed_text
from tiering.stores.hints import DAMAGED_DATA_HINT

_ARRAY = 4
_EMPTY_ARRAY_BYTES = 5
_TIME_PATH_INDEX = 1
"""The index of the time field among the located paths."""


def to_lake_batch(batch: RawBatch, dataset: Dataset) -> tuple[pa.RecordBatch, dict[str, int]]:
    """Convert documents to a batch for `write_parquet`, and count the values of the wrong type per column.

    Raises:
        CorruptCopy: a document is malformed or has no `_id`.
    """
    columns = document_columns(dataset)
    paths = [ID_COLUMN, time_field(dataset).name, *(field.path for field in dataset.fields)]
    parents = [(field, parent) for field in dataset.fields for parent in _list_parents(field.path)]
    cells = locate_values(batch, [*paths, *(parent for _, parent in parents)])
    arrays = [_id_array(batch, cells), _raw_array(batch)]
    exact: dict[int, dict[str, str]] = {}
    untyped: dict[str, int] = {}
    for path, column in enumerate(columns[2:], start=1):
        if path == _TIME_PATH_INDEX:
            micros, states = _convert_times(batch, cells, _TIME_PATH_INDEX, time_field(dataset))
            buffers = [validity_bitmap(states == kernels.FOUND), pa.py_buffer(micros)]
            array = pa.Array.from_buffers(batch_type(column), len(batch), buffers)
        else:
            array, states = _CONVERTERS[column.kind](batch, cells, path, batch_type(column))
        arrays.append(array)
        rows = np.flatnonzero(states == kernels.UNTYPED).tolist()
        if rows:
            untyped[column.name] = len(rows)
        for row in rows:
            exact.setdefault(row, {})[column.name] = relaxed_text(cells.element(batch, path, row))
    # MongoDB follows a path into the elements of an array, so such a field is not missing.
    for path, (field, parent) in enumerate(parents, start=len(paths)):
        rest = field.path.removeprefix(f"{parent}.").split(".")
        is_array = (cells.kinds[path] == _ARRAY) & (cells.lengths[path] > _EMPTY_ARRAY_BYTES)
        for row in np.flatnonzero(is_array).tolist():
            values = values_at(decode_value(cells.element(batch, path, row)), rest)
            exact.setdefault(row, {})[field.name] = format_relaxed(list(values))
    arrays.append(exact_array(exact, len(batch)))
    return pa.RecordBatch.from_arrays(arrays, schema=batch_schema(columns)), untyped


def _list_parents(path: str) -> list[str]:
    names = path.split(".")
    return [".".join(names[:count]) for count in range(1, len(names))]


def narrowest_field(batch: RawBatch, field: TimeField) -> TimeField:
    """Return the simplest definition of the time field that can still parse the time of every document in the batch.

    The time zone is dropped if no document needs it. The format is dropped too if every time is a BSON date.
    """
    cells = locate_values(batch, [field.name])
    zoneless = replace(field, zone="")
    if (cells.kinds[0] == kernels.DATE).all():
        return TimeField(field.name)
    return field if field.zone and (_convert_times(batch, cells, 0, zoneless)[1] != kernels.FOUND).any() else zoneless


def _convert_times(batch: RawBatch, cells: ValueLocations, path: int, field: TimeField) -> tuple[Array, Array]:
    """Return the documents' times in microseconds since 1970, and the conversion state of each time.

    BSON dates are converted by a compiled kernel, and other types in Python.
    """
    micros = np.empty(len(batch), np.int64)
    states = np.empty(len(batch), np.uint8)
    kinds = cells.kinds[path]
    kernels.to_timestamp(batch.bytes_view, kinds, cells.starts[path], micros, states)
    states[(micros < FIRST) | (micros >= END)] = kernels.UNTYPED
    if field.format is not TimeFormat.DATE:
        rows = np.flatnonzero(np.isin(kinds, list(_TIME_DECODERS)))
        data = bytes(batch.data)
        starts = cells.starts[path][rows]
        spans = zip(kinds[rows].tolist(), starts.tolist(), (starts + cells.lengths[path][rows]).tolist(), strict=True)
        times = [field.micros(_TIME_DECODERS[kind](data[begin:end])) for kind, begin, end in spans]
        micros[rows] = [time or 0 for time in times]
        states[rows] = [kernels.UNTYPED if time is None else kernels.FOUND for time in times]
    return micros, states


def _id_array(batch: RawBatch, cells: ValueLocations) -> pa.Array:
    if not cells.kinds[0].all():
        raise CorruptCopy(
            "read documents", plural(len(batch), "document"), "a document has no _id field", DAMAGED_DATA_HINT
        )
    array, states = _convert_text(batch, cells, 0, pa.string())
    kernels.mark_quoted_ids(batch.bytes_view, cells.kinds[0], cells.starts[0], cells.lengths[0], states)
    special_rows = np.flatnonzero(states != kernels.FOUND).tolist()
    if not special_rows:
        return array
    values = array.to_pylist()
    for row in special_rows:
        values[row] = format_id(cells.element(batch, 0, row))
    return string_array(values)


def _raw_array(batch: RawBatch) -> pa.Array:
    """Wrap raw BSON documents in an Arrow binary array without copying them.

    32-bit offsets are enough, because a batch is far smaller than 2 GiB.
    """
    offsets = batch.offsets.astype(np.int32)
    return pa.BinaryArray.from_buffers(
        pa.binary(), len(batch), [None, pa.py_buffer(offsets), pa.py_buffer(batch.data)], null_count=0
    )


def _fixed_width_converter(
    convert: Callable[..., object], dtype: str
) -> Callable[[RawBatch, ValueLocations, int, pa.DataType], tuple[pa.Array, Array]]:
    """Return the converter for a fixed-width type."""

    def convert_column(batch: RawBatch, cells: ValueLocations, path: int, arrow: pa.DataType) -> tuple[pa.Array, Array]:
        count = len(batch)
        values = np.empty(count, dtype)
        states = np.empty(count, np.uint8)
        convert(batch.bytes_view, cells.kinds[path], cells.starts[path], values, states)
        if pa.types.is_boolean(arrow):
            values = np.packbits(values, bitorder="little")
        return pa.Array.from_buffers(
            arrow, count, [validity_bitmap(states == kernels.FOUND), pa.py_buffer(values)]
        ), states

    return convert_column


def _convert_uuid(batch: RawBatch, cells: ValueLocations, path: int, arrow: Any) -> tuple[pa.Array, Array]:
    count = len(batch)
    values = np.empty(16 * count, np.uint8)
    states = np.empty(count, np.uint8)
    kernels.to_uuid(batch.bytes_view, cells.kinds[path], cells.starts[path], cells.lengths[path], values, states)
    storage = pa.Array.from_buffers(
        arrow.storage_type, count, [validity_bitmap(states == kernels.FOUND), pa.py_buffer(values)]
    )
    return pa.ExtensionArray.from_storage(arrow, storage), states


def _convert_text(batch: RawBatch, cells: ValueLocations, path: int, arrow: pa.DataType) -> tuple[pa.Array, Array]:
    count = len(batch)
    ends = np.zeros(count + 1, np.int32)
    states = np.empty(count, np.uint8)
    view = batch.bytes_view
    kinds = cells.kinds[path]
    starts = cells.starts[path]
    total = int(kernels.measure_text(view, kinds, starts, cells.lengths[path], ends, states))
    out = np.empty(total, np.uint8)
    kernels.write_text(view, kinds, starts, ends, out)
    return pa.Array.from_buffers(
        arrow, count, [validity_bitmap(states == kernels.FOUND), pa.py_buffer(ends), pa.py_buffer(out)]
    ), states


def _convert_exact_text(
    batch: RawBatch, cells: ValueLocations, path: int, arrow: pa.DataType
) -> tuple[pa.Array, Array]:
    states = np.zeros(len(batch), np.uint8)
    values: list[str | None] = [None] * len(batch)
    for row in np.flatnonzero(~np.isin(cells.kinds[path], (0, kernels.NULL, kernels.UNDEFINED))).tolist():
        values[row] = canonical_text(cells.element(batch, path, row))
        states[row] = kernels.UNTYPED if values[row] is None else kernels.FOUND
    return string_array(values), states


def _convert_decimal(batch: RawBatch, cells: ValueLocations, path: int, arrow: pa.DataType) -> tuple[pa.Array, Array]:
    states = np.zeros(len(batch), np.uint8)
    values: list[Decimal | None] = [None] * len(batch)
    for row in np.flatnonzero(~np.isin(cells.kinds[path], (0, kernels.NULL, kernels.UNDEFINED))).tolist():
        values[row] = _decode_decimal(cells.element(batch, path, row))
        states[row] = kernels.UNTYPED if values[row] is None else kernels.FOUND
    return pa.array(values, arrow), states


@lru_cache(maxsize=4096)
def _decode_decimal128(data: bytes) -> Decimal | None:
    """Decode a Decimal128 for the decimal column, or return None if the column cannot hold it.

    Results are cached, because the driver decodes in Python and prices repeat.
    """
    with suppress(ArithmeticError):  # more digits than the format allows
        return decimals.to_column_value(Decimal128.from_bid(data).to_decimal())
    return None


def _decode_decimal(element: bytes) -> Decimal | None:
    if element[0] == kernels.DECIMAL:
        return _decode_decimal128(element[1:])
    if element[0] in (kernels.INT32, kernels.INT64, kernels.DOUBLE):
        return decimals.to_column_value(Decimal(decode_value(element)))
    return None


_TIME_DECODERS: dict[int, Callable[[bytes], object]] = {
    **dict.fromkeys((kernels.STRING, kernels.SYMBOL), lambda value: value[4:-1].decode("latin-1")),
    **dict.fromkeys((kernels.INT32, kernels.INT64), lambda value: int.from_bytes(value, "little", signed=True)),
    kernels.DOUBLE: lambda value: struct.unpack("<d", value)[0],
    kernels.DECIMAL: Decimal128.from_bid,
    kernels.OBJECT_ID: ObjectId,
}
"""Decoders for the BSON types that a time format can interpret as a time.

ISO times are ASCII, so any other bytes in a string only need to decode without an error.
"""

_CONVERTERS: dict[Kind, Callable[[RawBatch, ValueLocations, int, Any], tuple[pa.Array, Array]]] = {
    Kind.TEXT: _convert_text,
    Kind.FLOAT8: _fixed_width_converter(kernels.to_float8, "f8"),
    Kind.INT8: _fixed_width_converter(kernels.to_int8, "i8"),
    Kind.DECIMAL: _convert_decimal,
    Kind.BOOL: _fixed_width_converter(kernels.to_bool, "u1"),
    Kind.TIMESTAMPTZ: _fixed_width_converter(kernels.to_timestamp, "i8"),
    Kind.UUID: _convert_uuid,
    Kind.EXACT_TEXT: _convert_exact_text,
}
