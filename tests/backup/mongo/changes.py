"""Every kind of change to a MongoDB database that a restore must reproduce."""

from __future__ import annotations

from contextlib import suppress
from datetime import datetime

from bson import Binary, Code, DBRef, Timestamp
from bson.raw_bson import DEFAULT_RAW_BSON_OPTIONS, RawBSONDocument
from gridfs import GridFSBucket
from pymongo.errors import OperationFailure

from tests.support.bson_torture import STORED, torture

CHANGES = {}
LONG = "x" * 500
"""For a short document MongoDB logs the whole replacement instead of a diff."""


def change(function):
    CHANGES[function.__name__] = function
    return function


def rows(count=20):
    return [{"_id": number, "n": number, "text": f"word {number}"} for number in range(count)]


@change
def views(database):
    database.c.insert_many(rows())
    for name in ("kept", "changed", "dropped"):
        database.create_collection(name, viewOn="c", pipeline=[{"$match": {"n": 1}}], collation={"locale": "zh"})
    database.command("collMod", "changed", viewOn="kept", pipeline=[{"$match": {"n": 2}}])
    database.dropped.drop()


@change
def indexes(database):
    database.c.insert_many(rows())
    for collection in (database.c, database.empty):
        collection.create_index([("text", "text")], weights={"text": 3})
        collection.create_index([("place", "2dsphere")])
        collection.create_index([("n", "hashed")])
        collection.create_index([("$**", 1)], wildcardProjection={"n": 0})
        collection.create_index("text", collation={"locale": "zh"}, partialFilterExpression={"n": {"$gt": 3}})
    with suppress(OperationFailure):
        database.c.create_index("nobody_has_it", unique=True)
    database.bare.create_index("a")
    database.bare.create_index("b")
    database.bare.drop_indexes()


@change
def indexes_that_change(database):
    database.c.insert_many(rows())
    for field in ("n", "text", "shown"):
        database.c.create_index(field)
    database.c.create_index("at", expireAfterSeconds=10)
    for field, option, value in (
        ("at", "expireAfterSeconds", 99),
        ("text", "hidden", True),
        ("shown", "hidden", True),
        ("shown", "hidden", False),
        ("n", "prepareUnique", True),
        ("n", "unique", True),
    ):
        database.command("collMod", "c", index={"keyPattern": {field: 1}, option: value})


@change
def collations(database):
    names = database.create_collection("c", collation={"locale": "en", "strength": 2})
    names.create_index("exact", collation={"locale": "simple"}, unique=True)
    names.create_index("loose")
    names.insert_many([{"_id": "Ab", "exact": "a"}, {"_id": "cd", "exact": "A"}])
    database.create_collection("between")
    names.delete_one({"_id": "AB"})
    names.insert_one({"_id": "ab", "exact": "a"})


@change
def equal_ids_of_other_types(database):
    database.c.insert_one({"_id": 1})
    database.create_collection("between")
    database.c.delete_one({"_id": 1})
    database.c.insert_one({"_id": 1.0})


@change
def options_that_change(database):
    for name in ("c", "free"):
        database.create_collection(name, validator={"n": {"$gte": 0}}).insert_many(rows())
    database.command("collMod", "c", validator={"n": {"$gt": 5}}, validationLevel="moderate")
    database.command("collMod", "c", changeStreamPreAndPostImages={"enabled": True})
    database.command("collMod", "free", validator={})
    database.c.update_one({"_id": 9}, {"$inc": {"n": 1}})


@change
def capped(database):
    database.create_collection("c", capped=True, size=4096, max=3).insert_many(rows(5))
    database.command("collMod", "c", cappedMax=10, cappedSize=8192)
    database.c.insert_many(rows()[5:])
    database.later.insert_many(rows())
    database.command("convertToCapped", "later", size=8192)


@change
def clustered(database):
    key = {"key": {"_id": 1}, "unique": True, "name": "by time"}
    database.create_collection("c", clusteredIndex=key, expireAfterSeconds=10**9).insert_many(rows())
    database.c.create_index("n")
    database.command("collMod", "c", expireAfterSeconds="off")


@change
def results_of_pipelines(database):
    database.c.insert_many(rows())
    database.sums.create_index("n")
    for _ in range(2):
        database.c.aggregate([{"$out": "sums"}])
    database.c.aggregate([{"$set": {"more": 1}}, {"$merge": "sums"}])


@change
def another_database(database):
    other = database.client[f"{database.name}_other"]
    other.c.insert_many(rows())
    other.c.create_index("n")
    other.create_collection("seen", viewOn="c", pipeline=[])
    database.client.admin.command("renameCollection", other.c.full_name, to=database.c.full_name)
    database.client.drop_database(other)


@change
def many_at_once(database):
    database.c.insert_many(rows(3000))
    database.c.update_many({}, {"$inc": {"n": 1}})
    database.c.delete_many({"n": {"$mod": [3, 0]}})
    database.c.find_one_and_update({"_id": 1}, {"$set": {"n": 0}})
    database.c.find_one_and_delete({"_id": 3})


@change
def large_transaction(database):
    with database.client.start_session() as session, session.start_transaction():
        database.create_collection("c", session=session).create_index("n", session=session)
        for number in range(3):
            database.c.insert_one({"_id": number, "bytes": bytes(6 << 20)}, session=session)


@change
def odd_fields(database):
    odd = {"$price": 1, "a.b": 2, "": 3, "at": datetime(1, 1, 1), "reference": DBRef("c", 1)}
    database.c.insert_many({"_id": number, **odd, "long": LONG} for number in range(3))
    database.plain.insert_many(
        {"_id": number, "long": LONG, "list": [1, [2]], "b": Binary(b"1")} for number in range(4)
    )
    database.create_collection("between")
    database.c.update_one({"_id": 0}, {"$set": {"n": 1}})
    database.c.update_one({"_id": 1}, [{"$replaceWith": {"$literal": {"_id": 1, "$set": {"x": 1}}}}])
    database.plain.update_one({"_id": 0}, {"$set": {"updatedFields": 1, "list.5": 1, "list.1.3": 0, "diff": {}}})
    database.plain.update_one({"_id": 1}, [{"$set": {"list": {"$slice": ["$list", 1]}, "b": Binary(b"12")}}])


@change
def values_that_python_cannot_hold(database):
    database.c.insert_many(map(RawBSONDocument, torture(STORED, 0)))
    database.create_collection("between")
    database.c.update_many({"n": {"$ne": "twice"}}, {"$set": {"more": 1}})


@change
def empty_timestamps(database):
    """The server replaces an empty timestamp on insert, but not on update."""
    database.c.insert_many(rows(2))
    database.c.update_one({"_id": 0}, {"$set": {"seen": Timestamp(0, 0)}})
    database.create_collection("between")
    database.c.update_one({"_id": 1}, {"$set": {"seen": Timestamp(0, 0)}})


@change
def files_functions_and_users(database):
    GridFSBucket(database).upload_from_stream("chart.png", bytes(600_000))
    database["system.js"].insert_one({"_id": "twice", "value": Code("function (n) { return 2 * n }")})
    database.command("createUser", "reader", pwd="of a test", roles=["read"])
    database.command("dropUser", "reader")


def contents(database):
    """Read a database: options, indexes, and documents byte for byte."""
    collections = {}
    for listed in database.list_collections():
        name = listed["name"]
        options = _said(listed["options"])
        if listed["type"] == "view":
            collections[name] = options
        elif name != "system.views":
            raw = database[name].with_options(codec_options=DEFAULT_RAW_BSON_OPTIONS)
            indexes = {index["name"]: _said(index.to_dict()) for index in database[name].list_indexes()}
            collections[name] = options, indexes, sorted(bytes(document.raw) for document in raw.find())
    return collections


def _said(options):
    """Drop the options that only repeat a default."""
    defaults = {"validationLevel": "strict", "validationAction": "error", "hidden": False}
    return {name: value for name, value in options.items() if defaults.get(name) != value}
