"""The protocol that keeps the Redis cache consistent with the database, and the Lua scripts that implement it.

A key holds one of:
- a *value* `V`, or `N` if the database has no value. Both consist of a state, stamp, nonce, fresh-until time and
  payload;
- a *lease* `L`: a reader missed and is querying the database. Only the holder may fill the key;
- a *fence* `F`: a writer is about to change the database. Readers query the database and do not fill.

Reads are linearizable as long as Redis loses no data, because a cached value always equals what the database would
return. A reader stores a value only if no fence has replaced its lease since before it queried the database. A writer
stores a value only if no other writer has fenced the key since before its commit. The value is removed before the next
commit starts.

The leases come from Nishtala et al., "Scaling Memcache at Facebook", NSDI 2013, §3.2.1. That paper deletes the key
after a write. Tiering sets a fence beforehand instead, because a writer can die between the write and the delete.

The *stamp* protects against data that Redis loses in a crash or failover. It identifies the Redis process that stored
the value, and the cache's epoch, a counter in the database (trust.py). A value is valid only if its stamp matches the
stamp of the connection that reads it. A lost fence leaves no trace, so a server accepts no values for FENCE_SECONDS
after it starts or is promoted. By then every write whose fence it may have lost has ended.
"""

from __future__ import annotations

import secrets
import struct
from dataclasses import dataclass
from hashlib import sha1

FENCE_SECONDS = 7.0
"""The TTL of a fence, the marker that keeps a key out of the cache while its data is being written.

It is chosen to outlast the write even if the client dies: sending the statement takes up to 2 s, and the server cancels
it after 4 s. A write with a longer timeout sets longer fences, but the time for which a restarted Redis accepts no
values does not grow.
"""

TOKEN_BYTES = 8
_HEADER = struct.Struct(">c8s4sd")
HEADER_BYTES = _HEADER.size
VALUE = b"V"
NOTHING = b"N"
LEASE = b"L"
FENCE = b"F"


@dataclass(frozen=True, slots=True)
class LuaScript:
    """A Lua script and its SHA-1, for EVALSHA."""

    text: bytes
    sha: bytes


def _make_script(text: str) -> LuaScript:
    return LuaScript(text.encode(), sha1(text.encode(), usedforsecurity=False).hexdigest().encode())


FENCE_SCRIPT = _make_script("""
-- KEYS: one key. ARGV: token, milliseconds.
local held = redis.call('GET', KEYS[1])
if not held or string.sub(held, 1, 1) ~= 'F' then
  redis.call('SET', KEYS[1], 'F-' .. ARGV[1], 'PX', ARGV[2])
  return 1
end
local expires_at, ttl = redis.call('PEXPIRETIME', KEYS[1]), redis.call('PTTL', KEYS[1])
local now, first = (expires_at - ttl) / 1000, 3
for at = 3, #held - 7, 8 do
  if string.sub(held, at, at + 3) == 'END@' and struct.unpack('>I4', held, at + 4) < now then first = at + 8 end
end
local rest = string.sub(held, first)
if rest ~= '' and string.sub(rest, -8, -5) ~= 'END@' then
  rest = rest .. 'END@' .. struct.pack('>I4', math.ceil(expires_at / 1000))
end
redis.call('SET', KEYS[1], 'F+' .. rest .. ARGV[1], 'PX', math.max(ttl, tonumber(ARGV[2])))
return 1
""")
"""The Lua script that marks a key as being written, by replacing its content with a fence.

If another writer's fence exists, the two share it, and it is marked as contended (`+`). Sharing extends the TTL, so the
old expiry is kept as a deadline for the earlier writers' tokens: `END@` and a Unix time. Otherwise steady writes would
keep a dead writer's token forever.
"""

UNFENCE_SCRIPT = _make_script("""
-- KEYS: one key. ARGV: token, value or '', milliseconds.
-- Returns 1: value stored; 2: fence removed, nothing stored; 0: the fence was gone.
local held = redis.call('GET', KEYS[1])
if not held then return 0 end
if held == 'F-' .. ARGV[1] then
  if ARGV[2] == '' then redis.call('DEL', KEYS[1]) return 2 end
  redis.call('SET', KEYS[1], ARGV[2], 'PX', ARGV[3])
  return 1
end
if string.sub(held, 1, 1) ~= 'F' then
  redis.call('DEL', KEYS[1])
  return 0
end
local rest, found, follows_token = '', 0, false
for at = 3, #held, 8 do
  local part = string.sub(held, at, at + 7)
  local is_token = string.sub(part, 1, 4) ~= 'END@'
  if part == ARGV[1] then found = 2
  elseif is_token or follows_token then rest, follows_token = rest .. part, is_token end
end
if rest == '' then redis.call('DEL', KEYS[1]) else redis.call('SET', KEYS[1], 'F+' .. rest, 'KEEPTTL') end
return found
""")
"""The Lua script that removes a writer's marker (fence) from a key after the commit.

The new value is stored only if no other writer has shared the fence.
"""

FILL_SCRIPT = _make_script("""
-- KEYS: one key. ARGV: expected prefix, new content or '', milliseconds.
if redis.call('GETRANGE', KEYS[1], 0, #ARGV[1] - 1) ~= ARGV[1] then return 0 end
if ARGV[2] == '' then redis.call('DEL', KEYS[1]) return 1 end
redis.call('SET', KEYS[1], ARGV[2], 'PX', ARGV[3])
return 1
""")
"""The Lua script that stores a value if the key still holds the reader's lease or the stale value's header."""

CLAIM_SCRIPT = _make_script("""
-- KEYS: one key. ARGV: expected header, new header.
if redis.call('GETRANGE', KEYS[1], 0, #ARGV[1] - 1) ~= ARGV[1] then return 0 end
redis.call('SETRANGE', KEYS[1], 0, ARGV[2])
return 1
""")
"""The Lua script with which one client claims the refresh of a stale value.

The value then briefly appears fresh to other clients, and keeps its TTL.
"""

TAKE_SCRIPT = _make_script("""
-- KEYS: one key. ARGV: new lease, milliseconds, the old lease's maximum remaining TTL.
if redis.call('GETRANGE', KEYS[1], 0, 0) ~= 'L' or redis.call('PTTL', KEYS[1]) > tonumber(ARGV[3]) then return 0 end
redis.call('SET', KEYS[1], ARGV[1], 'PX', ARGV[2])
return 1
""")
"""The Lua script that takes over another reader's old lease to fill a key.

Until the lease is that old, a holder that is merely slow can still fill the key.
"""

FORGET_SCRIPT = _make_script("""
-- KEYS: any number.
for _, key in ipairs(KEYS) do
  if redis.pcall('GETRANGE', key, 0, 0) == 'F' then redis.call('SETRANGE', key, 1, '+')
  else redis.call('UNLINK', key) end
end
return #KEYS
""")
"""The Lua script that deletes keys from the cache.

The marker of a running write (a fence) stays, because its writer relies on it. It is marked as contended, so that the
writer does not store its value.
"""

SCRIPTS = (FENCE_SCRIPT, UNFENCE_SCRIPT, FILL_SCRIPT, CLAIM_SCRIPT, TAKE_SCRIPT, FORGET_SCRIPT)


def new_token() -> bytes:
    """Return a random token that identifies one reader's lease or one writer's fence on cache keys."""
    return secrets.token_bytes(TOKEN_BYTES)


class FillLease:
    """The right to fill one cache key. It is valid only on the server and in the epoch where it was acquired.

    Attributes:
        content: The bytes that are stored under the key while the lease is held.
        stamp: Identifies the server process and cache epoch in which the lease was requested. It is empty if the server
            accepts no values yet.
    """

    __slots__ = ("content", "stamp")

    def __init__(self, token: bytes) -> None:
        self.content = LEASE + token
        self.stamp = b""


def stamp_of(header: bytes) -> bytes:
    """Return the stamp in a cached value's header, which identifies the Redis process and the cache epoch."""
    return bytes(_HEADER.unpack(header)[1])


def pack_header(kind: bytes, stamp: bytes, fresh_until: float) -> bytes:
    """Build the header of a cached value. A random nonce makes each header unique."""
    return _HEADER.pack(kind, stamp, secrets.token_bytes(4), fresh_until)


@dataclass(slots=True)
class CacheEntry:
    """What a cache key holds in Redis: a value, a cached absence, a reader's lease or a writer's fence.

    Attributes:
        state: VALUE, NOTHING, LEASE or FENCE. It is empty if the key is missing or malformed.
        fresh_until: The Unix time until which a VALUE or NOTHING is fresh. It is 0 if the entry was stored by another
            Redis process or in another cache epoch.
        header: The header of a VALUE or NOTHING, which is used for compare-and-set.
    """

    state: bytes
    payload: bytes = b""
    fresh_until: float = 0.0
    header: bytes = b""


ABSENT = CacheEntry(b"")


def unpack_entry(raw: bytes | None, stamp: bytes) -> CacheEntry:
    """Parse the bytes stored under a Redis key into a CacheEntry.

    `stamp` identifies the current Redis process and cache epoch. A value stored under another stamp is marked as
    expired.
    """
    if raw is None:
        return ABSENT
    state = raw[:1]
    if state in (VALUE, NOTHING):
        if len(raw) < HEADER_BYTES:
            return ABSENT
        _, value_stamp, _, fresh_until = _HEADER.unpack_from(raw)
        return CacheEntry(state, raw[HEADER_BYTES:], fresh_until if value_stamp == stamp else 0.0, raw[:HEADER_BYTES])
    return CacheEntry(state) if state in (LEASE, FENCE) else ABSENT
