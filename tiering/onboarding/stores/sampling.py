"""List the collections of a MongoDB database, and sample their documents. Read-only."""

from __future__ import annotations

from collections.abc import Collection, Iterator
from typing import Any

from bson import Binary, Decimal128
from bson.binary import UUID_SUBTYPE
from pymongo.collection import Collection as MongoCollection

from tiering.lifecycle.documents import looks_like_ours
from tiering.model import TimeFormat
from tiering.onboarding.plan.candidates import TieringCandidate
from tiering.onboarding.plan.document_fields import SampledField
from tiering.onboarding.plan.time_columns import TimeColumn, find_time_fields, rank_time_columns, shortlist_fields
from tiering.stores.bson import decimals
from tiering.stores.mongo.documents import MongoDatabase
from tiering.stores.mongo.errors import map_errors

SAMPLE_SIZE = 2000
_DEPTH_MAX = 3
_NESTED_FIELDS_MAX = 32
"""The most fields that are sampled from one subdocument, which could be a map with any number of keys."""
_TIME_CHARACTERS_MAX = 40
_PATHS_MAX = 200


def list_collections(server: MongoDatabase, named: Collection[str]) -> list[TieringCandidate]:
    """List the application's MongoDB collections with their sizes. Views are included only if they are in `named`."""
    candidates = []
    for name in (name for name in server.collections() if not looks_like_ours(server, name)):
        with map_errors("measure", name):
            stats = server.database.command("collStats", name)
        # The files of new documents grow only at the next checkpoint; a tenth is less than they compress to.
        data_bytes = max(int(stats["storageSize"]), int(stats["size"]) // 10)
        candidates.append(
            TieringCandidate(
                "collection", name, data_bytes + int(stats["totalIndexSize"]), data_bytes, stats.get("count", 0)
            )
        )
    views = (name for name, kind in server.match_collections(".*") if kind == "view" and name in named)
    return candidates + [TieringCandidate("collection", name, 0, 0) for name in views]


def list_options(server: MongoDatabase) -> dict[str, dict[str, Any]]:
    """Return the options of each collection and view."""
    with map_errors("list collections", server.name):
        return {entry["name"]: entry["options"] for entry in server.database.list_collections()}


def sample_documents(collection: MongoCollection[dict[str, Any]]) -> list[dict[str, Any]]:
    """Read random documents from a collection, keeping only the fields that could be timestamps, keyed by path."""
    fields = _possible_times("$$ROOT", _DEPTH_MAX)
    pipeline: list[Any] = [{"$sample": {"size": SAMPLE_SIZE}}, {"$project": {"fields": fields}}]
    with map_errors("sample", collection.name):
        cursor = collection.aggregate(pipeline, allowDiskUse=True)
        return [dict(_flatten(document["fields"])) for document in cursor]


def infer_time_field(collection: MongoCollection[dict[str, Any]], stated_name: str = "") -> TimeColumn | None:
    """Return the field that most likely says when a document was written, or None if the sample has no such field.

    With `stated_name`, only that field is considered. Unlike `tiering init`, this never falls back to the time in
    `_id` or to a number without a telling name, because nobody is asked to confirm the choice.
    """
    with map_errors("list indexes of", collection.name):
        indexed_names = {name for index in collection.list_indexes() for name in index["key"]}
    fields = list(find_time_fields(sample_documents(collection), indexed_names))
    if stated_name:
        return next((field for field in fields if field.name == stated_name), None)
    fields = [field for field in fields if field.format is not TimeFormat.OBJECT_ID and not field.is_plain_number]
    return next(iter(rank_time_columns(shortlist_fields(fields))), None)


def sample_fields(server: MongoDatabase, collection: str) -> list[SampledField]:
    """Return the types, frequency and mean size of the most common fields in a random sample of a collection.

    Fields of direct subdocuments are included. MongoDB computes the statistics, so no documents are transferred.
    """
    kind = {"$type": "$field.v"}
    member = {"k": {"$concat": ["$field.k", ".", "$$this.k"]}, "v": "$$this.v", "name": "$$this.k"}
    members = {"$map": {"input": {"$slice": [{"$objectToArray": "$field.v"}, _NESTED_FIELDS_MAX]}, "in": member}}
    has_no_dot = {"$not": {"$regex": r"\."}}  # no path leads to such a name
    size = {"$bsonSize": {"v": "$field.v"}}
    # Only their values tell a UUID from other bytes, and whether a decimal fits into a column.
    needs_value = {"$and": [{"$in": [kind, ["binData", "decimal"]]}, {"$lte": [size, 32]}]}
    summary = {"types": {"$addToSet": {"$cond": [needs_value, "$field.v", kind]}}, "bytes": {"$avg": size}}
    pipeline: list[Any] = [
        {"$sample": {"size": SAMPLE_SIZE}},
        {"$project": {"field": {"$objectToArray": "$$ROOT"}}},
        {"$unwind": "$field"},
        {"$match": {"field.k": has_no_dot}},
        {"$project": {"field": {"$cond": [{"$eq": [kind, "object"]}, members, ["$field"]]}}},
        {"$unwind": "$field"},
        {"$match": {"field.name": has_no_dot, "$expr": {"$not": {"$in": [kind, ["null", "undefined"]]}}}},
        {"$group": {"_id": "$field.k", "count": {"$sum": 1}, **summary}},
        {"$sort": {"count": -1, "_id": 1}},
        {"$limit": _PATHS_MAX},
    ]
    with map_errors("sample", collection):
        groups = list(
            server.database[collection].aggregate(pipeline, allowDiskUse=True, collation={"locale": "simple"})
        )
    fields = []
    for group in groups:
        types = frozenset(map(_type_name, group["types"]))
        fields.append(SampledField(group["_id"], types, group["count"] / groups[0]["count"], group["bytes"]))
    return fields


def _type_name(name_or_value: object) -> str:
    if isinstance(name_or_value, Decimal128):
        return "wide decimal" if decimals.to_column_value(name_or_value.to_decimal()) is None else "decimal"
    if isinstance(name_or_value, Binary) and name_or_value.subtype == UUID_SUBTYPE:
        return "uuid"
    return name_or_value if isinstance(name_or_value, str) else "binData"


def _possible_times(document: str, depth: int) -> dict[str, Any]:
    """Return an aggregation expression that lists a document's possible time fields as `{k, v}` pairs.

    The value of a subdocument is again such a list.
    """
    kind = {"$type": "$$this.v"}
    kinds = ["date", "int", "long", "double", "objectId"]
    value: Any = "$$this.v"
    if depth > 1:
        kinds.append("object")
        nested = {"$slice": [_possible_times(value, depth - 1), _NESTED_FIELDS_MAX]}
        value = {"$cond": [{"$eq": [kind, "object"]}, nested, value]}
    is_short = {"$lte": [{"$strLenBytes": "$$this.v"}, _TIME_CHARACTERS_MAX]}
    may_be_time = {"$cond": [{"$eq": [kind, "string"]}, is_short, {"$in": [kind, kinds]}]}
    fields = {"$filter": {"input": {"$objectToArray": document}, "cond": may_be_time}}
    return {"$map": {"input": fields, "in": {"k": "$$this.k", "v": value}}}


def _flatten(fields: list[dict[str, Any]], prefix: str = "") -> Iterator[tuple[str, Any]]:
    for field in fields:
        if "." in field["k"]:  # no path leads to it
            continue
        if isinstance(field["v"], list):
            yield from _flatten(field["v"], f"{prefix}{field['k']}.")
        else:
            yield prefix + field["k"], field["v"]
