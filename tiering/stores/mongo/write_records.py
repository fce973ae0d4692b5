"""Record what tells a write to a moved document from any other: the greatest moved ObjectId, and intended replacements.

The records are in the hot database, where the Python client can write them, and are restored with the documents.
"""

from __future__ import annotations

import hashlib
from collections.abc import Collection, Iterable
from datetime import UTC, datetime, timedelta
from typing import TYPE_CHECKING, Any

from bson import ObjectId as ObjectId

from tiering.model.batching import batched
from tiering.model.document_time import Filter
from tiering.stores.mongo.errors import map_errors

if TYPE_CHECKING:
    from tiering.stores.mongo.documents import MongoDatabase

COLLECTION = "tiering_writes"
LEAST_OBJECT_ID = ObjectId(bytes(12))
_WRITE_DELAY_MAX = timedelta(hours=1)
"""How long after its record a replacement may reach the collection."""


def greatest_id_filter(collection: str) -> Filter:
    """Return the filter for the record whose `value` is the greatest ObjectId that has left a collection."""
    return {"_id": f"greatest moved ID of {collection}"}


def read_greatest_id(server: MongoDatabase, collection: str) -> ObjectId | None:
    """Return the greatest ObjectId that has left a collection, or None if that is not recorded."""
    with map_errors("read", COLLECTION):
        record = server.database[COLLECTION].find_one(greatest_id_filter(collection))
    return record["value"] if record else None


def raise_greatest_id(server: MongoDatabase, collection: str, value: ObjectId) -> None:
    """Record that this ObjectId leaves a collection."""
    with map_errors("write", COLLECTION):
        records = server.writable_collection(COLLECTION)
        records.update_one(greatest_id_filter(collection), {"$max": {"value": value}}, upsert=True)


def note_other_ids(server: MongoDatabase, collection: str) -> None:
    """Add to the record of the greatest ObjectId that `_id`s of another type leave a collection."""
    with map_errors("write", COLLECTION):
        server.writable_collection(COLLECTION).update_one(greatest_id_filter(collection), {"$set": {"others": True}})


def have_other_ids_moved(server: MongoDatabase, collection: str) -> bool:
    """Return whether it is recorded that `_id`s other than ObjectIds have left a collection."""
    with map_errors("read", COLLECTION):
        return server.database[COLLECTION].find_one({**greatest_id_filter(collection), "others": True}) is not None


def forget_greatest_id(server: MongoDatabase, collection: str) -> None:
    """Delete the record of a collection's greatest moved ObjectId, so that it is computed again."""
    with map_errors("clear", COLLECTION):
        server.writable_collection(COLLECTION).delete_one(greatest_id_filter(collection))


def may_have_moved(greatest_id: ObjectId | None) -> Filter:
    """Return the filter for the documents that can have a moved version, which the index on `_id` can answer."""
    return {"_id": {"$not": {"$gt": greatest_id}}} if greatest_id else {}


def replacement_id(collection: str, document: bytes) -> bytes:
    """Return the `_id` of the record which says that this document is meant to replace any moved version."""
    return hashlib.blake2b(collection.encode() + b"\0" + document, digest_size=16).digest()


def replacement_updates(collection: str, documents: Iterable[bytes]) -> list[tuple[Filter, dict[str, Any]]]:
    """Return the filters and updates of the upserts that record these documents as replacements."""
    update = {"$set": {"collection": collection}, "$currentDate": {"at": True}}
    return [({"_id": replacement_id(collection, document)}, update) for document in documents]


def is_replacement(server: MongoDatabase, collection: str, document: bytes) -> bool:
    """Return whether the Python client has written this document."""
    with map_errors("read", COLLECTION):
        return server.database[COLLECTION].find_one({"_id": replacement_id(collection, document)}) is not None


def forget_replacements(server: MongoDatabase, collection: str, kept_ids: Collection[bytes], before: datetime) -> None:
    """Delete the records of replacements that a check, which began at `before`, has not needed."""
    is_old = {"collection": collection, "at": {"$lt": before.astimezone(UTC) - _WRITE_DELAY_MAX}}
    with map_errors("clear", COLLECTION):
        old_ids = (record["_id"] for record in server.database[COLLECTION].find(is_old, ["_id"]))
        for ids in batched((key for key in old_ids if key not in kept_ids), 10_000):
            server.pace(collection, len(ids))
            server.writable_collection(COLLECTION).delete_many({"_id": {"$in": list(ids)}, **is_old})
