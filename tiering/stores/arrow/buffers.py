"""Convert between Arrow and NumPy arrays through their buffers.

`pa.array` and `to_numpy` import pandas, which would add 50 MB and 0.25 s to every process that only copies rows.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc


def numeric_array(values: Any) -> pa.Array:
    """Wrap a NumPy array as an Arrow array without nulls; zero-copy if it is contiguous."""
    values = np.ascontiguousarray(values)
    return pa.Array.from_buffers(pa.from_numpy_dtype(values.dtype), values.size, [None, pa.py_buffer(values)])


def boolean_array(flags: Any) -> pa.BooleanArray:
    """Build a boolean array without nulls from one flag per value."""
    bits = np.packbits(flags.astype(bool), bitorder="little")
    return pa.Array.from_buffers(pa.bool_(), flags.size, [None, pa.py_buffer(bits)])


def string_array(values: Sequence[str | None]) -> pa.Array:
    """Build a string array; None becomes null.

    Raises:
        UnicodeEncodeError: a value contains a lone surrogate.
    """
    encoded = [b"" if value is None else value.encode() for value in values]
    ends = np.zeros(len(values) + 1, np.int64)
    np.cumsum([len(value) for value in encoded], out=ends[1:])
    if ends[-1] > np.iinfo(np.int32).max:
        raise OverflowError(f"{ends[-1]} bytes of text exceed the capacity of one array")
    valid = validity_bitmap(np.array([value is not None for value in values], np.uint8))
    offsets = pa.py_buffer(ends.astype(np.int32))
    return pa.Array.from_buffers(pa.string(), len(values), [valid, offsets, pa.py_buffer(b"".join(encoded))])


def validity_bitmap(valid: Any) -> pa.Buffer | None:
    """Convert one flag per value to a validity bitmap; None if no value is null."""
    return None if valid.all() else pa.py_buffer(np.packbits(valid, bitorder="little"))


def numpy_values(array: pa.Array, dtype: Any = None) -> Any:
    """Return the values of a fixed-width Arrow array as a NumPy array, without copying them.

    Null entries are included, with whatever bytes the buffer holds for them. Unsigned values are read as signed by
    default.
    """
    width = array.type.bit_width // 8
    floats = {4: np.float32, 8: np.float64}
    kind = dtype or (floats[width] if pa.types.is_floating(array.type) else np.dtype(f"i{width}"))
    if array.buffers()[1] is None:
        return np.zeros(len(array), kind)
    return np.frombuffer(array.buffers()[1], kind)[array.offset : array.offset + len(array)]


def boolean_values(array: pa.BooleanArray) -> Any:
    """Copy the values of a boolean array, including those masked as null; TypeError for any other type."""
    if not pa.types.is_boolean(array.type):
        raise TypeError(f"{array.type} is not boolean")
    if not len(array):
        return np.zeros(0, bool)
    bits = np.unpackbits(
        np.frombuffer(array.buffers()[1], np.uint8), count=array.offset + len(array), bitorder="little"
    )
    return bits[array.offset :].view(bool)


def validity_mask(array: pa.Array) -> Any:
    """Return a boolean mask of the values that are not null."""
    return boolean_values(array.is_valid())


def with_nulls(array: pa.Array, like: pa.Array) -> pa.Array:
    """Set `array` to null wherever `like` is null."""
    if not like.null_count:
        return array
    return pc.if_else(like.is_valid(), array, pa.scalar(None, array.type))
