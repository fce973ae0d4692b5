"""Limits that protect Tiering from damaged or malicious stored data that would use too much memory.

Stored data declares its own sizes, counts and nesting, and anyone who can write to a bucket, cache or disk can forge
those values. They are therefore checked before memory is allocated. The limits are far above what real data needs, and
are listed in docs/reference/limits.md. A format that is specific to one storage system is checked by that format's own
reader.
"""

from __future__ import annotations

import io
import json
import zlib
from typing import IO, Any, Protocol, cast

from tiering.errors import CorruptCopy

STORED_BYTES_MAX = 1 << 30
"""Maximum size of an object that is read into memory whole; far above anything written that way."""

PLAIN_BYTES_MAX = 72 << 20
"""Decompressed size that is allowed at any compression ratio."""

RECORD_RATIO_MAX = 16
LOG_RATIO_MAX = 256
"""The highest compression ratio accepted for large logs and columns, which compress better than names and hashes."""

JSON_VALUES_MAX = 1_000_000
JSON_BYTES_PER_VALUE = 16
"""A JSON text may contain `JSON_VALUES_MAX` values or one per `JSON_BYTES_PER_VALUE` bytes, whichever is more.

The count is limited because each parsed value takes up to 80 bytes of memory.
"""

_CHUNK_BYTES = 16 << 10
"""How many compressed bytes are decompressed at a time. Deflate can expand them about a thousandfold."""

NESTED_MAX = 4_000_000
"""Maximum lists and maps in a msgpack value. An empty one takes one byte encoded and 64 in memory."""


class _ObjectSource(Protocol):
    def fetch(self, key: str, file: IO[bytes]) -> None: ...


class _BoundedFile:
    """An output file with a size limit."""

    def __init__(self, file: IO[bytes], subject: str, limit: int) -> None:
        self._file = file
        self._subject = subject
        self._most = limit
        self._size = 0

    def write(self, data: Any) -> int:
        """Write to the file; CorruptCopy if that would exceed the limit."""
        self._size += memoryview(data).nbytes
        if self._size > self._most:
            raise over_limit_error("fetch", self._subject, "bytes or more", self._size, self._most)
        return self._file.write(data)


def over_limit_error(
    operation: str, subject: str, quantity: str, declared: int, limit: int, hint: str = ""
) -> CorruptCopy:
    """Return the error for a declared size or count that exceeds its limit."""
    cause = f"the data declares {declared:,} {quantity}, above the limit of {limit:,}, so it is damaged or forged"
    return CorruptCopy(
        operation, subject, cause, hint or "Use another copy of the data. For the limits, see docs/reference/limits.md."
    )


def fetch_bytes(objects: _ObjectSource, key: str, limit: int = STORED_BYTES_MAX) -> bytes:
    """Read an object into memory; CorruptCopy if it is larger than `limit`."""
    file = io.BytesIO()
    fetch_into(objects, key, file, limit)
    return file.getvalue()


def fetch_into(objects: _ObjectSource, key: str, file: IO[bytes], limit: int) -> None:
    """Read an object into a file; CorruptCopy if it is larger than `limit`."""
    objects.fetch(key, cast(IO[bytes], _BoundedFile(file, key, limit)))


def decompressed_limit(stored_bytes: int, ratio: int, minimum: int = PLAIN_BYTES_MAX) -> int:
    """Return the maximum decompressed size: at least `minimum`, and beyond that proportional to the stored size."""
    return max(minimum, min(ratio * stored_bytes, STORED_BYTES_MAX))


def parse_json(data: bytes, operation: str, subject: str, hint: str = "") -> Any:
    """Parse stored JSON.

    Raises:
        CorruptCopy: it is invalid, is nested too deeply, or has too many values for its size.
    """
    count = sum(data.count(mark) for mark in (b",", b"[", b"{"))
    limit = max(JSON_VALUES_MAX, len(data) // JSON_BYTES_PER_VALUE)
    if count > limit:
        raise over_limit_error(operation, subject, "values", count, limit, hint)
    try:
        return json.loads(data)
    except (ValueError, RecursionError) as exc:
        raise CorruptCopy(operation, subject, f"the stored data is not valid JSON: {exc}", hint) from exc


def gunzip(data: bytes, limit: int, subject: str, hint: str = "") -> bytes:
    """Decompress the output of `gzip.compress`.

    Raises:
        CorruptCopy: the data is not valid gzip, or expands to more than `limit` bytes.
    """
    decompressor = zlib.decompressobj(16 + zlib.MAX_WBITS)
    output = io.BytesIO()
    for begin in range(0, len(data), _CHUNK_BYTES):
        try:
            output.write(decompressor.decompress(data[begin : begin + _CHUNK_BYTES]))
        except zlib.error as exc:
            raise CorruptCopy("decompress", subject, str(exc), hint) from exc
        if output.tell() > limit:
            raise over_limit_error("decompress", subject, "bytes or more", output.tell(), limit, hint)
    if not decompressor.eof or decompressor.unused_data:
        cause = (
            "the gzip data is followed by unexpected trailing bytes"
            if decompressor.eof
            else "the gzip data is truncated"
        )
        raise CorruptCopy("decompress", subject, cause, hint)
    return output.getvalue()


_CONTAINERS = bytes(range(0x80, 0xA0))
"""Type bytes of msgpack's fixmap and fixarray. Source: https://github.com/msgpack/msgpack/blob/master/spec.md"""


def check_msgpack_nesting(encoded: bytes) -> None:
    """Reject a msgpack value that may contain so many small lists and maps that decoding it would exhaust memory.

    Raises:
        ValueError: the value may contain more than NESTED_MAX lists and maps.
    """
    if len(encoded) > NESTED_MAX and len(encoded) - len(encoded.translate(None, _CONTAINERS)) > NESTED_MAX:
        raise ValueError(f"more than {NESTED_MAX:,} lists and maps")
