# mypy: disallow-untyped-defs=False, disallow-untyped-calls=False
"""Split backup data into chunks at boundaries that depend on its content, so that backups can share chunks.

An insertion or deletion moves only one or two chunk boundaries. A rolling hash covers the last 64 bytes, and a boundary
is placed where its top bits are zero. Equal ranges of two streams therefore yield equal chunks at any offset. The
rolling hash's lookup table is derived from a secret, because chunk lengths would otherwise identify known files.

Source: gear hashing, as in W. Xia et al., "FastCDC" (2016).
"""

from __future__ import annotations

import hashlib
from collections.abc import Iterable, Iterator

import numpy as np
from numba import uint64

from tiering.stores.native.compiled import compiled

CHUNK_BYTES_MIN = 256 << 10
CHUNK_BYTES_MAX = 8 << 20
CHUNK_BITS = 20  # on average 1 MiB above the minimum
_WINDOW = 64
_MASK = ((1 << CHUNK_BITS) - 1) << (64 - CHUNK_BITS)


@compiled
def _find_cut(data, gear, min_length, mask):
    """Return the length of the first chunk, or of all the data if it has no boundary."""
    rolling_hash = uint64(0)
    for offset in range(max(0, min_length - _WINDOW), data.size):
        rolling_hash = (rolling_hash << uint64(1)) + gear[data[offset]]
        if offset >= min_length and (rolling_hash & mask) == uint64(0):
            return offset + 1
    return data.size


def gear_table(secret: bytes) -> np.ndarray:
    """Derive from a secret the 256 random numbers that the rolling hash for content-defined chunking uses."""
    return np.frombuffer(hashlib.shake_256(secret).digest(256 * 8), dtype="<u8").astype(np.uint64)


def split_chunks(blocks: Iterable[bytes], gear: np.ndarray) -> Iterator[bytes]:
    """Split a stream into chunks."""
    buffer = bytearray()
    for block in blocks:
        buffer += block
        while len(buffer) >= CHUNK_BYTES_MAX:
            yield _pop_chunk(buffer, gear)
    while buffer:
        yield _pop_chunk(buffer, gear)


def _pop_chunk(buffer: bytearray, gear: np.ndarray) -> bytes:
    head = np.frombuffer(bytes(buffer[:CHUNK_BYTES_MAX]), dtype=np.uint8)
    length = int(_find_cut(head, gear, CHUNK_BYTES_MIN, np.uint64(_MASK)))
    chunk = bytes(buffer[:length])
    del buffer[:length]
    return chunk
