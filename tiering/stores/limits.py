"""Hold what stored bytes say of themselves to limits: sizes, counts and depths are judged before memory is taken.

Whoever can write into a bucket, a cache or a disk can state any number there. The limits lie well above what is stored
in practice; docs/reference/limits.md lists them. Does not: know a format that only one store has; its reader does.
"""

from __future__ import annotations

import io
import json
import zlib
from typing import IO, Any, Protocol, cast

from tiering.errors import CorruptCopy

STORED_BYTES_MAX = 1 << 30
"""Of an object that is read into memory as it is: nothing that is written that way comes near."""

PLAIN_BYTES_MAX = 72 << 20
"""What any object may become when it is unpacked, however small it is stored."""

RECORD_RATIO_MAX, LOG_RATIO_MAX = 16, 256
"""How many times its stored size something large may have: names and hashes pack badly, logs and columns well."""

JSON_VALUES_MAX, JSON_BYTES_PER_VALUE = 1_000_000, 16
"""A value takes up to 80 bytes of memory: a text has so many at most, or one in so many of its bytes."""

_PACKED_BYTES = 16 << 10
"""Unpacked at a time: deflate makes a thousand times as much of it at most."""

NESTED_MAX = 4_000_000
"""Lists and maps in a packed value; an empty one is a byte there, and 64 in memory."""


class _Fetched(Protocol):
    def fetch(self, key: str, file: IO[bytes]) -> None: ...


class _Bounded:
    """A file to write to that refuses to grow beyond a limit."""

    def __init__(self, file: IO[bytes], subject: str, most: int) -> None:
        self._file, self._subject, self._most, self._size = file, subject, most, 0

    def write(self, data: Any) -> int:
        """Write as files do; CorruptCopy where that would be too much."""
        self._size += memoryview(data).nbytes
        if self._size > self._most:
            raise too_much("fetch", self._subject, "bytes and more", self._size, self._most)
        return self._file.write(data)


def too_much(operation: str, subject: str, what: str, stated: int, most: int, hint: str = "") -> CorruptCopy:
    """Make the error that refuses a stated number."""
    cause = f"it states {stated:,} {what}, where {most:,} are the most: it is damaged or forged"
    return CorruptCopy(operation, subject, cause, hint or "Take another copy of it. Limits: docs/reference/limits.md.")


def fetch_bytes(objects: _Fetched, key: str, most: int = STORED_BYTES_MAX) -> bytes:
    """Read an object into memory; CorruptCopy where it is larger than that."""
    file = io.BytesIO()
    fetch_into(objects, key, file, most)
    return file.getvalue()


def fetch_into(objects: _Fetched, key: str, file: IO[bytes], most: int) -> None:
    """Read an object into a file; CorruptCopy where it is larger than that."""
    objects.fetch(key, cast(IO[bytes], _Bounded(file, key, most)))


def plain_limit(stored_bytes: int, ratio: int, least: int = PLAIN_BYTES_MAX) -> int:
    """Say how large something may be unpacked: some megabytes in any case, beyond that in proportion to its bytes."""
    return max(least, min(ratio * stored_bytes, STORED_BYTES_MAX))


def parse_json(data: bytes, operation: str, subject: str, hint: str = "") -> Any:
    """Parse a stored JSON text.

    Raises:
        CorruptCopy: it is none, is nested too deeply, or has more values than a text of its size has.
    """
    count = sum(data.count(mark) for mark in (b",", b"[", b"{"))
    most = max(JSON_VALUES_MAX, len(data) // JSON_BYTES_PER_VALUE)
    if count > most:
        raise too_much(operation, subject, "values", count, most, hint)
    try:
        return json.loads(data)
    except (ValueError, RecursionError) as exc:
        raise CorruptCopy(operation, subject, f"it is not understood: {exc}", hint) from exc


def gunzip(data: bytes, most: int, subject: str, hint: str = "") -> bytes:
    """Unpack what `gzip.compress` made.

    Raises:
        CorruptCopy: it is something else, or becomes larger than that.
    """
    inflating, plain = zlib.decompressobj(16 + zlib.MAX_WBITS), io.BytesIO()
    for begin in range(0, len(data), _PACKED_BYTES):
        try:
            plain.write(inflating.decompress(data[begin : begin + _PACKED_BYTES]))
        except zlib.error as exc:
            raise CorruptCopy("unpack", subject, str(exc), hint) from exc
        if plain.tell() > most:
            raise too_much("unpack", subject, "bytes and more", plain.tell(), most, hint)
    if not inflating.eof or inflating.unused_data:
        cause = "there are bytes behind its end" if inflating.eof else "it ends in the middle"
        raise CorruptCopy("unpack", subject, cause, hint)
    return plain.getvalue()


_CONTAINERS = bytes(range(0x80, 0xA0))
"""The first bytes of short maps and lists in msgpack. Source: https://github.com/msgpack/msgpack/blob/master/spec.md"""


def check_nested(packed: bytes) -> None:
    """See that a msgpack value does not consist of empty lists. Of long ones msgpack believes no length by itself.

    Raises:
        ValueError: it may.
    """
    if len(packed) > NESTED_MAX and len(packed) - len(packed.translate(None, _CONTAINERS)) > NESTED_MAX:
        raise ValueError(f"more than {NESTED_MAX:,} lists and maps")
