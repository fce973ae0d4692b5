"""A compact set of non-negative integers that uses one bit per possible value."""

from __future__ import annotations

from typing import Any

import numpy as np
import pyarrow as pa

from tiering.stores.arrow.buffers import boolean_array


class BitSet:
    """A set of integers below `limit`, stored as a bitmap. The methods take NumPy arrays of integers."""

    def __init__(self, limit: int) -> None:
        self._bytes = np.zeros(limit // 8 + 1, np.uint8)

    def __bool__(self) -> bool:
        return bool(self._bytes.any())

    def add(self, numbers: Any) -> None:
        """Add numbers, which may repeat."""
        np.bitwise_or.at(self._bytes, numbers >> 3, (1 << (numbers & 7)).astype(np.uint8))

    def mask(self, numbers: Any) -> pa.BooleanArray:
        """Return a boolean array that says, for each of the numbers, whether it is in the set."""
        return boolean_array((self._bytes[numbers >> 3] >> (numbers & 7)) & 1)
