"""Delete cache entries and unwanted sessions from a temporary Redis, before its keys are restored.

A row that was cached at the time of the backup may have changed since, and the destination would still accept the cache
entry as valid. Cache entries are recognized by their content (access/stores/cache/entries.py) rather than their key,
because applications may define their own kinds of entries, and may keep other data under the same prefixes.
"""

from __future__ import annotations

import struct
from contextlib import closing
from typing import Any

from pydantic import SecretStr

from tiering.backup.stores.redis.keys import BATCH, TIMEOUT_SECONDS
from tiering.stores.redis.errors import connect_node, connect_redis, map_redis_errors
from tiering.stores.redis.sessions import is_session_key

_VALUE_HEADER = struct.Struct(">13xd")
_FRESH_UNTIL_MIN = 1e9
_FRESH_UNTIL_MAX = 8e9
"""The upper bound of a plausible timestamp in a cache entry's header.

Unix times between the two bounds begin with two bytes that ASCII text does not contain.
"""
_MARKER_TTL_MS_MAX = 60_000


def remove_outdated_keys(scratch: SecretStr, target: SecretStr, *, with_sessions: bool) -> int:
    """Delete the cache entries and unwanted sessions from the temporary server `scratch`.

    With `with_sessions`, only the sessions that already exist in `target` are deleted. `target` is only read.

    Returns:
        How many of the deleted keys had a TTL.
    """
    expiring = 0
    cursor = 0
    with (
        map_redis_errors("choose the keys for", "Redis"),
        closing(connect_node(scratch, TIMEOUT_SECONDS, decode_responses=False)) as node,
        closing(connect_redis(target, TIMEOUT_SECONDS, decode_responses=False, retry=None)) as client,
    ):
        while True:
            cursor, keys = node.scan(cursor, count=BATCH)
            sessions = list(filter(is_session_key, keys))
            unwanted = _find_existing(client, sessions) if with_sessions else set(sessions)
            pipeline = node.pipeline(transaction=False)
            for key in keys:
                pipeline.getrange(key, 0, _VALUE_HEADER.size - 1)
                pipeline.pttl(key)
            replies = pipeline.execute(raise_on_error=False)  # GETRANGE fails for other types
            ttls = []
            for key, head, ttl_ms in zip(keys, replies[::2], replies[1::2], strict=True):
                if key in unwanted or _is_cache_entry(head, ttl_ms):
                    pipeline.unlink(key)
                    ttls.append(ttl_ms)
            removed_ttls = [ttl_ms for ttl_ms, is_removed in zip(ttls, pipeline.execute(), strict=True) if is_removed]
            expiring += len(removed_ttls) - removed_ttls.count(-1)
            if cursor == 0:
                return expiring


def _find_existing(client: Any, keys: list[bytes]) -> set[bytes]:
    pipeline = client.pipeline(transaction=False)
    for key in keys:
        pipeline.exists(key)
    return {key for key, exists in zip(keys, pipeline.execute(), strict=True) if exists}


def _is_cache_entry(head: object, ttl_ms: int) -> bool:
    if not isinstance(head, bytes) or ttl_ms < 0:
        return False
    if head.startswith((b"V", b"N")) and len(head) == _VALUE_HEADER.size:
        return bool(_FRESH_UNTIL_MIN < _VALUE_HEADER.unpack(head)[0] < _FRESH_UNTIL_MAX)
    # An old lease or fence would replace that of a write in progress. Text can look like one, but lives longer.
    is_marker = head.startswith((b"F-", b"F+")) or (head.startswith(b"L") and len(head) == len(b"L12345678"))
    return is_marker and ttl_ms <= _MARKER_TTL_MS_MAX
