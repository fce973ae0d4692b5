"""Measure a MongoDB collection's files, and return their free space."""

from __future__ import annotations

import pymongo

from tiering.stores.mongo.documents import MongoDatabase
from tiering.stores.mongo.errors import map_errors

COMPACT_SECONDS_MAX = 24 * 3600


def measure_collection(server: MongoDatabase, collection: str) -> tuple[int, int]:
    """Return the size of a collection's files with its indexes, and their free space, as of the last checkpoint."""
    if not server.exists(collection):
        return 0, 0
    with map_errors("measure", collection):
        stats = server.database.command("collStats", collection)
    index_blocks = [index.get("block-manager", {}) for index in stats.get("indexDetails", {}).values()]
    free_index_bytes = sum(blocks.get("file bytes available for reuse", 0) for blocks in index_blocks)
    return int(stats["storageSize"] + stats["totalIndexSize"]), int(stats.get("freeStorageSize", 0) + free_index_bytes)


def compact_collection(server: MongoDatabase, collection: str) -> None:
    """Run `compact` on the primary. It is not replicated."""
    with map_errors("shrink", collection), pymongo.timeout(COMPACT_SECONDS_MAX):
        server.database.command("compact", collection, force=True)
