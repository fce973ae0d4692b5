"""Cache the small WAL or oplog ranges that an archiver has just uploaded, so that merging needs no downloads."""

from __future__ import annotations

import threading
from collections import OrderedDict

RANGE_BYTES_MAX = 1 << 20
SIZE_BYTES_MAX = 64 << 20
"""The default cache size: enough for the WAL written between two merges, at up to about 3 MB/s."""

COUNT_MAX = 10_000


class RecentRanges:
    """A bounded, thread-safe cache of recently uploaded pieces of WAL or oplog, keyed by object name."""

    def __init__(self, size_bytes_max: int = SIZE_BYTES_MAX) -> None:
        self._contents: OrderedDict[str, bytes] = OrderedDict()
        self._free_bytes = size_bytes_max
        self._lock = threading.Lock()

    def add(self, name: str, data: bytes) -> None:
        """Cache an uploaded range if it is small, evicting the oldest ranges as needed."""
        with self._lock:
            if len(data) > RANGE_BYTES_MAX or name in self._contents:
                return
            self._contents[name] = data
            self._free_bytes -= len(data)
            while self._free_bytes < 0 or len(self._contents) > COUNT_MAX:
                self._free_bytes += len(self._contents.popitem(last=False)[1])

    def pop(self, name: str) -> bytes:
        """Remove a range from the cache and return its bytes, or empty bytes if it is not cached."""
        with self._lock:
            data = self._contents.pop(name, b"")
            self._free_bytes += len(data)
            return data
