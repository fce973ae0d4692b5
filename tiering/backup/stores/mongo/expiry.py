"""Pause TTL deletions on a restored MongoDB server, and count the documents that they would remove.

TTL indexes use the current time, not the time to which the server was restored.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from datetime import datetime, timedelta
from typing import Any

from bson import DatetimeMS

from tiering.backup.stores.mongo.replay import CollectionContent
from tiering.stores.mongo.errors import map_errors
from tiering.stores.mongo.server.connection import MongoServer

RESUME_TTL = "db.adminCommand({setParameter: 1, ttlMonitorEnabled: true})"
WARNING_PERIOD = timedelta(hours=1)


def enable_ttl(server: MongoServer, is_enabled: bool) -> bool:
    """Turn TTL deletions on or off on a MongoDB primary until it restarts, and return whether they were on before."""
    with map_errors("set ttlMonitorEnabled on", server.name):
        return bool(server.client.admin.command("setParameter", 1, ttlMonitorEnabled=is_enabled)["was"])


def count_expiring(server: MongoServer, contents: Mapping[str, CollectionContent]) -> dict[str, int]:
    """Count the documents that have expired or will within `WARNING_PERIOD`, for each collection that has any."""
    deadline = server.clock() + WARNING_PERIOD
    counts = {}
    for namespace, content in sorted(contents.items()):
        if filters := list(_expiry_filters(content, deadline)):
            with map_errors("count expiring documents of", namespace):
                counts[namespace] = server.collection(content.stored_as).count_documents({"$or": filters})
    return {namespace: count for namespace, count in counts.items() if count}


def _expiry_filters(content: CollectionContent, deadline: datetime) -> Iterator[dict[str, Any]]:
    # A clustered collection has its TTL among its options, where it applies to `_id`.
    clustered_index: Mapping[str, Any] = {"key": {"_id": 1}, **content.options}
    for index in (*content.indexes.values(), clustered_index):
        seconds = index.get("expireAfterSeconds")
        if isinstance(seconds, int | float) and 0 <= seconds < 2**31:  # it may be "off" or NaN
            cutoff = DatetimeMS(int((deadline.timestamp() - seconds) * 1000))
            yield {"$and": [{next(iter(index["key"])): {"$lte": cutoff}}, index.get("partialFilterExpression", {})]}
