"""List the collections of a MongoDB database, and sample their documents. Read-only."""

from __future__ import annotations

import re
from typing import Any

from tiering.onboarding.plan.candidates import TieringCandidate
from tiering.stores.mongo.documents import MongoDatabase
from tiering.stores.mongo.errors import mapped

DOCUMENTS = 2000
_OURS = re.compile(r"(tiering|warm|trash|rehydrated|stage_rehydrated)_")
_TIME_CHARACTERS_MAX = 40


def list_collections(server: MongoDatabase) -> list[TieringCandidate]:
    """List the application's collections with their sizes."""
    found = []
    for name in (name for name in server.collections() if not _OURS.match(name)):
        with mapped("measure", name):
            stats = server.database.command("collStats", name)
        # The files of new documents grow only at the next checkpoint; a tenth is less than they compress to.
        data = max(int(stats["storageSize"]), int(stats["size"]) // 10)
        found.append(
            TieringCandidate("collection", name, data + int(stats["totalIndexSize"]), data, stats.get("count", 0))
        )
    return found


def list_options(server: MongoDatabase) -> dict[str, dict[str, Any]]:
    """Return the options of each collection and view."""
    with mapped("list collections", server.name):
        return {one["name"]: one["options"] for one in server.database.list_collections()}


def sample(server: MongoDatabase, collection: str) -> list[dict[str, Any]]:
    """Read random documents, each with only the top-level fields that could be a time."""
    kind = {"$type": "$$this.v"}
    is_short = {"$lte": [{"$strLenBytes": "$$this.v"}, _TIME_CHARACTERS_MAX]}
    may_be_time = {"$cond": [{"$eq": [kind, "string"]}, is_short, {"$in": [kind, ["date", "int", "long", "double"]]}]}
    fields = {"$filter": {"input": {"$objectToArray": "$$ROOT"}, "cond": may_be_time}}
    pipeline: list[Any] = [{"$sample": {"size": DOCUMENTS}}, {"$project": {"fields": fields}}]
    with mapped("sample", collection):
        found = server.database[collection].aggregate(pipeline, allowDiskUse=True)
        return [{field["k"]: field["v"] for field in one["fields"]} for one in found]
