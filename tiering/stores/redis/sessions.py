"""Store user sessions in Redis in such a way that a full Redis evicts cached values but never a session.

A `volatile-…` eviction policy evicts only keys with a TTL. Under such a policy a session therefore has no TTL. Instead,
its expiry time is stored in front of its value, readers check that time, and the cleanup job removes expired sessions.
Under any other policy the key has a normal TTL.

Source: https://redis.io/docs/latest/develop/reference/eviction/
"""

from __future__ import annotations

from typing import Any

from tiering.model.batching import batched
from tiering.stores.redis.heat import HeatCounters

KEYS = "session:*"
_PLAIN = b"S"
_DATED = b"E"
"""The first byte of a stored session: `_DATED` if an expiry time follows, and `_PLAIN` if the key has a TTL.

Both differ from the first bytes of cache entries (access/stores/cache/entries.py).
"""
_HEADER_BYTES = 13
"""The length of the header of a session without a TTL: one type byte, and the expiry as a 12-digit Unix time."""
_BATCH_SIZE = 1000

_PUT = """
-- KEYS: the session. ARGV: value, TTL in seconds. Without permission for INFO, pcall returns an error table.
local memory = redis.pcall('INFO', 'memory')
if type(memory) ~= 'string' or not string.find(memory, 'maxmemory_policy:volatile', 1, true) then
  return redis.call('SET', KEYS[1], 'S' .. ARGV[1], 'EX', ARGV[2])
end
return redis.call('SET', KEYS[1], string.format('E%012d', redis.call('TIME')[1] + ARGV[2]) .. ARGV[1])
"""
_REMOVE = """
-- KEYS: the session. ARGV: the header that was read. A different header means a new session.
if redis.call('GETRANGE', KEYS[1], 0, #ARGV[1] - 1) ~= ARGV[1] then return 0 end
return redis.call('UNLINK', KEYS[1])
"""


def is_session_key(key: bytes) -> bool:
    """Return whether a Redis key is the key of a user session."""
    return key.startswith(b"session:")


def put_command(key: str, value: bytes, seconds: int) -> tuple[Any, ...]:
    """Build the command that stores a session for `seconds`."""
    return "EVAL", _PUT, 1, key, value, seconds


def session_value(raw: object, now: float) -> bytes | None:
    """Extract a session's value. Return None if it has expired or is not in this format."""
    if type(raw) is not bytes:
        return None
    if raw[:1] == _PLAIN:
        return raw[1:]
    expiry = _parse_expiry(raw)
    return raw[_HEADER_BYTES:] if expiry is not None and now < expiry else None


def _parse_expiry(raw: object) -> int | None:
    if type(raw) is bytes and len(raw) >= _HEADER_BYTES and raw[:1] == _DATED and raw[1:_HEADER_BYTES].isdigit():
        return int(raw[1:_HEADER_BYTES])
    return None


def remove_expired(redis: HeatCounters, now: float, *, dry_run: bool = False) -> int:
    """Remove the expired sessions that have no TTL, and return their number.

    Raises:
        StoreUnavailable: Redis does not respond.
    """
    count = 0
    with redis.client("remove", "expired sessions") as client:
        for batch in batched(client.scan_iter(match=KEYS, count=_BATCH_SIZE, _type="string"), _BATCH_SIZE):
            pipeline = client.pipeline(transaction=False)
            for key in batch:
                pipeline.getrange(key, 0, _HEADER_BYTES - 1)
            for key, header in zip(batch, pipeline.execute(), strict=True):
                expiry = _parse_expiry(header)
                if expiry is not None and expiry <= now:
                    count += 1 if dry_run else int(client.eval(_REMOVE, 1, key, header))
    return count
