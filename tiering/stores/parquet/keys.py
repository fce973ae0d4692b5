"""Encode sort keys as integers: dictionary codes, ranks, and one packed integer per row."""

from __future__ import annotations

from typing import Any

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from tiering.stores.arrow.buffers import numbers, truths, values_of, with_nulls
from tiering.stores.parquet.radix import order_of

WORDS_MAX = 1 << 15
_DICTIONARIES_KEPT = 4
_ASCENDING_ROWS_MIN = 100
"""If keys ascend for this many rows on average, as those of segments do, merging them beats a radix sort."""


class ColumnDictionary:
    """The dictionary of one text column across all batches. `is_open` becomes False when it overflows."""

    def __init__(self) -> None:
        self.words: pa.Array = pa.nulls(0, pa.string())
        self.is_open = True
        self._known: dict[tuple[int, ...], tuple[pa.Array, Any]] = {}

    def code(self, array: pa.DictionaryArray) -> pa.Array | None:
        """Translate a batch's dictionary codes to the shared ones; None on overflow."""
        mapping = self.mapping(array.dictionary)
        if mapping is None:
            return None
        codes = mapping[values_of(array.indices)]
        return with_nulls(numbers(codes), array.indices)

    def mapping(self, local: pa.Array) -> Any:
        """Return the shared code (int16) for each word of a batch's dictionary; None on overflow."""
        # Readers reuse one dictionary for many batches. Its buffers are kept alive here, so addresses identify it.
        key = (len(local), local.offset, *(0 if b is None else b.address for b in local.buffers()))
        if key in self._known:
            return self._known[key][1]
        known = pc.index_in(local, value_set=self.words)
        if known.null_count:
            self.words = pa.concat_arrays([self.words, local.filter(pc.is_null(known))])
            known = pc.index_in(local, value_set=self.words)
        if len(self.words) > WORDS_MAX:
            self.is_open = False
            return None
        mapping = values_of(known).astype(np.int16) if len(local) else np.zeros(1, np.int16)
        if len(self._known) >= _DICTIONARIES_KEPT:
            del self._known[next(iter(self._known))]
        self._known[key] = local, mapping
        return mapping

    def rank(self) -> Any:
        """Return the sort rank of each code."""
        return values_of(pc.rank(self.words, tiebreaker="dense")).copy()


def order_rows(words: list[Any], count: int) -> Any:
    """Return the sort order of rows, by radix sort if their keys fit in one packed integer."""
    packed, bits = pack(words)
    if packed is None:
        return np.lexsort(words[::-1] or [np.zeros(count)])
    if np.count_nonzero(packed[1:] < packed[:-1]) * _ASCENDING_ROWS_MIN < count:
        return np.argsort(packed, kind="stable")
    return order_of(packed, bits)


def pack(words: list[Any]) -> tuple[Any, int]:
    """Pack the keys into one int64 per row and return it with the number of bits used; None if 63 bits are too few."""
    packed: Any = None
    bits_used = 0
    for word in words:
        low, high = (int(word.min()), int(word.max())) if len(word) else (0, 0)
        bits = (high - low).bit_length()
        if not bits and packed is not None:
            continue
        bits_used += bits
        if bits_used > 63:
            return None, 0
        packed = (word - low) if packed is None else (packed << bits) | (word - low)
    return packed, bits_used


def integers(array: pa.Array) -> Any:
    """Map a column to int64, preserving order. Strings and other long values are mapped to their ranks."""
    if is_rankable(array.type):
        return values_of(pc.rank(storage(array), tiebreaker="dense")).copy()
    if pa.types.is_boolean(array.type):
        return truths(pc.fill_null(array, False)).astype(np.int64)
    if pa.types.is_floating(array.type):
        bits = values_of(array).astype(np.float64).view(np.int64)
        return np.where(bits < 0, np.int64(-(2**63)) - bits - 1, bits)
    return values_of(array).astype(np.int64, copy=False)


def storage(array: pa.Array) -> pa.Array:
    """Return the storage array of an extension array, or any other array unchanged."""
    return array.storage if isinstance(array, pa.ExtensionArray) else array


def is_variable(kind: pa.DataType) -> bool:
    """Return whether a type has variable-length values."""
    return bool(pa.types.is_string(kind) or pa.types.is_binary(kind))


def is_rankable(kind: pa.DataType) -> bool:
    """Return whether a type is sorted by the ranks of its values."""
    return bool(is_variable(kind) or kind == pa.uuid() or pa.types.is_decimal128(kind))
