"""What comparing the versions of documents needs from MongoDB: lookups, a conditional write, and the collation."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from bson import ObjectId

from tiering.stores.bson.keys import OBJECT_ID
from tiering.stores.mongo.documents import MongoDatabase
from tiering.stores.mongo.errors import map_errors
from tiering.stores.mongo.remove import Replacement, binary_collation, same_document_filter


def may_have_any(server: MongoDatabase, collection: str, keys: Sequence[bytes]) -> bool:
    """Rule out many `_id`s with one lookup, if they are ObjectIds, which grow with time."""
    least = min(keys)
    greatest = max(keys)
    if not least[0] == greatest[0] == OBJECT_ID:
        return True
    span = {"$gte": ObjectId(least[1:]), "$lte": ObjectId(greatest[1:])}
    with map_errors("query", collection):
        return server.database[collection].find_one({"_id": span}, {"_id": 1}) is not None


def replace_unchanged(server: MongoDatabase, collection: str, key: bytes, old: bytes, new: bytes) -> bool:
    """Replace a document unless it has changed; return whether it was replaced."""
    with map_errors("write", collection):
        target = server.writable_collection(collection)
        query = same_document_filter(key, old)
        return bool(target.replace_one(query, Replacement(new), collation=binary_collation(key)).matched_count)


def read_collation(server: MongoDatabase, collection: str) -> dict[str, Any]:
    """Return a collection's default collation; empty if it compares strings by their bytes."""
    with map_errors("query", collection):
        return dict(server.database[collection].options().get("collation", {}))
