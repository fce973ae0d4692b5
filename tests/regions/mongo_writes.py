"""Write to the MongoDB of one embedded region, and watch the other."""

from __future__ import annotations

from contextlib import suppress

from pymongo import MongoClient
from pymongo.errors import PyMongoError

from tests.support.wait import wait_until


def write(stack, name):
    with MongoClient(stack.mongo.url("trading"), w="majority") as client:
        client.trading.orders.insert_one({"_id": name})


def orders(server):
    with suppress(PyMongoError), MongoClient(server.url("trading")) as client:
        return set(client.trading.orders.distinct("_id"))
    return set()


def replicates(primary, secondary, name):
    write(primary, name)
    wait_until(lambda: name in orders(secondary.mongo), f"{name!r} to be replicated")


def assert_cut_stops_replication(primary, secondary, name):
    """Write while the link is cut. Only the secondary's own heartbeats fail: they show that the cut has taken hold."""
    secondary.link.change(is_cut=True)
    with secondary.mongo.connect_as_member() as client:
        wait_until(lambda: not all(one["health"] for one in client.admin.command("replSetGetStatus")["members"]))
    write(primary, name)
    assert name not in orders(secondary.mongo)
