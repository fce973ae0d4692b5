"""Convert Arrow batches to integer matrices, the input of the compiled functions that encode and hash rows.

Each Arrow column becomes one row of the matrix, with values in PostgreSQL's representation. Dates and timestamps become
days and microseconds since 2000, floats become their bits, and decimals become unscaled 128-bit integers. A string is
represented by the address and length of its bytes.
"""

from __future__ import annotations

import json
from collections.abc import Sequence
from typing import Any

import numpy as np
import pyarrow as pa

from tiering.errors import CorruptCopy, SchemaMismatch
from tiering.model import EXACT_COLUMN, Column, Kind
from tiering.stores.arrow.buffers import boolean_values, validity_mask
from tiering.stores.arrow.exact import parse_exact_value
from tiering.stores.arrow.sizes import decode_dictionary
from tiering.stores.hints import DAMAGED_FILE_HINT, FAULT_HINT, FSCK_HINT
from tiering.stores.postgres.copy.decode import UNIX_TO_PG_DAYS, UNIX_TO_PG_MICROSECONDS

NULL = 0
PRESENT = 1
SPECIAL = 2
"""The state of a value that is a numeric NaN or infinity. The value then holds PostgreSQL's sign field for it."""


class ColumnMatrix:
    """The columns of an Arrow batch as integer arrays, for the compiled functions that encode and hash rows.

    Strings are represented by their addresses, so this object keeps the Arrow buffers alive.

    Raises:
        SchemaMismatch: A column is missing, or has the wrong Arrow type.
        CorruptCopy: The column `_exact`, which holds special values such as infinity, is malformed.
    """

    def __init__(self, batch: pa.RecordBatch, columns: Sequence[Column]) -> None:
        count = batch.num_rows
        self.row_count = count
        self.values = np.zeros((len(columns), count), np.int64)
        self.extra = np.zeros((len(columns), count), np.int64)
        self.state = np.ones((len(columns), count), np.uint8)
        self._alive: list[Any] = [batch]
        for i, column in enumerate(columns):
            index = batch.schema.get_field_index(column.name)
            if index < 0:
                raise SchemaMismatch(
                    "convert rows",
                    column.name,
                    "the column is not in the batch of rows that is being written",
                    FAULT_HINT,
                )
            array = batch.column(index)
            try:
                self._fill_column(i, column, array)
            except (pa.ArrowException, ValueError, TypeError, AttributeError) as exc:
                raise SchemaMismatch(
                    "convert rows",
                    column.name,
                    f"the Arrow type {array.type} does not match the column's type {column.kind}: {exc}",
                    FSCK_HINT,
                ) from exc
            if array.null_count:
                self.state[i] = validity_mask(array)
        index = batch.schema.get_field_index(EXACT_COLUMN)
        if index >= 0 and batch.column(index).null_count < count:
            self._fill_exact(columns, batch.column(index))

    def _fill_column(self, i: int, column: Column, array: pa.Array) -> None:
        kind = column.kind
        if kind in (Kind.TEXT, Kind.EXACT_TEXT, Kind.BYTES, Kind.UUID):
            self._fill_bytes(i, array)
        elif kind is Kind.BOOL:
            self.values[i] = boolean_values(array.fill_null(False))
        elif kind is Kind.DECIMAL:
            if array.type.scale != column.scale:
                raise TypeError("different scale")
            words = _integer_view(array, np.int64)
            if pa.types.is_decimal128(array.type):
                self.values[i] = words[::2]
                self.extra[i] = words[1::2]
            else:
                self.values[i] = words
                self.extra[i] = words >> 63
        else:
            width = {16: np.int16, 32: np.int32, 64: np.int64}[array.type.bit_width]
            self.values[i] = _integer_view(array, width)
            if kind is Kind.DATE:
                self.values[i] -= UNIX_TO_PG_DAYS
            elif kind in (Kind.TIMESTAMP, Kind.TIMESTAMPTZ):
                if array.type.unit != "us":
                    raise TypeError("not microseconds")
                self.values[i] -= UNIX_TO_PG_MICROSECONDS

    def _fill_bytes(self, i: int, array: pa.Array) -> None:
        if isinstance(array, pa.ExtensionArray):
            array = array.storage
        if isinstance(array, pa.DictionaryArray):
            starts, lengths = self._value_spans(array.dictionary)
            if not len(starts):
                return
            width = np.dtype(f"i{array.indices.type.bit_width // 8}")
            codes = _integer_view(array.indices, width)
            if array.null_count:
                codes = np.where(validity_mask(array), codes, 0)
            codes = codes.astype(np.intp)  # otherwise NumPy converts them, slowly, on each lookup
            self.values[i] = starts.take(codes)
            self.extra[i] = lengths.take(codes)
        else:
            self.values[i], self.extra[i] = self._value_spans(array)

    def _value_spans(self, array: pa.Array) -> tuple[Any, Any]:
        """Return the address and length of each value of a string or binary array."""
        count = len(array)
        if pa.types.is_fixed_size_binary(array.type):
            size = array.type.byte_width
            starts = array.buffers()[1].address + size * np.arange(array.offset, array.offset + count, dtype=np.int64)
            return starts, np.full(count, size, np.int64)
        is_large = pa.types.is_large_string(array.type) or pa.types.is_large_binary(array.type)
        _, offsets_buffer, data = array.buffers()
        if offsets_buffer is None or count == 0:
            return np.zeros(count, np.int64), np.zeros(count, np.int64)
        offsets = np.frombuffer(offsets_buffer, np.int64 if is_large else np.int32).astype(np.int64)
        offsets = offsets[array.offset : array.offset + count + 1]
        self._alive.append(array)
        return (data.address if data is not None else 0) + offsets[:-1], np.diff(offsets)

    def _fill_exact(self, columns: Sequence[Column], exact: pa.Array) -> None:
        """Fill in the special values, such as NaN and infinite dates, that the batch stores as JSON in its `_exact`
        column.
        """
        if isinstance(exact, pa.DictionaryArray):
            exact = decode_dictionary(exact)
        indices = {c.name: i for i, c in enumerate(columns)}
        for row in np.flatnonzero(validity_mask(exact)).tolist():
            try:
                for name, text in json.loads(exact[row].as_py()).items():
                    if name in indices:
                        i = indices[name]
                        self.values[i, row] = parse_exact_value(columns[i].kind, text)
                        self.state[i, row] = SPECIAL if columns[i].kind is Kind.DECIMAL else PRESENT
            except (ValueError, KeyError, AttributeError) as exc:
                raise CorruptCopy(
                    "convert rows",
                    EXACT_COLUMN,
                    "this column of the Parquet file, which stores special values such as infinity, is unreadable: "
                    f"{exc}",
                    DAMAGED_FILE_HINT,
                ) from exc


def _integer_view(array: pa.Array, dtype: Any) -> Any:
    """View a fixed-width array's memory as integers. A 128-bit decimal takes two words."""
    per_value = array.type.bit_width // (8 * np.dtype(dtype).itemsize)
    if array.buffers()[1] is None:
        return np.zeros(len(array) * per_value, dtype)
    words = np.frombuffer(array.buffers()[1], dtype)
    return words[array.offset * per_value : (array.offset + len(array)) * per_value]
