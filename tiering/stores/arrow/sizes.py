"""Measure the size of rows in Arrow batches, and split batches by size.

A dictionary-encoded value is counted at its decoded size.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from tiering.stores.arrow.buffers import numpy_values, validity_mask

BATCH_BYTES = 4 << 20
_LONG_WORDS_MAX = 1_024
_SHORT_WORD_BYTES = 48
FIXED_BYTES = 8
"""The size in bytes that is assumed for a value of any fixed-width type."""


def is_variable_length(kind: pa.DataType) -> bool:
    """Return whether a type has variable-length values."""
    kind = kind.value_type if pa.types.is_dictionary(kind) else kind
    return kind in (pa.string(), pa.binary(), pa.large_string(), pa.large_binary())


def value_sizes(array: pa.Array) -> Any:
    """Return the length of each value of a variable-length array; 0 for null."""
    if array.null_count == len(array):
        return np.zeros(len(array), np.int32)
    if isinstance(array, pa.DictionaryArray):
        sizes = value_sizes(array.dictionary).take(numpy_values(array.indices), mode="clip")  # a null has any code
    else:
        sizes = numpy_values(pc.binary_length(array))
    return sizes * validity_mask(array) if array.null_count else sizes


def row_sizes(batch: pa.RecordBatch) -> Any:
    """Return the size of each row of a batch with flat columns."""
    sizes = np.zeros(batch.num_rows, np.int64)
    for array in batch.columns:
        sizes += value_sizes(array) if is_variable_length(array.type) else FIXED_BYTES
    return sizes


def split_by_size(sizes: Any, bytes_max: int, rows_max: int | None = None) -> Iterator[slice]:
    """Split rows with the given sizes into consecutive slices of at most `bytes_max` bytes and `rows_max` rows.

    A row that is larger than `bytes_max` gets a slice of its own.
    """
    totals = np.cumsum(sizes)
    begin = 0
    while begin < len(sizes):
        fitting_end = int(totals.searchsorted(totals[begin] - sizes[begin] + bytes_max, side="right"))
        end = min(max(fitting_end, begin + 1), begin + (rows_max or len(sizes)))
        yield slice(begin, end)
        begin = end


def split_batch(batch: pa.RecordBatch, bytes_max: int = BATCH_BYTES) -> Iterator[pa.RecordBatch]:
    """Split an Arrow batch into slices of at most `bytes_max` bytes without copying. A larger row gets its own
    slice.
    """
    if sum(map(size_bound, batch.columns)) <= bytes_max:
        yield batch
        return
    for rows in split_by_size(row_sizes(batch), bytes_max):
        yield batch[rows]


def size_bound(array: pa.Array) -> int:
    """Return an upper bound of an array's size without visiting its rows."""
    if not is_variable_length(array.type):
        return len(array) * FIXED_BYTES
    if isinstance(array, pa.DictionaryArray):
        return len(array) * int(value_sizes(array.dictionary).max(initial=0))
    return int(array.nbytes)


def is_free_text(distinct_values: pa.Array) -> bool:
    """Return whether a column has too many long distinct values to benefit from dictionary encoding.

    Adding values can never turn the result from True to False, so the result for a whole column does not depend on the
    order of its rows.
    """
    if len(distinct_values) <= _LONG_WORDS_MAX:
        return False
    return bool(np.count_nonzero(value_sizes(distinct_values) > _SHORT_WORD_BYTES) > _LONG_WORDS_MAX)


def decode_dictionary(array: pa.Array) -> pa.Array:
    """Decode a dictionary-encoded Arrow array. Any other array is returned unchanged.

    Arrow's own decoder reserves the average length of a dictionary entry for every row. That can take gigabytes if a
    small dictionary has one very long entry, which this function avoids.
    """
    if not isinstance(array, pa.DictionaryArray):
        return array
    words = array.dictionary
    if not is_variable_length(words.type) or words.nbytes * len(array) <= BATCH_BYTES * len(words):
        return array.dictionary_decode()
    if array.null_count == len(array):
        return pa.nulls(len(array), words.type)
    # Empty values that no row uses lower the mean, until no more is reserved than the dictionary's own size.
    offsets = pa.py_buffer(np.zeros(len(array) + 1, np.int64))
    padding = pa.Array.from_buffers(words.type, len(array), [None, offsets, pa.py_buffer(b"")])
    return pa.concat_arrays([words, padding]).take(array.indices)
