"""Look at a MongoDB: its connections, and how far the members of its replica set are behind."""

from __future__ import annotations

from contextlib import suppress

from pymongo.errors import PyMongoError

from tiering.model.watched import Look, Series
from tiering.stores.mongo.errors import mapped
from tiering.stores.mongo.server.connection import MongoServer


def look_at_mongo(server: MongoServer, name: str) -> Look:
    """Ask a server.

    Raises:
        StoreUnavailable: it does not answer.
    """
    values = {}
    with mapped("look at", name):
        connections = server.client.admin.command("serverStatus").get("connections", {})
    if "available" in connections:
        share = connections["current"] / (connections["current"] + connections["available"])
        values[Series("connection_pool_utilization", name)] = share
    with suppress(PyMongoError):  # a single server has no members, and not everybody may ask
        members = server.client.admin.command("replSetGetStatus").get("members", [])
        newest = max((member["optimeDate"] for member in members if member.get("optimeDate")), default=None)
        for member in members:
            if newest and member.get("stateStr") == "SECONDARY" and member.get("optimeDate"):
                behind = (newest - member["optimeDate"]).total_seconds()
                values[Series("replication_lag", f"{name}, {member['name']}")] = behind
    return Look(values)
