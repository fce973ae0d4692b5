"""Find out which documents a MongoDB TTL index would delete if they were inserted into its collection.

The documents are not actually inserted, and nothing else is written.
"""

from __future__ import annotations

import math
from collections.abc import Iterator
from typing import TYPE_CHECKING, Any

from bson.datetime_ms import DatetimeMS

from tiering.model import Dataset, Span, TimeFormat
from tiering.model.document_time import time_field
from tiering.stores.mongo.documents import MongoDatabase
from tiering.stores.mongo.errors import map_errors
from tiering.stores.mongo.indexes import Index
from tiering.stores.mongo.validator import literal_documents

if TYPE_CHECKING:
    from tiering.stores.bson.batches import RawBatch

_DOCUMENTS_AT_ONCE = 10_000
_BYTES_AT_ONCE = 4 << 20


def list_ttl_indexes(server: MongoDatabase, collection: str) -> list[Index]:
    """List a collection's TTL indexes. A clustered index has its TTL among the options of the collection."""
    indexes = server.indexes(collection)
    for index in indexes:
        if index.get("clustered"):
            index["expireAfterSeconds"] = (server.collection_options(collection) or {}).get("expireAfterSeconds")
    return [index for index in indexes if index.get("expireAfterSeconds") is not None]


def retention_of(index: Index, dataset: Dataset) -> Span | None:
    """Return a TTL index's expiry time as a retention period, rounded up to whole days.

    Return None unless the index expires all of the dataset's documents by their time field.
    """
    time = time_field(dataset)
    if list(index["key"]) != [time.name] or time.format is not TimeFormat.DATE or "partialFilterExpression" in index:
        return None
    return Span(days=max(1, math.ceil(index["expireAfterSeconds"] / 86_400)))


def count_expired(server: MongoDatabase, collection: str, index: Index, batch: RawBatch) -> int:
    """Count the documents in `batch` that a TTL index would delete if they were inserted now.

    Documents that are already in the collection are not counted. The server evaluates the condition with its own clock,
    so arrays, a partial index's filter and the collation behave as they do for the index.
    """
    path = next(iter(index["key"]))
    partial_filter = index.get("partialFilterExpression", {})
    candidates = _project(batch, [path, "_id", *_filter_paths(partial_filter)])
    count = 0
    with map_errors("check the TTL of", collection):
        for part in candidates.parts(_DOCUMENTS_AT_ONCE, _BYTES_AT_ONCE):
            now_ms = int(server.database.command("hello", codec_options=server.database.codec_options)["localTime"])
            is_expired = {path: {"$lte": DatetimeMS(now_ms - int(index["expireAfterSeconds"]) * 1000)}}
            pipeline: list[Any] = [
                *literal_documents(part),
                {"$match": {"$and": [is_expired, partial_filter]}},
                {"$project": {"_id": 1}},
            ]
            target = server.database[collection]
            cursor = target.aggregate(pipeline, collation=index.get("collation", {"locale": "simple"}))
            if ids := [document["_id"] for document in cursor]:
                count += len(ids) - target.count_documents({"_id": {"$in": ids}})
    return count


def _filter_paths(query: dict[str, Any]) -> Iterator[str]:
    for name, value in query.items():
        if name in ("$and", "$or"):
            yield from (path for clause in value for path in _filter_paths(clause))
        else:
            yield name


def _project(batch: RawBatch, paths: list[str]) -> RawBatch:
    """Keep only the top-level fields that `paths` refer to, and drop documents that lack the field of the first
    path.
    """
    from tiering.stores.bson.batches import RawBatch, locate_values  # listing the indexes needs no numba

    names = list(dict.fromkeys(path.partition(".")[0] for path in paths))
    cells = locate_values(batch, names)
    documents = []
    for row in cells.kinds[0].nonzero()[0].tolist():
        values = {name: cells.element(batch, i, row) for i, name in enumerate(names) if cells.kinds[i, row]}
        body = b"".join(value[:1] + name.encode() + b"\0" + value[1:] for name, value in values.items())
        documents.append((len(body) + 5).to_bytes(4, "little") + body + b"\0")
    return RawBatch.from_documents(documents)
