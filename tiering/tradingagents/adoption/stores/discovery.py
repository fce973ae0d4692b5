"""Inspect a MongoDB server for databases that may belong to TradingAgents-CN.

Every query uses the index on `_id`.
"""

from __future__ import annotations

from collections.abc import Collection
from dataclasses import replace
from datetime import timedelta
from itertools import permutations
from typing import Any

from bson import ObjectId
from pymongo import DESCENDING, MongoClient
from pymongo.database import Database

from tiering.errors import AccessDenied
from tiering.stores.mongo.errors import map_errors
from tiering.tradingagents.adoption.plan.databases import ACTIVITY, UNLISTED, DatabaseFacts, recognize_databases

USERS_COMPARED_MAX = 1000
CLOCK_SKEW_MAX = timedelta(hours=1)
_SERVER = "the platform's MongoDB"


def find_databases(client: MongoClient[dict[str, Any]], named: Collection[str]) -> list[DatabaseFacts]:
    """Return the users and latest activity of each database that appears to belong to TradingAgents-CN.

    A database in `named` is recognised with fewer of the platform's typical collections.
    """
    collections = _list_collections(client)
    facts = {}
    with map_errors("inspect the databases of", _SERVER):
        # An `_id` from a faulty clock would be the newest in a database and in its copy, and hide which is in use.
        latest = ObjectId.from_datetime(client.admin.command("hello")["localTime"] + CLOCK_SKEW_MAX)
        for name in recognize_databases(collections, named):
            if collections[name] is None:
                facts[name] = DatabaseFacts(name, is_readable=False)
                continue
            users = client[name]["users"].find({}, ["_id"]).sort("_id").limit(USERS_COMPARED_MAX)
            newest_id = max(map(str, _newest_ids(client[name], latest).values()), default="")
            facts[name] = DatabaseFacts(name, frozenset(str(user["_id"]) for user in users), newest_id)

        for name, other in permutations([name for name in facts if facts[name].users and facts[name].newest_id], 2):
            ids = _newest_ids(client[name], ObjectId(facts[other].newest_id))
            if not all(client[other][collection].find_one(identity, ["_id"]) for collection, identity in ids.items()):
                facts[name] = replace(facts[name], overlaps=facts[name].overlaps | {other})
    return list(facts.values())


def _list_collections(client: MongoClient[dict[str, Any]]) -> dict[str, list[str] | None]:
    """Map each database to its collection names, or to None if the login may not list them."""
    collections: dict[str, list[str] | None] = {}
    try:
        with map_errors("list the databases of", _SERVER):
            # Without this option, the server omits what the login may not read, and does not say so.
            names = [listed["name"] for listed in client.list_databases(nameOnly=True, authorizedDatabases=False)]
    except AccessDenied:
        collections[UNLISTED] = None
        with map_errors("list the databases of", _SERVER):
            names = client.list_database_names()
    for name in set(names) - {"admin", "config", "local"}:
        try:
            with map_errors("list the collections of", name):
                collections[name] = client[name].list_collection_names()
        except AccessDenied:
            collections[name] = None
    return collections


def _newest_ids(database: Database[dict[str, Any]], until: ObjectId) -> dict[str, ObjectId]:
    """Map each collection in `ACTIVITY` to its newest ObjectId that is not after `until`, if it has one."""
    ids = {}
    for name in ACTIVITY:
        if document := database[name].find_one({"_id": {"$lte": until}}, ["_id"], sort=[("_id", DESCENDING)]):
            ids[name] = document["_id"]
    return ids
