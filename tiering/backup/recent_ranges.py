"""The small ranges that an archiver has just stored. Merging them from memory saves one download for each."""

from __future__ import annotations

import threading

RANGE_BYTES_MAX = 32 << 10
COUNT_MAX = 256


class RecentRanges:
    """The contents of the newest small ranges, by their names in the vault: at most 8 MiB. Thread-safe."""

    def __init__(self) -> None:
        self._contents: dict[str, bytes] = {}
        self._lock = threading.Lock()

    def add(self, name: str, data: bytes) -> None:
        """Keep a range that the vault has stored, if it is small."""
        if len(data) > RANGE_BYTES_MAX:
            return
        with self._lock:
            self._contents[name] = data
            if len(self._contents) > COUNT_MAX:
                del self._contents[next(iter(self._contents))]

    def pop(self, name: str) -> bytes | None:
        """Remove and return a range's contents; None if it has to be read from the vault."""
        with self._lock:
            return self._contents.pop(name, None)
