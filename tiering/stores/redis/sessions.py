"""How a session stands in Redis: so that a server which is full gives up cached values, and no session.

A policy `volatile-…` evicts only keys that have a time to live. There a session has none: its end is written before
its value, readers heed it, and the sweep removes what has ended. Under any other policy Redis ends it itself.
Source: https://redis.io/docs/latest/develop/reference/eviction/
"""

from __future__ import annotations

import itertools
from typing import Any

from tiering.stores.redis.heat import HeatCounters

KEYS = "session:*"
_PLAIN, _DATED = b"S", b"E"
"""First byte of a session, unlike all that stands under other keys (access/stores/cache/entries.py)."""
_HEADER_BYTES = 13
"""Of a dated one: its first byte, and its end in seconds since 1970, twelve digits."""
_AT_ONCE = 1000

_PUT = """
-- KEYS: the session. ARGV: its value, its seconds. Who may not ask for INFO gets a table instead.
local memory = redis.pcall('INFO', 'memory')
if type(memory) ~= 'string' or not string.find(memory, 'maxmemory_policy:volatile', 1, true) then
  return redis.call('SET', KEYS[1], 'S' .. ARGV[1], 'EX', ARGV[2])
end
return redis.call('SET', KEYS[1], string.format('E%012d', redis.call('TIME')[1] + ARGV[2]) .. ARGV[1])
"""
_REMOVE = """
-- KEYS: the session. ARGV: the header that it was seen with; another one is a new session.
if redis.call('GETRANGE', KEYS[1], 0, #ARGV[1] - 1) ~= ARGV[1] then return 0 end
return redis.call('UNLINK', KEYS[1])
"""


def put_command(key: str, value: bytes, seconds: int) -> tuple[Any, ...]:
    """Write the one command that stores a session for so long."""
    return "EVAL", _PUT, 1, key, value, seconds


def value_of(raw: object, now: float) -> bytes | None:
    """Take a session's value out of what stands under its key; None where it has ended, or is none of ours."""
    if type(raw) is not bytes:
        return None
    if raw[:1] == _PLAIN:
        return raw[1:]
    end = _end_of(raw)
    return raw[_HEADER_BYTES:] if end is not None and now < end else None


def _end_of(raw: object) -> int | None:
    if type(raw) is bytes and len(raw) >= _HEADER_BYTES and raw[:1] == _DATED and raw[1:_HEADER_BYTES].isdigit():
        return int(raw[1:_HEADER_BYTES])
    return None


def remove_ended(redis: HeatCounters, now: float, *, dry_run: bool = False) -> int:
    """Remove the sessions that have ended and that Redis does not remove itself; count them.

    Raises:
        StoreUnavailable: Redis does not answer.
    """
    count = 0
    with redis.asking("remove", "ended sessions") as client:
        keys = client.scan_iter(match=KEYS, count=_AT_ONCE, _type="string")
        while some := list(itertools.islice(keys, _AT_ONCE)):
            asked = client.pipeline(transaction=False)
            for key in some:
                asked.getrange(key, 0, _HEADER_BYTES - 1)
            for key, header in zip(some, asked.execute(), strict=True):
                end = _end_of(header)
                if end is not None and end <= now:
                    count += 1 if dry_run else int(client.eval(_REMOVE, 1, key, header))
    return count
