"""Recognize a region's MongoDB that an earlier release filled from the oplog, instead of by replication."""

from __future__ import annotations

from tiering.stores.mongo.errors import map_errors
from tiering.stores.mongo.server.connection import RECOVERY_DATABASE, MongoServer


def find_follower_obstacle(server: MongoServer) -> str:
    """Say why a server cannot take over if it is such a copy and was not promoted: it has no unique indexes.

    Return "" for any other server.
    """
    with map_errors("inspect", server.name):
        follower = server.database(RECOVERY_DATABASE)["follower"].find_one({"state": {"$ne": "promoted"}}, {"_id": 1})
    if follower is None:
        return ""
    return (
        "this MongoDB is an earlier release's copy, not a member of the replica set: run `tiering stack up --regions 2`"
    )
