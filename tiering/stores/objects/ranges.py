"""Present a remote object as a seekable file that fetches only the ranges that are read."""

from __future__ import annotations

import io
from collections.abc import Callable
from typing import Any

READ_AHEAD_BYTES = 1 << 20


class RangedReader(io.RawIOBase):
    """A read-only file of `size` bytes. `fill(view, begin)` fills a buffer with the bytes from an offset, or raises."""

    def __init__(self, size: int, fill: Callable[[memoryview, int], None]) -> None:
        super().__init__()
        self._size = size
        self._fill = fill
        self._position = 0

    def readable(self) -> bool:
        """Return True."""
        return True

    def seekable(self) -> bool:
        """Return True."""
        return True

    def tell(self) -> int:
        """Return the position."""
        return self._position

    def seek(self, offset: int, whence: int = io.SEEK_SET) -> int:
        """Change the position, without a request."""
        base = {io.SEEK_SET: 0, io.SEEK_CUR: self._position, io.SEEK_END: self._size}[whence]
        if base + offset < 0:
            raise ValueError(f"negative position {base + offset}")
        self._position = base + offset
        return self._position

    def readall(self) -> bytes:
        """Read the rest at once. The inherited method would request 8 KiB at a time."""
        data = bytearray(max(0, self._size - self._position))
        self.readinto(data)
        return bytes(data)

    def readinto(self, buffer: Any) -> int:
        """Fill a buffer, up to the end of the file. After an error the position is unchanged."""
        view = memoryview(buffer).cast("B")
        length = max(0, min(len(view), self._size - self._position))
        if length:
            self._fill(view[:length], self._position)
        self._position += length
        return length
