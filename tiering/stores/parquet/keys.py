"""Convert the values of sort columns to integers with the same order, so that rows can be sorted quickly."""

from __future__ import annotations

from typing import Any

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from tiering.stores.arrow.buffers import boolean_values, numeric_array, numpy_values, with_nulls
from tiering.stores.arrow.sizes import is_free_text, is_variable_length, value_sizes
from tiering.stores.parquet.radix import radix_argsort

WORDS_MAX = 1 << 15
_WORD_BYTES_MAX = 6 << 20
_DICTIONARIES_KEPT = 4
_ASCENDING_ROWS_MIN = 100
"""The average length of already sorted runs of keys above which a merge sort is faster than a radix sort.

Rows that are read from compressed warm tables arrive in such stretches.
"""


class ColumnDictionary:
    """One shared dictionary encoding for a text column across all batches of a sort.

    `is_open` becomes False once the column has too many distinct values for a dictionary.
    """

    def __init__(self) -> None:
        self.words: pa.Array = pa.nulls(0, pa.string())
        self.is_open = True
        self._known: dict[tuple[int, ...], tuple[pa.Array, Any]] = {}

    def translate_codes(self, array: pa.DictionaryArray) -> pa.Array | None:
        """Convert a batch's dictionary indices to indices into the shared dictionary. Return None if that has
        overflowed.
        """
        mapping = self.code_mapping(array.dictionary)
        if mapping is None:
            return None
        codes = mapping[numpy_values(array.indices)]
        return with_nulls(numeric_array(codes), array.indices)

    def code_mapping(self, batch_words: pa.Array) -> Any:
        """Return the index in the shared dictionary of each string in a batch's dictionary, adding any new strings.

        Return None if the shared dictionary would become too large.
        """
        # Readers reuse one dictionary for many batches. Its buffers are kept alive here, so addresses identify it.
        key = (len(batch_words), batch_words.offset, *(0 if b is None else b.address for b in batch_words.buffers()))
        if key in self._known:
            return self._known[key][1]
        indices = pc.index_in(batch_words, value_set=self.words)
        if indices.null_count:
            words = pa.concat_arrays([self.words, batch_words.filter(pc.is_null(indices))])
            if len(words) > WORDS_MAX or value_sizes(words).sum() > _WORD_BYTES_MAX or is_free_text(words):
                self.is_open = False
                self._known.clear()
                return None
            self.words = words
            indices = pc.index_in(batch_words, value_set=self.words)
        mapping = numpy_values(indices).astype(np.int16) if len(batch_words) else np.zeros(1, np.int16)
        if len(self._known) >= _DICTIONARIES_KEPT:
            del self._known[next(iter(self._known))]
        self._known[key] = batch_words, mapping
        return mapping

    def rank(self) -> Any:
        """Return, for each entry in the dictionary, its position in sorted order."""
        return numpy_values(pc.rank(self.words, tiebreaker="dense")).copy()


def order_rows(words: list[Any], count: int) -> Any:
    """Return the sort order of rows, by radix sort if their keys fit in one packed integer."""
    packed_keys, bits = pack_sort_keys(words)
    if packed_keys is None:
        return np.lexsort(words[::-1] or [np.zeros(count)])
    if np.count_nonzero(packed_keys[1:] < packed_keys[:-1]) * _ASCENDING_ROWS_MIN < count:
        return np.argsort(packed_keys, kind="stable")
    return radix_argsort(packed_keys, bits)


def pack_sort_keys(words: list[Any]) -> tuple[Any, int]:
    """Combine several integer sort keys into one int64 per row, and return that array and the number of bits used.

    Return `(None, 0)` if the keys do not fit into 63 bits.
    """
    packed_keys: Any = None
    bits_used = 0
    for word in words:
        low, high = (int(word.min()), int(word.max())) if len(word) else (0, 0)
        bits = (high - low).bit_length()
        if not bits and packed_keys is not None:
            continue
        bits_used += bits
        if bits_used > 63:
            return None, 0
        packed_keys = (word - low) if packed_keys is None else (packed_keys << bits) | (word - low)
    return packed_keys, bits_used


def sortable_integers(array: pa.Array) -> Any:
    """Map a column to int64, preserving order. Strings and other long values are mapped to their ranks."""
    if is_rankable(array.type):
        return numpy_values(pc.rank(storage_array(array), tiebreaker="dense")).copy()
    if pa.types.is_boolean(array.type):
        return boolean_values(pc.fill_null(array, False)).astype(np.int64)
    if pa.types.is_floating(array.type):
        bits = numpy_values(array).astype(np.float64).view(np.int64)
        return np.where(bits < 0, np.int64(-(2**63)) - bits - 1, bits)
    return numpy_values(array).astype(np.int64, copy=False)


def storage_array(array: pa.Array) -> pa.Array:
    """Return the storage array of an extension array, or any other array unchanged."""
    return array.storage if isinstance(array, pa.ExtensionArray) else array


def is_rankable(kind: pa.DataType) -> bool:
    """Return whether an Arrow type is too wide to be an int64 sort key, so that its values are replaced by their
    ranks.
    """
    return bool(is_variable_length(kind) or kind == pa.uuid() or pa.types.is_decimal128(kind))
