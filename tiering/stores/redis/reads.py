"""The log of reads, in transit: a short Redis stream of what clients read each minute, until somebody keeps it.

An entry says how often which key was read by which reader. It is msgpack, data and never code; the stream forgets its
oldest entries beyond ENTRIES_MAX, and losing all of it loses no data: a model then knows less.
Does not: know people. A reader is a random number, whose meaning stands under `reader:{user_id}` in Redis alone.
"""

from __future__ import annotations

import zlib
from collections.abc import Mapping
from dataclasses import dataclass
from datetime import timedelta

import msgpack

from tiering import errors
from tiering.stores.limits import check_nested, fetch_bytes, parse_json
from tiering.stores.objects.s3 import S3Objects
from tiering.stores.redis.heat import HeatCounters

STREAM = "tiering:reads"
ENTRIES_MAX = 5000
"""An hour of eighty clients. With mostly 3 kB each, and 30 kB at most, some megabytes of Redis."""

LOG_PREFIX, MODEL_PREFIX = "reads/", "preload/"
"""Where the log is kept, and what was learned from it, in the lake's bucket; for KEPT, then the sweep comes."""

KEPT = timedelta(days=60)
MANIFEST_BYTES_MAX = 1 << 20
AT_ONCE = 1000
FIELD = "reads"
_UNPACKED_BYTES_MAX = 16 << 20


@dataclass(frozen=True, slots=True)
class Minute:
    """What one client read within a minute: columns of equal length.

    Attributes:
        entry: the name of the entry in the stream; in order of time.
        at: when it was shipped, in seconds since 1970.
    """

    entry: str
    at: int
    keys: tuple[str, ...]
    readers: tuple[int, ...]
    counts: tuple[int, ...]


def pack(at: int, reads: Mapping[tuple[str, int], int]) -> bytes:
    """Write an entry from (key, reader) → reads."""
    keys, readers = zip(*reads, strict=True) if reads else ((), ())
    return zlib.compress(msgpack.packb((at, keys, readers, tuple(reads.values()))), 1)


def unpack(entry: str, packed: bytes) -> Minute:
    """Read an entry; CorruptCopy where somebody else wrote it."""
    try:
        plain = zlib.decompressobj().decompress(packed, _UNPACKED_BYTES_MAX)
        check_nested(plain)
        at, *columns = msgpack.unpackb(plain)
        keys, readers, counts = map(tuple, columns)
        if not len(keys) == len(readers) == len(counts):
            raise ValueError("columns of different lengths")
        return Minute(entry, int(at), tuple(map(str, keys)), tuple(map(int, readers)), tuple(map(int, counts)))
    except (zlib.error, ValueError, TypeError, OverflowError, msgpack.UnpackException) as exc:
        raise errors.CorruptCopy("read", f"{STREAM} {entry}", str(exc) or type(exc).__name__) from exc


def waiting(redis: HeatCounters) -> list[tuple[str, bytes]]:
    """List what nobody has kept yet, the oldest first, AT_ONCE at most; nothing where there is no Redis.

    Raises:
        StoreUnavailable: Redis does not answer.
    """
    if redis.url is None:
        return []
    with redis.asking("read", STREAM) as client:
        entries = client.xrange(STREAM, count=AT_ONCE)
    return [(entry.decode(), fields.get(FIELD.encode(), b"")) for entry, fields in entries]


def forget(redis: HeatCounters, last: str) -> None:
    """Drop the entries up to this one: they are kept elsewhere."""
    milliseconds, _, number = last.partition("-")
    with redis.asking("trim", STREAM) as client:
        client.xtrim(STREAM, minid=f"{milliseconds}-{int(number) + 1}", approximate=False)


def model_objects(objects: S3Objects) -> set[str]:
    """List the newest preload manifest and the objects that it refers to. The sweep keeps them, however old.

    Raises:
        CorruptCopy: the manifest cannot be read.
    """
    keys = [stat.key for stat in objects.list(f"{MODEL_PREFIX}manifest-")]
    if not keys:
        return set()
    location, hint = objects.location(keys[-1]), "`tiering preload train` writes a new one."
    match parse_json(fetch_bytes(objects, keys[-1], MANIFEST_BYTES_MAX), "load", location, hint):
        case {"model": str(model), "habits": str(habits)}:
            return {keys[-1], model, habits}
    raise errors.CorruptCopy("load", location, "not a preload manifest", hint)
