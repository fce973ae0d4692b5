"""Compute checksums of a file's blocks, with which a part of the file can be checked without reading the rest."""

from __future__ import annotations

import hashlib
import zlib
from collections.abc import Buffer

BLOCK_BYTES_MIN = 64 << 10
_BLOCK_BYTES_MAX = 1 << 20
_BLOCK_COUNT = 1024
CHECKSUM_BYTES = 4


def block_bytes(file_bytes: int) -> int:
    """Return the size of a file's blocks. The stored checksums depend on this rule."""
    size = BLOCK_BYTES_MIN
    while size < _BLOCK_BYTES_MAX and size * _BLOCK_COUNT < file_bytes:
        size *= 2
    return size


def checksum_blocks(data: Buffer, block_size: int) -> bytes:
    """Return the concatenated CRC-32s of the blocks of `data`. The last block may be shorter."""
    view = memoryview(data)
    blocks = (view[begin : begin + block_size] for begin in range(0, len(view), block_size))
    return b"".join(zlib.crc32(block).to_bytes(CHECKSUM_BYTES) for block in blocks)


class FileSummary:
    """An output file that keeps only the size, the SHA-256 and the block checksums of what is written to it."""

    def __init__(self, expected_bytes: int) -> None:
        self.size_bytes = 0
        self._block_size = block_bytes(expected_bytes)
        self._digest = hashlib.sha256()
        self._checksums = bytearray()
        self._pending = bytearray()

    def write(self, data: bytes) -> int:
        """Add the next bytes of the file."""
        self.size_bytes += len(data)
        self._digest.update(data)
        self._pending += data
        whole_bytes = len(self._pending) // self._block_size * self._block_size
        self._checksums += checksum_blocks(self._pending[:whole_bytes], self._block_size)
        del self._pending[:whole_bytes]
        return len(data)

    @property
    def sha256(self) -> str:
        """The file's SHA-256, in hex."""
        return self._digest.hexdigest()

    @property
    def checksums(self) -> bytes:
        """The checksums of all blocks."""
        return bytes(self._checksums) + checksum_blocks(self._pending, self._block_size)
