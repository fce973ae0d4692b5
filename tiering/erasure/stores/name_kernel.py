# mypy: disallow-untyped-defs=False, disallow-untyped-calls=False
"""Search a byte array for many strings in a single pass. Erasures use this to scan data for people's IDs.

For speed, only every `stride`-th position is examined. A hash table tells whether the few bytes at that position (a
gram) could be part of a search string, and at which offset. A trie then confirms the match.

The alternatives are slower: `bytes.find` needs one pass per string and holds the GIL, and an alternation in `re` is
slower still.
"""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np
from numba import uint64
from numpy.typing import NDArray

from tiering.stores.native.compiled import compiled
from tiering.stores.native.memory import load_u8, load_u64

_MULTIPLIER = 0x9E3779B97F4A7C15
_STRIDE_MAX = 16
"""The largest step between examined positions, since a 16-bit hash table entry needs one bit per offset."""


class NameIndex:
    """An index for finding many distinct, non-empty byte strings in one pass over the data. It is thread-safe."""

    def __init__(self, names: Sequence[bytes]) -> None:
        shortest = min(map(len, names))
        gram_bytes = min(shortest, 8, max(4, shortest // 2))
        stride = min(_STRIDE_MAX, shortest - gram_bytes + 1)
        hash_bits = min(20, (len(names) * stride).bit_length() + 9)
        offsets = np.zeros(1 << hash_bits, np.uint16)
        for name in names:
            for offset in range(stride):
                gram = int.from_bytes(name[offset : offset + gram_bytes], "little")
                offsets[gram * _MULTIPLIER % (1 << 64) >> (64 - hash_bits)] |= 1 << offset
        self._tables = (gram_bytes, stride, hash_bits, offsets, *_build_trie(names))

    def find(self, data: NDArray[np.uint8]) -> NDArray[np.int64]:
        """Search a contiguous byte array, and return a row (byte offset, index of the name) for each occurrence."""
        capacity = 256
        while True:
            matches = np.empty((capacity, 2), np.int64)
            count = find_names(data.ctypes.data, len(data), *self._tables, matches)
            if count <= capacity:
                return matches[:count]
            capacity = count


def _build_trie(names: Sequence[bytes]) -> tuple[NDArray[np.int32], ...]:
    """Build a trie of the names as three arrays.

    They map a byte to a column, a node and a column to a child node, and a node to the name that ends there.
    """
    alphabet = sorted(set(b"".join(names)))
    columns = np.zeros(256, np.int32)
    columns[alphabet] = range(1, len(alphabet) + 1)
    children = np.zeros((sum(map(len, names)) + 1, len(alphabet) + 1), np.int32)
    name_numbers = np.full(len(children), -1, np.int32)
    last_node = 0
    for number, name in enumerate(names):
        node = 0
        for byte in name:
            if not children[node, columns[byte]]:
                last_node += 1
                children[node, columns[byte]] = last_node
            node = children[node, columns[byte]]
        name_numbers[node] = number
    return columns, children, name_numbers


@compiled
def _skip_to_gram(address, size, position, stride, gram_mask, shift, offsets):
    """Advance to the next position whose bytes may be a fragment (gram) of a name.

    Return that position, and a bit mask of the offsets at which the fragment may occur within a name.
    """
    while position <= size - 8:
        candidates = offsets[(load_u64(address + position) & gram_mask) * uint64(_MULTIPLIER) >> shift]
        if candidates:
            return position, np.int64(candidates)
        position += stride
    return position, (1 << stride) - 1  # near the end, where a word cannot be loaded


@compiled
def find_names(address, size, gram_bytes, stride, hash_bits, offsets, columns, children, name_numbers, matches):
    """Search the `size` bytes at `address` for all indexed names, and return the number of occurrences.

    The byte offset and name index of each occurrence are written to `matches`, until that array is full.
    """
    gram_mask = ~uint64(0) >> uint64(64 - 8 * gram_bytes)
    shift = uint64(64 - hash_bits)
    count = 0
    position = 0
    while position < size:
        position, candidates = _skip_to_gram(address, size, position, stride, gram_mask, shift, offsets)
        start = position
        position += stride
        while candidates and start >= 0:
            if candidates & 1:
                node = 0
                for cursor in range(start, size):
                    node = children[node, columns[load_u8(address + cursor)]]
                    if node == 0:
                        break
                    if name_numbers[node] >= 0:
                        if count < len(matches):
                            matches[count, 0] = start
                            matches[count, 1] = name_numbers[node]
                        count += 1
            candidates >>= 1
            start -= 1
    return count
