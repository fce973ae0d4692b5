"""Buffer a log of the clients' cache reads in a Redis stream until the log is collected.

The log is training data for the model that predicts what to preload into the cache. Losing the log has no other effect.
Each client adds one entry per minute, which counts the reads by cache key and reader. Entries are encoded in msgpack,
which cannot carry code, and the stream is trimmed to `ENTRIES_MAX` entries. A reader is identified by a random number.
Only the Redis key `reader:{user_id}` links that number to a user.
"""

from __future__ import annotations

import zlib
from collections.abc import Mapping
from dataclasses import dataclass
from datetime import timedelta
from typing import TYPE_CHECKING

import msgpack

from tiering import errors
from tiering.stores.limits import check_msgpack_nesting, fetch_bytes, parse_json
from tiering.stores.redis.heat import HeatCounters

if TYPE_CHECKING:
    from tiering.stores.ports import Bucket


STREAM = "tiering:reads"
ENTRIES_MAX = 5000
"""The maximum length of the stream, enough for 80 clients for one hour.

Entries are typically 3 kB and at most 30 kB.
"""

LOG_PREFIX = "reads/"
MODEL_PREFIX = "preload/"
"""The key prefixes, in the cold tier's bucket, of the log of cache reads and of the models that preload the cache.

The cleanup job deletes objects under them that are older than `LOG_RETENTION`.
"""

LOG_RETENTION = timedelta(days=60)
MANIFEST_BYTES_MAX = 1 << 20
BATCH_SIZE = 1000
FIELD = "reads"
_UNPACKED_BYTES_MAX = 16 << 20


@dataclass(frozen=True, slots=True)
class MinuteOfReads:
    """The cache reads that one client made in one minute.

    `keys`, `readers` and `counts` are parallel tuples that say how often each reader read each cache key.

    Attributes:
        entry: The ID of the entry in the Redis stream. These IDs are ordered by time.
        at: The time of the reads, as a Unix time.
    """

    entry: str
    at: int
    keys: tuple[str, ...]
    readers: tuple[int, ...]
    counts: tuple[int, ...]


def encode_entry(at: int, reads: Mapping[tuple[str, int], int]) -> bytes:
    """Encode one stream entry from its Unix time and a mapping of (key, reader) → number of reads."""
    keys, readers = zip(*reads, strict=True) if reads else ((), ())
    return zlib.compress(msgpack.packb((at, keys, readers, tuple(reads.values()))), 1)


def decode_entry(entry: str, data: bytes) -> MinuteOfReads:
    """Decode a stream entry that `encode_entry` wrote. Raises CorruptCopy if the data is not in that format."""
    try:
        payload = zlib.decompressobj().decompress(data, _UNPACKED_BYTES_MAX)
        check_msgpack_nesting(payload)
        at, *columns = msgpack.unpackb(payload)
        keys, readers, counts = map(tuple, columns)
        if not len(keys) == len(readers) == len(counts):
            raise ValueError("columns of different lengths")
        return MinuteOfReads(entry, int(at), tuple(map(str, keys)), tuple(map(int, readers)), tuple(map(int, counts)))
    except (zlib.error, ValueError, TypeError, OverflowError, msgpack.UnpackException) as exc:
        raise errors.CorruptCopy("read", f"{STREAM} {entry}", str(exc) or type(exc).__name__) from exc


def pending_entries(redis: HeatCounters) -> list[tuple[str, bytes]]:
    """Return up to `BATCH_SIZE` uncollected entries, oldest first, or an empty list if Redis is not configured.

    Raises:
        StoreUnavailable: Redis does not respond.
    """
    if redis.url is None:
        return []
    with redis.client("read", STREAM) as client:
        entries = client.xrange(STREAM, count=BATCH_SIZE)
    return [(entry.decode(), fields.get(FIELD.encode(), b"")) for entry, fields in entries]


def trim_stream(redis: HeatCounters, last_entry: str) -> None:
    """Trim the stream up to and including the entry `last_entry`, after it has been collected."""
    milliseconds, _, number = last_entry.partition("-")
    with redis.client("trim", STREAM) as client:
        client.xtrim(STREAM, minid=f"{milliseconds}-{int(number) + 1}", approximate=False)


def model_objects(objects: Bucket) -> set[str]:
    """Return the object keys of the newest cache preload model: its manifest and the files that the manifest lists.

    The cleanup job keeps these objects, however old they are.

    Raises:
        CorruptCopy: the manifest cannot be read.
    """
    keys = [stat.key for stat in objects.list(f"{MODEL_PREFIX}manifest-")]
    if not keys:
        return set()
    location = objects.location(keys[-1])
    hint = "To write a new model and manifest, run `tiering preload train`."
    match parse_json(fetch_bytes(objects, keys[-1], MANIFEST_BYTES_MAX), "load", location, hint):
        case {"model": str(model), "habits": str(habits)}:
            return {keys[-1], model, habits}
    raise errors.CorruptCopy(
        "load",
        location,
        "the object is not a preload manifest (the list of files of the model that predicts cache reads)",
        hint,
    )
