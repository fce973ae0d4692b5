"""Record a backup fixture with a release whose default stack ran SecantusDB. Not run by the tests.

    cd CHECKOUT_OF_THE_RELEASE && PYTHONPATH=. .venv/bin/python …/record.py RELEASE …/RELEASE.tar.gz

No mongod may be on PATH. The archive holds the vault (`objects/`: two full backups and the oplog between them) and
`expected.bson`: what SecantusDB itself held at each of several oplog positions.
"""

from __future__ import annotations

import sys
import tarfile
import tempfile
import threading
from base64 import b64encode
from datetime import UTC, datetime
from pathlib import Path
from pkgutil import resolve_name

import bson
from bson.raw_bson import DEFAULT_RAW_BSON_OPTIONS, RawBSONDocument
from pydantic import SecretStr
from pymongo import MongoClient

NAMES = {
    "7ade208": "infra.local:Stack tests.faults.mongo_pitr:Archiver tiering.ops.backup_mongo:backup "
    "tiering.ops.catalogue:Catalogue tiering.stores.vault:Vault tiering.stores.vault:Keyring "
    "tiering.stores.directory:DirectoryObjects tiering.stores.mongo_entries:Position tests.wait:wait_until",
    "647879d": "tiering.embedded:Stack tests.faults.recovery.mongo_pitr:Archiver tiering.ops.backup.mongo.take:backup "
    "tiering.ops.backup.catalogue:Catalogue tiering.stores.vault.sealing:Vault tiering.stores.vault.sealing:Keyring "
    "tests.stores.objects.directory:DirectoryObjects tiering.stores.mongo.server.entries:Position "
    "tests.wait:wait_until",
}
ROW = {"text": "word", "list": [1, 2, 3], "in": {"x": 1, "deep": {"y": 1}}, "place": [1.0, 2.0]}


def rows(count):
    return [{"_id": number, "n": number, **ROW} for number in range(count)]


def in_this_order(document):
    """Encode a document as a nested one: the driver would move `_id` to the front of a top-level one."""
    return RawBSONDocument(bson.encode({"x": document})[7:-1])


def create(database):
    database.c.insert_many(rows(12))
    database.c.create_index("n", unique=True)
    database.c.create_index("list", background=True)
    database.c.create_index([("in.x", 1), ("n", -1)], sparse=True)
    database.c.create_index("at", expireAfterSeconds=10)
    database.c.create_index("text", name="zh", collation={"locale": "zh"}, partialFilterExpression={"n": {"$gt": 3}})
    for key in ({"place": "2dsphere"}, {"place": "2d"}, {"in.deep": 1}, {"$**": 1}):
        database.c.create_index(list(key.items()))
    database.create_collection("checked", validator={"n": {"$gte": 0}}).insert_many(rows(3))
    database.create_collection("recent", capped=True, size=4096, max=3).insert_many(rows(5))
    database.create_collection("loose", collation={"locale": "en", "strength": 2}).create_index("text")
    database.create_collection("by_id", clusteredIndex={"key": {"_id": 1}, "unique": True}).insert_many(rows(2))
    # SecantusDB stores these with `_id` first, as mongod does, but logs them as they came.
    unordered = (in_this_order({"n": number, "_id": number}) for number in range(2))
    database.id_last.insert_many(unordered)
    database.create_collection("seen", viewOn="c", pipeline=[{"$match": {"n": 1}}])


def update(database):
    changes = [
        {"$set": {"in.deep.z": 1}, "$inc": {"n": 100}},
        {"$unset": {"in.deep": 1, "list.0": 1}},
        {"$push": {"list": 4}},
        {"$pop": {"list": 1}},
        {"$pull": {"list": 2}},
        {"$set": {"list.5": {"k": 1}}},
        {"$rename": {"text": "words"}},
        [{"$set": {"sum": {"$add": ["$n", 1]}}}],
    ]
    for number, change in enumerate(changes):
        database.c.update_one({"_id": number}, change)
    database.c.replace_one({"_id": 8}, {"n": 8.5})
    database.c.update_one({"_id": "new"}, {"$set": {"n": -1}}, upsert=True)
    database.c.delete_one({"_id": 9})
    database.id_last.update_one({"_id": 1}, {"$inc": {"n": 1}})


def transact(database):
    with database.client.start_session() as session:
        with session.start_transaction():
            database.c.insert_one({"_id": "both", "n": -2}, session=session)
            database.c.update_one({"_id": "both"}, {"$set": {"in": {"x": 1}}}, session=session)
            database.c.update_one({"_id": "both"}, {"$inc": {"in.x": 1}}, session=session)
            database.checked.delete_one({"_id": 0}, session=session)
        session.start_transaction()
        database.c.insert_one({"_id": "aborted", "n": -3}, session=session)
        session.abort_transaction()


def contend(database):
    """Commit transactions concurrently with plain writes."""

    def write(name):
        for number in range(40):
            if name.startswith("plain"):
                database[name].update_one({"_id": 0}, {"$inc": {"n": 1}})
                continue
            with database.client.start_session() as session, session.start_transaction():
                database[name].update_one({"_id": 0}, {"$inc": {"n": 1}}, session=session)
                database[name].update_one({"_id": 1}, {"$set": {"in.x": number}}, session=session)

    names = ["plain1", "plain2", "atomic1", "atomic2"]
    for name in names:
        database[name].insert_many(rows(2))
    threads = [threading.Thread(target=write, args=[name]) for name in names]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()


def alter(database):
    database.command("collMod", "c", index={"name": "at_1", "expireAfterSeconds": 99})
    database.command("collMod", "checked", validator={"n": {"$gt": 1}}, validationLevel="moderate")
    database.checked.create_index("n")
    for option in ("prepareUnique", "unique"):
        database.command("collMod", "checked", index={"name": "n_1", option: True})
    database.c.drop_index("in.deep_1")
    database.plain1.rename("plain2", dropTarget=True)
    database.atomic1.rename("renamed")
    database.atomic2.drop()
    database.seen.drop()
    database.recent.insert_many(rows(7)[5:])
    database.client.drop_database("dumped")


def held(client):
    collections = {}
    for database in (client.dumped, client.logged):
        for listed in database.list_collections():
            collection = database[listed["name"]].with_options(codec_options=DEFAULT_RAW_BSON_OPTIONS)
            state = collections[collection.full_name] = {"options": listed["options"]}
            if listed["type"] == "collection":
                state["indexes"] = list(collection.list_indexes())
                state["documents"] = [bytes(document.raw) for document in collection.find()]
    return collections


def main(release, out):
    stack_of, archiver_of, backup, catalogue_of, vault, keyring, objects, position, wait_until = map(
        resolve_name, NAMES[release].split()
    )
    with tempfile.TemporaryDirectory() as temporary, stack_of(Path(temporary, "stack"), {"mongo"}) as stack:
        directory = Path(temporary)
        url = SecretStr(stack.mongo.url("admin"))
        points = []
        catalogue = catalogue_of(
            vault(objects(directory / "objects"), keyring(SecretStr(b64encode(bytes(32)).decode())))
        )
        client = MongoClient(url.get_secret_value())
        create(client.dumped)
        during = [update, transact]

        def write_meanwhile(_, what):
            while what == "dumped.c" and during:
                during.pop(0)(client.dumped)

        first = backup(catalogue, url, "main", datetime.now(UTC), write_meanwhile)
        points.append({"name": "first backup", "at": first.ends, "held": held(client)})
        with archiver_of(catalogue, url) as archiver:
            for step in (create, update, transact, contend, alter):
                step(client.logged)
                stamps = [entry["ts"] for entry in client.local["oplog.rs"].find()]
                newest = position(max(stamps).time, max(stamps).inc)
                points.append({"name": step.__name__, "at": str(newest), "held": held(client)})
                wait_until(lambda: archiver.has(newest), what="the oplog is archived")  # noqa: B023
            backup(catalogue, url, "main", datetime.now(UTC))
        assert "embedded" in first.facts
        (directory / "expected.bson").write_bytes(b"".join(map(bson.encode, points)))
        with tarfile.open(out, "w:gz") as archive:
            for name in ("objects/backups", "objects/catalogue", "objects/log", "expected.bson"):
                archive.add(directory / name, name)


if __name__ == "__main__":
    main(*sys.argv[1:])
