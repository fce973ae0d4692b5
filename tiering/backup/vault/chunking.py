# mypy: disallow-untyped-defs=False, disallow-untyped-calls=False
"""Content-defined chunking: an insertion or deletion moves only one or two chunk boundaries.

A rolling hash covers the last 64 bytes, and a boundary is placed where its top bits are zero. Equal ranges of two
streams therefore yield equal chunks at any offset. The hash table is derived from a secret, because chunk lengths would
otherwise identify known files.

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
def _find_cut(data, gear, least, mask):
    """Return the length of the first chunk, or of all the data if it has no boundary."""
    rolled = uint64(0)
    for at in range(max(0, least - _WINDOW), data.size):
        rolled = (rolled << uint64(1)) + gear[data[at]]
        if at >= least and (rolled & mask) == uint64(0):
            return at + 1
    return data.size


def gear_of(secret: bytes) -> np.ndarray:
    """Derive the gear table from a secret."""
    return np.frombuffer(hashlib.shake_256(secret).digest(256 * 8), dtype="<u8").astype(np.uint64)


def cut(blocks: Iterable[bytes], gear: np.ndarray) -> Iterator[bytes]:
    """Split a stream into chunks."""
    held = bytearray()
    for block in blocks:
        held += block
        while len(held) >= CHUNK_BYTES_MAX:
            yield _take(held, gear)
    while held:
        yield _take(held, gear)


def _take(held: bytearray, gear: np.ndarray) -> bytes:
    head = np.frombuffer(bytes(held[:CHUNK_BYTES_MAX]), dtype=np.uint8)
    length = int(_find_cut(head, gear, CHUNK_BYTES_MIN, np.uint64(_MASK)))
    chunk = bytes(held[:length])
    del held[:length]
    return chunk
