"""Everything in some databases, read with the driver alone."""

from __future__ import annotations

from typing import Any

from bson.raw_bson import DEFAULT_RAW_BSON_OPTIONS
from pymongo import MongoClient


def contents(client: MongoClient[Any], *databases: str) -> dict[str, tuple[Any, ...]]:
    """Map each collection and view to its documents' bytes, its options and its indexes."""
    found = {}
    for database in (client[name] for name in databases):
        for one in database.list_collections(filter={"name": {"$ne": "system.views"}}):
            place = database.get_collection(one["name"], codec_options=DEFAULT_RAW_BSON_OPTIONS)
            indexes = database[one["name"]].index_information() if one["type"] == "collection" else {}
            found[place.full_name] = sorted(bytes(document.raw) for document in place.find()), one["options"], indexes
    return found
