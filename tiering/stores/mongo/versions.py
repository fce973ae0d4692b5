"""MongoDB helpers for comparing a newly written document with the version that was moved to another tier earlier.

They include `_id` lookups, a conditional write, and reading a collection's collation.
"""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping, Sequence
from contextlib import closing
from typing import Any

from bson import ObjectId

from tiering.stores.bson.batches import RawBatch
from tiering.stores.bson.keys import OBJECT_ID
from tiering.stores.mongo.documents import MongoDatabase, Projection
from tiering.stores.mongo.errors import map_errors
from tiering.stores.mongo.remove import Replacement, binary_collation, iter_raw_batches, same_document_filter
from tiering.stores.mongo.validator import has_own_validator


def may_have_any(server: MongoDatabase, collection: str, keys: Sequence[bytes]) -> bool:
    """Quickly test whether a collection might contain any of these `_id` values. False means that it contains none.

    The test is one range lookup, and is only tried if all the values are ObjectIds, which increase with time. Otherwise
    the result is True.
    """
    least = min(keys)
    greatest = max(keys)
    if not least[0] == greatest[0] == OBJECT_ID:
        return True
    span = {"$gte": ObjectId(least[1:]), "$lte": ObjectId(greatest[1:])}
    with map_errors("query", collection):
        return server.database[collection].find_one({"_id": span}, {"_id": 1}) is not None


def read_greatest_object_id(server: MongoDatabase, collection: str) -> str:
    """Return a collection's greatest `_id` among the ObjectIds, in hex; zeros if it has none."""
    least = ObjectId(bytes(12))
    with map_errors("query", collection):
        document = server.database[collection].find_one({"_id": {"$gte": least}}, {"_id": 1}, sort=[("_id", -1)])
    return str(document["_id"] if document else least)


def exclude_object_ids_after(text: str) -> dict[str, Any]:
    """Return a filter that excludes ObjectIds greater than `text`. It is empty unless `text` is a hex ObjectId."""
    return {"_id": {"$not": {"$gt": ObjectId(text)}}} if re.fullmatch("[0-9a-f]{24}", text) else {}


def read_first(
    server: MongoDatabase, collection: str, query: Mapping[str, Any], fields: Projection, count: int
) -> Iterator[RawBatch]:
    """Read at most `count` documents that match a filter, only with `fields` if given."""
    source = server.database[collection]
    with map_errors("read", collection), closing(source.find_raw_batches(query, fields or None, limit=count)) as cursor:
        yield from map(RawBatch.from_bytes, iter_raw_batches(cursor))


def replace_unchanged(server: MongoDatabase, collection: str, key: bytes, old: bytes, new: bytes) -> bool:
    """Replace a document unless it has changed; return whether it was replaced."""
    with map_errors("write", collection):
        target = server.writable_collection(collection)
        query = same_document_filter(key, old)
        bypasses = has_own_validator(server, collection)
        result = target.replace_one(
            query, Replacement(new), collation=binary_collation(key), bypass_document_validation=bypasses
        )
        return bool(result.matched_count)


def read_collation(server: MongoDatabase, collection: str) -> dict[str, Any]:
    """Return a collection's default collation; empty if it compares strings by their bytes."""
    with map_errors("query", collection):
        return dict(server.database[collection].options().get("collation", {}))
