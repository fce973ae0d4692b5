"""Measure the files of a MongoDB collection, and return their free space to the file system with `compact`."""

from __future__ import annotations

import logging
from contextlib import suppress
from typing import Any

from pymongo.errors import DuplicateKeyError, OperationFailure
from pymongo.read_concern import ReadConcern
from pymongo.write_concern import WriteConcern

from tiering.stores.mongo.documents import MongoDatabase
from tiering.stores.mongo.errors import map_errors

log = logging.getLogger(__name__)

EXTRA_COMPACTIONS_MAX = 3
FREE_SHARE_MAX = 0.2
FREE_BYTES_MAX = 1 << 20
"""MongoDB's `compact` is repeated while a collection has more free bytes than this, and more than FREE_SHARE_MAX."""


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
    """Run MongoDB's `compact` on a collection to return its free space. This only affects the primary.

    `compact` moves documents away from the end of a file, but not the blocks of the last checkpoint. If only those are
    there, it frees nothing. It takes two more checkpoints to release them, and a checkpoint skips an unchanged file.
    """
    with map_errors("shrink", collection):
        command: dict[str, Any] = {"compact": collection, "force": True}
        if server.database.client.server_info()["versionArray"] >= [8]:
            command["freeSpaceTargetMB"] = 1  # by default it skips a file with less than 20 MB to free
        server.database.command(command)
        # `_mark_files_changed` needs a transaction, which a standalone server does not support.
        for _ in range(EXTRA_COMPACTIONS_MAX if server.has_transactions else 0):
            size_bytes, free_bytes = measure_collection(server, collection)
            if free_bytes <= max(FREE_SHARE_MAX * size_bytes, FREE_BYTES_MAX):
                break
            try:
                _mark_files_changed(server, collection)
            except OperationFailure as exc:
                log.warning(
                    "%s keeps its free space: MongoDB refused a temporary insert (error %s). Use the roles readWrite "
                    "and dbAdmin, or shrink it again a few minutes after the next write to it.",
                    collection,
                    exc.code,
                )
                break
            server.database.command(command)


def _mark_files_changed(server: MongoDatabase, collection: str) -> None:
    """Make a collection's files dirty with an insert that is rolled back, and so reaches no query and no oplog.

    An insert that a unique index rejects has the same effect.
    """
    handle = server.writable_collection(collection)
    bypass = server.bypasses_validator(collection)
    with handle.database.client.start_session() as session, suppress(DuplicateKeyError):
        # The concerns are explicit, because a transaction does not accept all those that a URL may set.
        session.start_transaction(ReadConcern("local"), WriteConcern(1))
        handle.insert_one({}, bypass_document_validation=bypass, session=session)
        session.abort_transaction()
