"""One person's keys in Redis, on every node of a cluster: destroy them, and look through all others for the name."""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterator
from typing import Any

from tiering.stores.redis.heat import HeatCounters

ANSWERS = (b"row:", b"latest:", b"signals:", b"inference:", b"analysis:")
"""How keys of cached rows and answers begin (tiering/access/plan/keys.py): whose they are is in the key or in the
value.
"""

TICKETS = "ticket:*:rows"
"""Answers out of the lake that wait to be collected: packed, so that nobody can tell by their bytes who is in them."""


def count_keys(redis: HeatCounters, keys: Collection[str], is_in: Callable[[bytes], bool]) -> dict[str, int]:
    """Count a person's keys by their kind: those of `keys` that are there, and cached answers that name the person.

    Nothing where there is no Redis.
    """
    if redis.url is None:
        return {}
    counts: dict[str, int] = {}
    with redis.asking("look for keys of", "the person") as client:
        for key in _there(client, keys, is_in):
            kind = key.split(b":", 1)[0].decode()
            counts[kind] = counts.get(kind, 0) + 1
    return counts


def remove_keys(redis: HeatCounters, keys: Collection[str], is_in: Callable[[bytes], bool]) -> int:
    """Destroy a person's keys, as `count_keys` finds them, and every answer that waits; return how many there were."""
    if redis.url is None:
        return 0
    with redis.asking("remove keys of", "the person") as client:
        waiting = client.scan_iter(match=TICKETS, count=1000)
        return sum(int(client.unlink(key)) for key in [*_there(client, keys, is_in), *waiting])


def _there(client: Any, keys: Collection[str], is_in: Callable[[bytes], bool]) -> Iterator[bytes]:
    yield from (key.encode() for key in keys if client.exists(key))
    for key in map(_bytes, client.scan_iter(count=1000)):
        if key.startswith(ANSWERS) and (is_in(key) or any(map(is_in, _values(client, key)))):
            yield key


def mentions(redis: HeatCounters, is_in: Callable[[bytes], bool]) -> tuple[int, list[str]]:
    """Look through every key and value; return how many keys there are, and the kinds of those that name the person.

    The key itself is not returned: it holds the name.
    """
    if redis.url is None:
        return 0, []
    count, kinds = 0, []
    with redis.asking("look through", "every key") as client:
        for key in client.scan_iter(count=1000):
            count += 1
            if is_in(_bytes(key)) or any(is_in(value) for value in _values(client, key)):
                kinds.append(_bytes(key).split(b":", 1)[0].decode("utf-8", "replace"))
    return count, kinds


def _values(client: Any, key: Any) -> Iterator[bytes]:
    kind = _bytes(client.type(key)).decode()
    readers: dict[str, Callable[[], Any]] = {
        "string": lambda: [client.get(key)],
        "hash": lambda: [part for pair in client.hgetall(key).items() for part in pair],
        "list": lambda: client.lrange(key, 0, -1),
        "set": lambda: client.smembers(key),
        "zset": lambda: client.zrange(key, 0, -1),
        "stream": lambda: [part for _, pairs in client.xrange(key) for pair in pairs.items() for part in pair],
    }
    if kind in readers:
        yield from (_bytes(value) for value in readers[kind]() if value is not None)


def _bytes(value: Any) -> bytes:
    return value if isinstance(value, bytes) else str(value).encode()
