"""Choose the Redis key for a value that is made of documents, some of which may have left the hot tier.

A write invalidates the keys of the document that it replaces, but it cannot afford to search the lake for that
document. So if a key's time range has moved, its value is cached under the collection's *version*: a random text, which
every write to the collection invalidates.
"""

from __future__ import annotations

import secrets
from dataclasses import replace
from datetime import UTC, datetime

from tiering import errors
from tiering.access.directory import DatasetDirectory
from tiering.access.invalidation import LISTED_DOCUMENTS, source_dataset
from tiering.access.plan import keys
from tiering.access.plan.keys import Key
from tiering.access.read.by_key import KeyReader
from tiering.access.read.sources import day_bounds
from tiering.policy.spans import EARLIEST, LATEST


async def add_version(key: Key, directory: DatasetDirectory, reading: KeyReader, seconds: float) -> Key:
    """Return the key under which the value of `key` is cached now."""
    dataset = source_dataset(key)
    if dataset not in LISTED_DOCUMENTS:
        return key
    try:
        if not await directory.locations(dataset, *_time_range(key), seconds):
            return key
    except errors.StoreUnavailable:
        if reading.is_cache_trusted:
            raise
        return key  # its cached value is now returned only as unconfirmed
    version = await reading.get(keys.VERSION.key(dataset), _new_version, seconds)
    return replace(key, text=f"{key.text}:{version}")


async def _new_version() -> str:
    return secrets.token_hex(8)


def _time_range(key: Key) -> tuple[datetime, datetime]:
    if key.kind is keys.NEWS:
        return day_bounds(key)
    if key.kind is keys.SENTIMENT:
        return datetime.now(UTC) - max(keys.SENTIMENT_SPANS.values()), LATEST
    return EARLIEST, LATEST
