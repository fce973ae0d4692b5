"""Build, find and replace Tiering's part of a collection's validator, which refuses writes to moved documents.

The owner's validator is kept unchanged as the second operand of an `$and`. See
docs/decisions/0091-writes-to-moved-documents.md.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING, Any

import bson
from bson.raw_bson import RawBSONDocument

from tiering import errors
from tiering.model.document_time import Filter
from tiering.stores.mongo.errors import map_errors

if TYPE_CHECKING:
    from tiering.model import Dataset
    from tiering.stores.bson.batches import RawBatch
    from tiering.stores.mongo.documents import MongoDatabase

LOCK_TIMEOUT_MS = 2000
"""How long `collMod` may wait for open transactions. The application's requests queue behind it meanwhile."""

_TITLE = "Tiering"
_EXPLANATION = (
    "Documents of this time, or with this _id, have been moved out of the collection. To insert old documents, set "
    "`late: accept` in Tiering's policy file, and run `tiering install`. To change a moved document, see "
    "docs/runbooks/late-rows.md."
)


def split_validator(options: Mapping[str, Any]) -> tuple[Filter, Filter]:
    """Return Tiering's and the owner's part of the validator in a collection's options. Either may be empty."""
    validator = options.get("validator") or {}
    match validator.get("$and"):
        case [{"$or": [_, {"$jsonSchema": {"title": title}}]} as own_part, *other_parts] if title == _TITLE:
            other_keys = {name: value for name, value in validator.items() if name != "$and"}
            if len(other_parts) == 1 and not other_keys:
                return dict(own_part), other_parts[0]
            return dict(own_part), other_keys | ({"$and": other_parts} if other_parts else {})
    return {}, validator


def is_enforced(options: Mapping[str, Any]) -> bool:
    """Return whether a collection with these options refuses the documents that violate its validator."""
    return options.get("validationLevel") != "off" and options.get("validationAction") != "warn"


def would_refuse_updates(dataset: Dataset, options: Mapping[str, Any]) -> bool:
    """Return whether the owner's validation level would apply Tiering's validator to documents that still wait."""
    return bool(dataset.move_when and split_validator(options)[1]) and options.get("validationLevel") != "moderate"


def without_own_validator(options: Mapping[str, Any]) -> dict[str, Any]:
    """Return a collection's options as its owner has set them."""
    own_part, owner_part = split_validator(options)
    if own_part and not owner_part:
        return {name: value for name, value in options.items() if not name.startswith("validat")}
    return {**options, "validator": owner_part} if own_part else dict(options)


def refuse_writes(server: MongoDatabase, collection: str, refused: Sequence[Filter]) -> None:
    """Make a collection refuse the documents that match one of these filters, and no others beyond its owner's rules.

    Raises:
        AccessDenied: Tiering's user may not change or bypass the validator.
        CommitConflict: An open transaction has kept the collection locked.
    """
    options = server.collection_options(collection)
    if options is None:
        return
    old_part, owner_part = split_validator(options)
    # The schema matches nothing. MongoDB quotes its description in the error that the application gets.
    explanation = {"$jsonSchema": {"title": _TITLE, "description": _EXPLANATION, "not": {}}}
    new_part = {"$or": [{"$nor": list(refused)}, explanation]} if refused else {}
    if bson.encode(new_part) == bson.encode(old_part):
        return
    changes: dict[str, Any] = {"validator": owner_part}
    if new_part:
        changes["validator"] = {"$and": [new_part, owner_part] if owner_part else [new_part]}
    if not owner_part:
        changes |= {"validationLevel": "moderate" if new_part else "strict", "validationAction": "error"}
    database = server.writable_collection(collection).database
    with map_errors("change the validator of", collection):
        database.command("collMod", collection, maxTimeMS=LOCK_TIMEOUT_MS, writeConcern={"w": "majority"}, **changes)


def list_refused(server: MongoDatabase, collection: str) -> list[Filter]:
    """Return the filters that `refuse_writes` was last given."""
    own_part, _ = split_validator(server.collection_options(collection) or {})
    return list(own_part["$or"][0]["$nor"]) if own_part else []


def has_own_validator(server: MongoDatabase, collection: str) -> bool:
    """Return whether a collection refuses writes to moved documents, which Tiering's own writes must bypass."""
    return bool(split_validator(server.collection_options(collection) or {})[0])


def require_valid(server: MongoDatabase, collection: str, batch: RawBatch) -> None:
    """Raise PermanentError if the owner's validator rejects a document of a batch that is far below 16 MiB."""
    options = server.collection_options(collection) or {}
    if not (owner_part := split_validator(options)[1]):
        return
    pipeline = [*literal_documents(batch), {"$match": {"$nor": [owner_part]}}, {"$project": {"_id": 1}}]
    with map_errors("check the validator of", collection):
        if list(server.collection(collection).aggregate(pipeline)):
            hint = "Correct the documents or the validator, and run the command again."
            raise errors.PermanentError("write to", collection, "the collection's validator rejects a document", hint)


def literal_documents(batch: RawBatch) -> list[Any]:
    """Return the first stages of a pipeline that works on these documents instead of its collection's."""
    return [
        {"$collStats": {}},  # yields a document even if the collection is empty; $documents needs MongoDB 5.1
        {"$limit": 1},
        {"$project": {"documents": {"$literal": list(map(RawBSONDocument, batch.documents()))}}},
        {"$unwind": "$documents"},
        {"$replaceWith": "$documents"},
    ]
