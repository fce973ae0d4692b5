"""Track the documents that differ between a restored backup and production, and write them back.

Their states are kept in a work collection on the restored server (the "side copy").
"""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping, Sequence
from dataclasses import asdict, dataclass
from datetime import datetime
from typing import Any

import bson
from bson import json_util
from bson.errors import BSONError
from pymongo import ReplaceOne

from tiering import errors
from tiering.model.repair import RowState
from tiering.stores.bson.batches import RawBatch, document_keys, documents_by_key
from tiering.stores.bson.subjects import values_at
from tiering.stores.mongo.documents import MongoDatabase
from tiering.stores.mongo.errors import map_errors
from tiering.stores.mongo.remove import Replacement, binary_collation, same_document_filter
from tiering.stores.mongo.validator import has_own_validator, require_valid, without_own_validator

BATCH_DOCUMENTS = 1000
BATCH_BYTES = 4 << 20
_ENTRIES = "tiering_repair"
_INDEXES = "tiering_repair_indexes"


@dataclass(slots=True)
class DocumentEntry:
    """The state of one document that is selected for a repair.

    Attributes:
        key: The document's `_id`, in the form that `document_keys` returns.
        at: The document's timestamp, or the start of its time range if it was found in the warm or cold tier.
        today_digest: The hash of the compared fields in production's version of the document.
        today: For the first fields that differ, the field's name and the beginning of its value in production.
        is_doubted: Whether the document was written, but was then missing or different in the hot collection.
    """

    key: bytes
    at: datetime | None
    state: str = RowState.MISSING
    today_digest: bytes = b""
    today: Sequence[tuple[str, str | None]] = ()
    refusal: str = ""
    is_doubted: bool = False


@dataclass(frozen=True, slots=True)
class DocumentSelection:
    """Stores the state of each document in a repair, in a work collection on the restored server."""

    side: MongoDatabase

    def reset(self) -> None:
        """Drop the work collection that an earlier repair attempt has left."""
        with self.side.open_collection(_ENTRIES, "compare in", None) as collection:
            collection.drop()

    def save(self, entries: Collection[DocumentEntry]) -> None:
        """Add or update entries."""
        if writes := [ReplaceOne({"_id": entry.key}, _encode_entry(entry), upsert=True) for entry in entries]:
            with self.side.open_collection(_ENTRIES, "compare in", None) as collection:
                collection.bulk_write(writes, ordered=False)

    def clear_refusals(self, state: RowState) -> None:
        """Clear the recorded write errors of the documents in `state`, before they are tried again."""
        with self.side.open_collection(_ENTRIES, "compare in", None) as collection:
            collection.update_many({"state": state, "refusal": {"$ne": ""}}, {"$set": {"refusal": ""}})

    def refuse_remaining(self, state: RowState, cause: str) -> None:
        """Record `cause` as the write error of every document in `state` that has no error yet."""
        with self.side.open_collection(_ENTRIES, "compare in", None) as collection:
            collection.update_many({"state": state, "refusal": ""}, {"$set": {"refusal": cause}})

    def read(self, states: Collection[RowState], count: int = BATCH_DOCUMENTS) -> Iterator[dict[bytes, DocumentEntry]]:
        """Yield the entries that are in one of `states`, in dictionaries by key with up to `count` entries."""
        last_key = b""
        while entries := self._find({"_id": {"$gt": last_key}, "state": {"$in": list(states)}}, count):
            yield entries
            last_key = next(reversed(entries))

    def find_missing(self, keys: Sequence[bytes]) -> dict[bytes, DocumentEntry]:
        """Return the entries with these keys whose documents have not been found in production."""
        return self._find({"_id": {"$in": keys}, "state": RowState.MISSING}, len(keys))

    def _find(self, query: Mapping[str, Any], count: int) -> dict[bytes, DocumentEntry]:
        with self.side.open_collection(_ENTRIES, "compare in", None) as collection:
            return {
                row["key"]: _decode_entry(row) for row in collection.find(query, {"_id": 0}).sort("_id").limit(count)
            }

    def count_by(self, name: str) -> dict[str, int]:
        """Count the entries by their `state` or their `refusal`."""
        return self._count([{"$match": {name: {"$ne": ""}}}, {"$sortByCount": f"${name}"}])

    def count_changed_fields(self) -> dict[str, int]:
        """Count the changed documents by each field that differs."""
        by_name = {"$sortByCount": {"$first": "$today"}}
        return self._count([{"$match": {"state": RowState.CHANGED}}, {"$unwind": "$today"}, by_name])

    def _count(self, pipeline: Sequence[Mapping[str, Any]]) -> dict[str, int]:
        with self.side.open_collection(_ENTRIES, "compare in", None) as collection:
            return {row["_id"]: row["count"] for row in collection.aggregate([*pipeline, {"$limit": 50}])}


def _encode_entry(entry: DocumentEntry) -> dict[str, Any]:
    return asdict(entry) | {"at": entry.at and entry.at.isoformat()}  # a BSON date has only milliseconds


def _decode_entry(row: dict[str, Any]) -> DocumentEntry:
    row["at"] = row["at"] and datetime.fromisoformat(row["at"])
    return DocumentEntry(**row)


def parse_filter(text: str) -> dict[str, Any]:
    """Parse a filter in Extended JSON. Raises BadArgument."""
    hint = """Write a MongoDB filter, such as '{"status": "open"}'."""
    try:
        query = json_util.loads(text or "{}")
    except (ValueError, TypeError, ArithmeticError, BSONError) as exc:
        raise errors.BadArgument("read", "the condition", "the text is not Extended JSON", hint) from exc
    if not isinstance(query, dict):
        raise errors.BadArgument("read", "the condition", "the JSON value is not a document", hint)
    return query


def read_earlier_indexes(side: MongoDatabase, collection: str) -> list[dict[str, Any]]:
    """Return a restored collection's original indexes, even if an earlier repair attempt has dropped them."""
    first_seen = {"$setOnInsert": {"indexes": bson.encode({"list": side.indexes(collection)})}}
    with side.open_collection(_INDEXES, "compare in", None) as saved:
        record = saved.find_one_and_update({"_id": collection}, first_seen, upsert=True, return_document=True)
    assert record is not None
    return list(bson.decode(record["indexes"])["list"])


def allow_any_document(side: MongoDatabase, collection: str) -> None:
    """Drop a restored collection's indexes, so that documents from the warm and cold tiers can be added to it.

    A unique index could reject them, because other documents may have reused their values.
    """
    side.guard = None  # it would refuse a copy of the database
    with side.open_collection(collection, "prepare", None) as handle:
        handle.drop_indexes()


def read_values(side: MongoDatabase, collection: str, keys: Sequence[bytes], path: str) -> Iterator[tuple[bytes, Any]]:
    """Yield each document's key with each of its values at a path, which may lead through arrays."""
    for batch in side.find_batches(collection, keys, [path]):
        for key, document in documents_by_key(batch).items():
            for value in values_at(bson.decode(document, side.database.codec_options), path.split(".")):
                yield key, value


def create_collection(
    hot: MongoDatabase, collection: str, options: Mapping[str, Any], indexes: Sequence[Mapping[str, Any]]
) -> None:
    """Create an empty collection with these options and indexes, dropping any leftover of an interrupted repair."""
    hot.drop(collection)
    with map_errors("create", collection):
        hot.database.command({"create": collection, **without_own_validator(options)})
        for index in indexes:
            if index["name"] != "_id_" and not index.get("clustered"):
                # An index that is listed without a collation would otherwise get the collection's.
                hot.database.command(
                    "createIndexes", collection, indexes=[{"collation": {"locale": "simple"}, **index}]
                )


def insert_documents(hot: MongoDatabase, collection: str, batch: RawBatch) -> dict[bytes, str]:
    """Insert the documents whose `_id` does not exist, and return the cause for each one that is refused."""
    refusals: dict[bytes, str] = {}
    for part in batch.parts(BATCH_DOCUMENTS, BATCH_BYTES):  # each is one unordered insert, which tries every document
        try:
            hot.insert_missing(collection, part)
        except errors.PermanentError as exc:
            if not is_refusal(exc):
                raise
            keys = document_keys(part)
            refusals |= dict.fromkeys(set(keys) - hot.find_keys(collection, keys), exc.cause)
    return refusals


def replace_document(hot: MongoDatabase, collection: str, key: bytes, today: bytes, document: bytes) -> bool:
    """Replace a document if it still equals `today`, and return whether it did."""
    write: ReplaceOne[Any] = ReplaceOne(
        same_document_filter(key, today), Replacement(document), collation=binary_collation(key)
    )
    hot.pace(collection, 1, len(document))
    with map_errors("repair", collection):  # unlike those of `replace_one`, a bulk's errors are mapped without values
        target = hot.writable_collection(collection)
        if bypasses := has_own_validator(hot, collection):
            require_valid(hot, collection, RawBatch.from_documents([document]))
        return bool(target.bulk_write([write], bypass_document_validation=bypasses).matched_count)


def is_refusal(error: errors.PermanentError) -> bool:
    """Return whether the server rejected the document itself, for example because of a unique index or validator."""
    return type(error) in (errors.AlreadyExists, errors.PermanentError)
