"""List the collections of a MongoDB database, and sample their documents. Read-only."""

from __future__ import annotations

import re
from typing import Any

from tiering.onboarding.plan.candidates import TieringCandidate
from tiering.stores.mongo.documents import MongoDatabase
from tiering.stores.mongo.errors import map_errors

SAMPLE_SIZE = 2000
_OWN_PREFIXES = re.compile(r"(tiering|warm|trash|rehydrated|stage_rehydrated)_")
_TIME_CHARACTERS_MAX = 40


def list_collections(server: MongoDatabase) -> list[TieringCandidate]:
    """List the application's collections with their sizes."""
    candidates = []
    for name in (name for name in server.collections() if not _OWN_PREFIXES.match(name)):
        with map_errors("measure", name):
            stats = server.database.command("collStats", name)
        # The files of new documents grow only at the next checkpoint; a tenth is less than they compress to.
        data_bytes = max(int(stats["storageSize"]), int(stats["size"]) // 10)
        candidates.append(
            TieringCandidate(
                "collection", name, data_bytes + int(stats["totalIndexSize"]), data_bytes, stats.get("count", 0)
            )
        )
    return candidates


def list_options(server: MongoDatabase) -> dict[str, dict[str, Any]]:
    """Return the options of each collection and view."""
    with map_errors("list collections", server.name):
        return {entry["name"]: entry["options"] for entry in server.database.list_collections()}


def sample_documents(server: MongoDatabase, collection: str) -> list[dict[str, Any]]:
    """Read random documents, each with only the top-level fields that could be a time."""
    kind = {"$type": "$$this.v"}
    is_short = {"$lte": [{"$strLenBytes": "$$this.v"}, _TIME_CHARACTERS_MAX]}
    may_be_time = {"$cond": [{"$eq": [kind, "string"]}, is_short, {"$in": [kind, ["date", "int", "long", "double"]]}]}
    fields = {"$filter": {"input": {"$objectToArray": "$$ROOT"}, "cond": may_be_time}}
    pipeline: list[Any] = [{"$sample": {"size": SAMPLE_SIZE}}, {"$project": {"fields": fields}}]
    with map_errors("sample", collection):
        cursor = server.database[collection].aggregate(pipeline, allowDiskUse=True)
        return [{field["k"]: field["v"] for field in document["fields"]} for document in cursor]
