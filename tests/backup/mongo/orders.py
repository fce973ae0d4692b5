"""Write orders to MongoDB, archive them, and copy them to another server."""

from __future__ import annotations

from datetime import UTC, datetime

from tests.support.wait import wait_until
from tiering.model.backup import StoreName
from tiering.stores.mongo.server.connection import MongoServer
from tiering.stores.mongo.server.position import OplogPosition

MONGODB = StoreName.MONGODB
ORDERS = "trading.orders"


def now():
    return datetime.now(UTC)


def write(url, identity):
    """Insert a document; return the position and the time of its oplog entry."""
    with MongoServer(url) as server:
        server.collection(ORDERS).insert_one({"_id": identity})
        entry = server.oplog().find_one({"ns": ORDERS, "o._id": identity}, sort=[("$natural", -1)])
    return OplogPosition(entry["ts"].time, entry["ts"].inc), entry["wall"].as_datetime().replace(tzinfo=UTC)


def write_archived(catalogue, url, identity):
    position, wall = write(url, identity)
    wait_until(lambda: any(OplogPosition.parse(span.ends) > position for span in catalogue.logs(MONGODB, "main")))
    return position, wall


def copy(old_url, new_url, namespaces):
    with MongoServer(old_url) as old, MongoServer(new_url) as new:
        for namespace in namespaces:
            new.collection(namespace).drop()
            new.collection(namespace).insert_many(old.collection(namespace).find())
