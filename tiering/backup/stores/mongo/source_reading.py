"""Count the documents in each MongoDB collection, to check that a backup is complete.

The counts come from the server, and are independent of the cursors that the dump reads.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from contextlib import suppress
from typing import Any

from tiering.backup.plan.losses import is_content_collection
from tiering.backup.plan.source_inventory import SourceItem, SourceReading, describe_names
from tiering.errors import AccessDenied, TieringError
from tiering.hooks.loader import load_platform
from tiering.stores.mongo.errors import map_errors
from tiering.stores.mongo.server.connection import ADMIN_DATABASE, MongoServer, is_backed_up
from tiering.stores.mongo.server.inventory import list_collections

COUNTED_MAX = 10_000
"""Collections with up to this many documents are counted exactly, instead of using MongoDB's estimate.

The estimate can stay wrong after an unclean shutdown.
"""


def read_collections(server: MongoServer, *, has_oplog: bool, recounted: Collection[str] = ()) -> SourceReading:
    """Count the documents in every MongoDB collection, to check later that a backup is complete.

    The counts of large collections are estimates, unless the collection is listed in `recounted`.
    """
    listings = {database: list_collections(server, database) for database in server.databases()}
    with suppress(AccessDenied):
        listings[ADMIN_DATABASE] = list_collections(server, ADMIN_DATABASE)
    reading = SourceReading()
    # Trimmed documents are content, so that the first trim is no loss.
    totals = load_platform().count_trimmed(server, listings)
    unread_names = []
    for database, collections in listings.items():
        for name, listing in collections.items():
            if listing["type"] != "collection" or not is_backed_up(name):
                continue
            namespace = f"{database}.{name}"
            try:
                item = _read_collection(server, namespace, listing, has_oplog, namespace in recounted)
            except TieringError:  # as after a concurrent drop, which must not stop the backup
                reading.content[database] = None
                unread_names.append(namespace)
                continue
            reading.items[namespace] = item
            if is_content_collection(name):
                totals[database] += item.amount
    for database, total in totals.items():
        reading.content.setdefault(database, (total, total))
    reading.unread += describe_names("collections that could not be counted", unread_names)
    return reading


def _read_collection(
    server: MongoServer, namespace: str, listing: Mapping[str, Any], has_oplog: bool, is_recounted: bool
) -> SourceItem:
    collection = server.collection(namespace)
    options: dict[str, Any] = {"hint": "_id_"} if "idIndex" in listing else {}
    if not is_recounted:
        options["limit"] = COUNTED_MAX
    version = repr(listing.get("info", {}).get("uuid"))
    with map_errors("count", namespace):
        count = collection.count_documents({}, **options)
        if count == options.get("limit"):
            count = max(count, collection.estimated_document_count())
        if not has_oplog:
            # Nothing records the deletions. But a collection that shrank and grew again has a new last record.
            last = collection.find_one({}, {"_id": 0, "none": 1}, sort=[("$natural", -1)], show_record_id=True)
            version += repr(last and last.get("$recordId"))
    return SourceItem(count, version)
