"""The small ranges that an archiver has just stored. Merging them from memory saves one download for each."""

from __future__ import annotations

import threading
from collections import OrderedDict

RANGE_BYTES_MAX = 1 << 20
SIZE_BYTES_MAX = 64 << 20
"""The WAL between two merges, at up to about 3 MB/s."""

COUNT_MAX = 10_000


class RecentRanges:
    """The contents of the newest small ranges, by their names in the vault. Thread-safe."""

    def __init__(self, size_bytes_max: int = SIZE_BYTES_MAX) -> None:
        self._contents: OrderedDict[str, bytes] = OrderedDict()
        self._free_bytes = size_bytes_max
        self._lock = threading.Lock()

    def add(self, name: str, data: bytes) -> None:
        """Keep a range that the vault has stored, if it is small."""
        with self._lock:
            if len(data) > RANGE_BYTES_MAX or name in self._contents:
                return
            self._contents[name] = data
            self._free_bytes -= len(data)
            while self._free_bytes < 0 or len(self._contents) > COUNT_MAX:
                self._free_bytes += len(self._contents.popitem(last=False)[1])

    def pop(self, name: str) -> bytes:
        """Remove and return a range's contents; empty if it has to be read from the vault."""
        with self._lock:
            data = self._contents.pop(name, b"")
            self._free_bytes += len(data)
            return data
