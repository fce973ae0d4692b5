"""Compress the frames of the vault: by zstd, or by snappy and then zstd, whichever makes less of a frame.

Why twice: in pages whose rows or index entries differ by little but a counter, the short words that snappy makes of
them repeat, and zstd finds that. The index of a sequence becomes a seventh of what zstd alone makes of it, in half the
time; texts and prices become larger, and slower. So it is tried on a sample.
"""

from __future__ import annotations

import struct
from functools import lru_cache
from typing import TypeAlias, cast

import pyarrow as pa

PLAIN, ONCE, TWICE = range(3)
SAMPLE_BYTES = 128 << 10

Packed: TypeAlias = tuple[int, bytes | memoryview]
"""How something is packed, and what has become of it."""

_INNER = struct.Struct("<I")


def pack(frame: memoryview) -> Packed:
    """Pack a frame as suits its middle, or not at all where that makes it no smaller."""
    sample = frame[len(frame) // 2 :][:SAMPLE_BYTES]
    way = min((_once, _twice), key=lambda way: len(way(sample)[1]))
    return min((PLAIN, frame), way(frame), key=lambda packed: len(packed[1]))


def unpack(way: int, body: bytes, size: int, most: int) -> bytes:
    """Return the `size` bytes that were packed. A frame has `most` at most.

    Raises:
        ValueError: it is too much, or not what is there.
    """
    if size > most:
        raise ValueError(f"it states {size:,} bytes, where {most:,} are the most")
    try:
        if way == PLAIN:
            plain = body
        elif way == ONCE:
            plain = cast(bytes, _codec("zstd").decompress(body, size, asbytes=True))
        elif way == TWICE:
            (inner_size,) = _INNER.unpack_from(body)
            if inner_size > 2 * most:  # snappy makes a frame larger by a sixth at most
                raise ValueError(f"it states {inner_size:,} bytes packed once, where {2 * most:,} are the most")
            inner = _codec("zstd").decompress(memoryview(body)[_INNER.size :], inner_size)
            plain = cast(bytes, _codec("snappy").decompress(inner, size, asbytes=True))
        else:
            raise ValueError(f"packed in a way that is not known: {way}")
    except (OSError, struct.error) as exc:
        raise ValueError(str(exc)) from exc
    if len(plain) != size:
        raise ValueError(f"it has {len(plain):,} bytes and states {size:,}")
    return plain


def _once(data: memoryview) -> Packed:
    return ONCE, _codec("zstd").compress(data, asbytes=True)


def _twice(data: memoryview) -> Packed:
    inner = _codec("snappy").compress(data)
    return TWICE, _INNER.pack(len(inner)) + _codec("zstd").compress(inner, asbytes=True)


@lru_cache
def _codec(name: str) -> pa.Codec:
    return pa.Codec(name, compression_level=1 if name == "zstd" else None)
