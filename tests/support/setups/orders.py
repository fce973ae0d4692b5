"""A collection of orders of 400 bytes, under a policy like the one that `tiering init` drafts."""

from __future__ import annotations

from datetime import datetime, timedelta

import bson

from tests.support.setups.installation import NOW, Installation

POLICY = """\
shop: {warm_to_cold: 6mo, retention: 10y}
sweep: {undo_window: 1d, grace: 1d}
datasets:
  orders: {class: shop, hot: mongodb, warm: mongodb, time_column: at, key: [_id], unit: 1d, late: accept,
    fields: {user: text}}
"""
ORDER_BYTES = 400
OLD_DAY = (NOW - timedelta(days=300)).replace(hour=0, minute=0)


def make_order(day: datetime, number: int) -> dict:
    """Make one of a day's orders. Each user has ten."""
    at = day + timedelta(milliseconds=10 * number)
    key = bson.ObjectId(int(at.timestamp()).to_bytes(4) + number.to_bytes(8))
    return {"_id": key, "at": at, "user": f"{day.toordinal()}-{number // 10:07}", "note": f"{number:10}" * 33}


def oplog_position(client) -> bson.Timestamp:
    return client.local["oplog.rs"].find_one({}, ["ts"], sort=[("$natural", -1)])["ts"]


def oplog_bytes_since(client, position: bson.Timestamp) -> int:
    assert client.local["oplog.rs"].find_one({}, ["ts"])["ts"] <= position, "the oplog has rolled over"
    total = {"$group": {"_id": None, "bytes": {"$sum": {"$bsonSize": "$$ROOT"}}}}
    groups = client.local["oplog.rs"].aggregate([{"$match": {"ts": {"$gt": position}}}, total])
    return sum(group["bytes"] for group in groups)


class OrdersInstallation(Installation):
    """An installation with only that collection."""

    def set_policy(self, *replacements):
        text = POLICY
        for old, new in replacements:
            assert old in text, old
            text = text.replace(old, new)
        (self.directory / "deployments").mkdir(exist_ok=True)
        (self.directory / "deployments" / "policies.yaml").write_text(text)

    def add_orders(self, day: datetime, count: int) -> list[dict]:
        """Insert a day's orders, and one of today, from which their age counts."""
        orders = [make_order(day, number) for number in range(count)]
        with self.mongo() as database:
            database.orders.replace_one({"_id": "newest"}, {"at": NOW}, upsert=True)
            database.orders.insert_many(orders)
        return orders

    def count_hot(self) -> int:
        with self.mongo() as database:
            return database.orders.count_documents({"_id": {"$ne": "newest"}})
