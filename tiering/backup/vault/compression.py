"""Compress blocks of backup data with zstd, or with snappy followed by zstd, whichever gives less output.

Using both helps with database pages whose rows or index entries differ in little more than a counter. For such pages,
snappy's output is repetitive, and zstd compresses the repeats. An index on a sequence, for example, comes out seven
times smaller than with zstd alone, in half the time. Text and prices come out larger and take longer, so the method is
chosen from a sample of each block.
"""

from __future__ import annotations

import struct
from functools import lru_cache
from typing import cast

import pyarrow as pa

PLAIN, ZSTD, SNAPPY_ZSTD = range(3)
SAMPLE_BYTES = 128 << 10

type Compressed = tuple[int, bytes | memoryview]
"""The compression method and the compressed bytes."""

_INNER = struct.Struct("<I")


def compress(frame: memoryview) -> Compressed:
    """Compress a block of backup data with the method that works best on a sample of it.

    Return the method and the bytes. The block is left uncompressed if compression does not make it smaller.
    """
    sample = frame[len(frame) // 2 :][:SAMPLE_BYTES]
    method = min((_zstd, _snappy_zstd), key=lambda method: len(method(sample)[1]))
    return min((PLAIN, frame), method(frame), key=lambda result: len(result[1]))


def decompress(method: int, body: bytes, size: int, limit: int) -> bytes:
    """Decompress a frame of `size` bytes; raise ValueError if it is damaged or larger than `limit`."""
    if size > limit:
        raise ValueError(f"the frame states {size:,} bytes, but the limit is {limit:,}")
    try:
        if method == PLAIN:
            plain = body
        elif method == ZSTD:
            plain = cast(bytes, _codec("zstd").decompress(body, size, asbytes=True))
        elif method == SNAPPY_ZSTD:
            (inner_size,) = _INNER.unpack_from(body)
            if inner_size > 2 * limit:  # snappy expands its input by at most a sixth
                raise ValueError(
                    f"the frame states {inner_size:,} bytes of snappy data, but the limit is {2 * limit:,}"
                )
            inner = _codec("zstd").decompress(memoryview(body)[_INNER.size :], inner_size)
            plain = cast(bytes, _codec("snappy").decompress(inner, size, asbytes=True))
        else:
            raise ValueError(f"unknown compression method {method}")
    except (OSError, struct.error) as exc:
        raise ValueError(str(exc)) from exc
    if len(plain) != size:
        raise ValueError(f"the frame has {len(plain):,} bytes and states {size:,}")
    return plain


def _zstd(data: memoryview) -> Compressed:
    return ZSTD, _codec("zstd").compress(data, asbytes=True)


def _snappy_zstd(data: memoryview) -> Compressed:
    inner = _codec("snappy").compress(data)
    return SNAPPY_ZSTD, _INNER.pack(len(inner)) + _codec("zstd").compress(inner, asbytes=True)


@lru_cache
def _codec(name: str) -> pa.Codec:
    return pa.Codec(name, compression_level=1 if name == "zstd" else None)
