# mypy: disallow-untyped-defs=False, disallow-untyped-calls=False
"""Numba kernels for sorting: radix sort, counting sort and gather.

A radix sort of packed 63-bit keys is about six times as fast as a comparison sort.
"""

from __future__ import annotations

import numpy as np

from tiering.stores.native.compiled import compiled, compiled_allocating

_BITS = 11


@compiled_allocating
def radix_argsort(keys, bits):
    """Return the stable sort order of non-negative int64 keys below 2**bits."""
    size = 1 << _BITS
    passes = max(1, (bits + _BITS - 1) // _BITS)
    counts = np.zeros((passes, size), np.uint32)
    for key in keys:
        for p in range(passes):
            counts[p, (key >> (p * _BITS)) & (size - 1)] += np.uint32(1)
    order = np.arange(keys.size).astype(np.uint32)
    spare_order = np.empty_like(order)
    sorted_keys = keys.copy()
    spare_keys = np.empty_like(keys)
    for p in range(passes):
        offset = np.uint32(0)
        is_constant = False
        for digit in range(size):
            count = counts[p, digit]
            is_constant = is_constant or count == keys.size
            counts[p, digit] = offset
            offset += count
        if is_constant:
            continue
        for i in range(keys.size):
            key = sorted_keys[i]
            digit = (key >> (p * _BITS)) & (size - 1)
            place = counts[p, digit]
            counts[p, digit] = place + np.uint32(1)
            spare_keys[place] = key
            spare_order[place] = order[i]
        order, spare_order = spare_order, order
        sorted_keys, spare_keys = spare_keys, sorted_keys
    return order


@compiled
def translate_codes(batch_codes, validity, mapping, codes, counts):
    """Convert a batch's dictionary indices to shared ones in `codes`, and count each value's occurrences in `counts`.

    A null becomes -1. The count for the index `i` is at `counts[i + 1]`.
    """
    for i in range(batch_codes.size):
        code = np.int64(-1)
        if validity.size == 0 or validity[i]:
            code = np.int64(mapping[batch_codes[i]])
        codes[i] = code
        counts[code + 1] += 1


@compiled_allocating
def order_by_word(codes, ranks, order, ends):
    """Sort rows by a dictionary-encoded text column, using a stable counting sort.

    The row order is written to `order`, and the position at which each distinct value ends is written to `ends`.
    """
    starts = np.zeros(ends.size + 1, np.int64)
    for code in codes:
        starts[ranks[code + 1] + 1] += 1
    for i in range(ends.size):
        starts[i + 1] += starts[i]
        ends[i] = starts[i + 1]
    for i in range(codes.size):
        place = ranks[codes[i] + 1]
        order[starts[place]] = i
        starts[place] += 1


@compiled_allocating
def code_ranks(codes, ranks, low):
    """Map each dictionary index in `codes` to its value's position in sorted order, minus `low`."""
    row_ranks = np.empty(codes.size, np.int64)
    for i in range(codes.size):
        row_ranks[i] = ranks[codes[i] + 1] - low
    return row_ranks


@compiled
def gather_values(values, order, target):
    """Copy the values to `target` in the given order."""
    for i in range(order.size):
        target[i] = values[order[i]]
