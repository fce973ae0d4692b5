"""Find, delete and search for a person's keys in Redis, on every node of a cluster."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from fnmatch import fnmatchcase
from typing import Any
from urllib.parse import unquote

from tiering.access.plan import KINDS, all_user_keys
from tiering.erasure.plan import DataSubject
from tiering.erasure.stores.mentions import MentionFinder
from tiering.stores.redis.heat import HeatCounters

CACHE_PREFIXES = (b"row:", b"latest:", b"signals:", b"inference:", b"analysis:")
"""The Redis key prefixes of cached rows and results, whose keys or values may contain a user's ID.

The keys are defined in tiering/access/plan/keys.py.
"""

TICKETS = (b"ticket:*:stored", b"ticket:*:rows")
"""The Redis key patterns for stored results of background queries on S3. Older clients use the second pattern.

The results are compressed and cannot be searched, so an erasure deletes all of them.
"""

MARKER = "tiering:erasures"
"""The Redis key that holds a hash of all erasures applied to this server.

After a restore, the value is outdated or missing, which shows that the erasures must be repeated.
"""

_USER_PREFIXES = tuple(f"{kind}:".encode() for kind in KINDS)


def read_marker(redis: HeatCounters) -> str:
    """Return the hash of the erasures that were applied to this Redis, or an empty string if none is stored."""
    if redis.url is None:
        return ""
    with redis.client("read", MARKER) as client:
        return _to_bytes(client.get(MARKER) or "").decode("utf-8", "replace")


def set_marker(redis: HeatCounters, digest: str) -> None:
    """Store the hash of the erasures that have been applied to this Redis."""
    if redis.url is not None:
        with redis.client("write", MARKER) as client:
            client.set(MARKER, digest)


def purge_stale_cache(redis: HeatCounters, digest: str, *, dry_run: bool) -> int:
    """Delete all cached results if Redis has missed an erasure, and return their number.

    Redis stores a hash of the erasures that were applied to it, and has missed one if that hash differs from `digest`.
    All results must go, because Tiering knows an erased person only by a hash of the ID, which cannot be searched for.
    """
    if redis.url is None or read_marker(redis) == digest:
        return 0
    count = 0
    with redis.client("remove", "cached results") as client:
        for key in map(_to_bytes, client.scan_iter(count=1000)):
            if key.startswith(CACHE_PREFIXES) or _is_ticket_result(key):
                count += 1 if dry_run else client.unlink(key)
    if not dry_run:
        set_marker(redis, digest)
    return count


def iter_subjects(redis: HeatCounters) -> Iterator[str]:
    """Yield the user ID from each per-user Redis key. If a key can be parsed in several ways, yield each result."""
    if redis.url is None:
        return
    with redis.client("list", "the users' keys") as client:
        for key in map(_to_bytes, client.scan_iter(count=1000)):
            if key.startswith(_USER_PREFIXES):
                rest = key.decode("utf-8", "replace").partition(":")[2]
                yield from {rest, rest.removeprefix("{").removesuffix("}"), unquote(rest.partition("}:")[2])}


def own_keys(person: DataSubject) -> list[str]:
    """List the names of all Redis keys in which Tiering may store data for this person."""
    return [key for name in person.text_forms for key in all_user_keys(name)]


def count_keys(redis: HeatCounters, finder: MentionFinder) -> Counter[tuple[DataSubject, str]]:
    """Count each person's Redis keys and the cached results that mention the person, grouped by key prefix."""
    counts: Counter[tuple[DataSubject, str]] = Counter()
    if redis.url is None:
        return counts
    with redis.client("find keys of", "the person") as client:
        for person in finder.people:
            counts.update((person, key.partition(":")[0]) for key in own_keys(person) if client.exists(key))
        for key in map(_to_bytes, client.scan_iter(count=1000)):
            if key.startswith(CACHE_PREFIXES):
                counts.update(_find_mentions(client, key, finder))
    return counts


def _find_mentions(client: Any, key: bytes, finder: MentionFinder) -> list[tuple[DataSubject, str]]:
    people = finder.find_people(key).union(*map(finder.find_people, _read_values(client, key)))
    prefix = key.partition(b":")[0]
    if people and finder.find_people(prefix):
        prefix = b"other"
    return [(person, prefix.decode("utf-8", "replace")) for person in people]


def remove_keys(redis: HeatCounters, keys: Collection[str], has_mention: Callable[[bytes], object]) -> None:
    """Delete the given Redis keys, the cached results that mention a person, and all background query results."""
    if redis.url is not None:
        with redis.client("remove keys of", "the person") as client:
            tickets = map(_to_bytes, client.scan_iter(match="ticket:*", count=1000))
            for key in [*_matching_keys(client, keys, has_mention), *filter(_is_ticket_result, tickets)]:
                client.unlink(key)


def _is_ticket_result(key: bytes) -> bool:
    return any(fnmatchcase(key, pattern) for pattern in TICKETS)


def _matching_keys(client: Any, keys: Collection[str], has_mention: Callable[[bytes], object]) -> Iterator[bytes]:
    yield from (key.encode() for key in keys if client.exists(key))
    for key in map(_to_bytes, client.scan_iter(count=1000)):
        if key.startswith(CACHE_PREFIXES) and (has_mention(key) or any(map(has_mention, _read_values(client, key)))):
            yield key


def scan_mentions(redis: HeatCounters, finder: MentionFinder) -> tuple[int, Counter[tuple[DataSubject, str]]]:
    """Search every Redis key and value for the people's IDs.

    Return the number of keys scanned, and the number of matches per person and key prefix. Full keys are not returned,
    because they can contain a person's ID.
    """
    key_count = 0
    counts: Counter[tuple[DataSubject, str]] = Counter()
    if redis.url is not None:
        with redis.client("scan", "every key") as client:
            for key in map(_to_bytes, client.scan_iter(count=1000)):
                key_count += 1
                counts.update(_find_mentions(client, key, finder))
    return key_count, counts


def _read_values(client: Any, key: Any) -> Iterator[bytes]:
    kind = _to_bytes(client.type(key)).decode()
    readers: dict[str, Callable[[], Any]] = {
        "string": lambda: [client.get(key)],
        "hash": lambda: [part for pair in client.hgetall(key).items() for part in pair],
        "list": lambda: client.lrange(key, 0, -1),
        "set": lambda: client.smembers(key),
        "zset": lambda: client.zrange(key, 0, -1),
        "stream": lambda: _stream_parts(client.xrange(key)),
    }
    if kind in readers:
        yield from (_to_bytes(value) for value in readers[kind]() if value is not None)


def _stream_parts(entries: Iterable[tuple[bytes, Mapping[bytes, bytes]]]) -> list[bytes]:
    """List the field names and values of a stream's entries."""
    parts = []
    for _, fields in entries:
        for name, value in fields.items():
            parts += [name, value]
    return parts


def _to_bytes(value: Any) -> bytes:
    return value if isinstance(value, bytes) else str(value).encode()
