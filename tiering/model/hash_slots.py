"""Compute the hash slot of a Redis key. The slot determines which node of a Redis Cluster stores the key.

Source: https://redis.io/docs/latest/operate/oss_and_stack/reference/cluster-spec/#key-distribution-model
"""

from __future__ import annotations

from binascii import crc_hqx

SLOTS = 16384
Slots = tuple[tuple[int, int], ...]
"""Ranges of Redis Cluster hash slots, as inclusive (first, last) pairs."""


def slot_of(key: str) -> int:
    """Return a key's hash slot. If the key has a hash tag (`{…}`), only the tag is hashed."""
    data = key.encode()
    begin = data.find(b"{")
    if begin >= 0:
        end = data.find(b"}", begin + 1)
        if end > begin + 1:
            data = data[begin + 1 : end]
    return crc_hqx(data, 0) % SLOTS
