"""Random DDL and writes on a MongoDB server, and its whole state as a plain driver reads it."""

from __future__ import annotations

import itertools
import random
import time
from contextlib import suppress
from datetime import UTC, datetime

from bson import Code
from bson.raw_bson import DEFAULT_RAW_BSON_OPTIONS
from pymongo.errors import DuplicateKeyError

from tests.support.servers.failpoint_mongo import FAILING_INDEX

NAMES = ("orders", "fills")


def read_server(client):
    """Return the type, options, indexes and documents of everything, by namespace. Capped ones keep their order."""
    state = {}
    for database in set(client.list_database_names()) - {"local", "config"}:
        for listed in client[database].list_collections():
            name = listed["name"]
            indexes = {}
            documents = []
            collection = client[database].get_collection(name, codec_options=DEFAULT_RAW_BSON_OPTIONS)
            if (name.startswith("system.") and name != "system.js") or name in ("incarnation", "archiver"):
                continue
            if listed["type"] != "view":
                indexes = client[database][name].index_information()
                indexes.pop(FAILING_INDEX, None)
                documents = [bytes(document.raw) for document in collection.find()]
            documents = documents if listed["options"].get("capped") else sorted(documents)
            state[collection.full_name] = listed["type"], listed["options"], indexes, documents
    return state


def empty_server(client):
    for database in set(client.list_database_names()) - {"admin", "local", "config"}:
        client.drop_database(database)
    for name in client.admin.list_collection_names():
        if not name.startswith("system."):
            client.admin[name].drop()


def mark_time():
    """Return a time between the last write and the next: the oplog has milliseconds."""
    time.sleep(0.003)
    at = datetime.now(UTC)
    time.sleep(0.003)
    return at


class DdlLoad:
    """The changes of one writer. Each kind occurs once in every `len(KINDS)` steps."""

    DURING_DUMP = ("transaction", "keys", "capped", "change_case", "time_series", "view", "function")
    KINDS = (*DURING_DUMP, "rename", "index", "drop", "convert", "write")

    def __init__(self, client, dice: random.Random) -> None:
        self.client = client
        self.shop = client.shop
        self.dice = dice
        self.numbers = itertools.count()
        self.kinds = []
        self.crm = client["Crm"]

    def step(self) -> None:
        self.kinds = self.kinds or self.dice.sample(self.KINDS, len(self.KINDS))
        getattr(self, self.kinds.pop())()

    def step_during_dump(self, *_: object) -> None:
        self.transaction()
        getattr(self, self.dice.choice(self.DURING_DUMP))()

    def write(self, collection=None, session=None):
        collection = self.shop[self.dice.choice(NAMES)] if collection is None else collection
        for identity in self.dice.sample(range(6), 2):
            change = {"$inc": {"writes": 1}, "$set": {"n": next(self.numbers), "same": 1, "text": "x" * 300}}
            collection.update_one({"_id": identity}, change, upsert=True, session=session)
        return collection

    def transaction(self):
        with self.client.start_session() as session, session.start_transaction():
            self.write(self.shop.accounts, session).delete_one({"_id": self.dice.randrange(6)}, session=session)
            if self.dice.random() < 0.2:
                session.abort_transaction()

    def keys(self):
        self.write(self.client.admin.datakeys)

    def capped(self):
        """Documents are evicted, inserted again, and grow beyond the cap."""
        if "log" not in self.crm.list_collection_names():
            self.crm.create_collection("log", capped=True, size=4096, **self.dice.choice([{}, {"max": 12}]))
        self.crm.log.insert_many({"_id": next(self.numbers)} for _ in range(15))
        self.crm.log.insert_one(self.crm.log.find_one_and_delete({}))
        self.crm.log.update_many({}, {"$set": {"text": "x" * 500}})

    def change_case(self):
        self.client.drop_database(self.crm)
        self.crm = self.client["crm" if self.crm.name == "Crm" else "Crm"]
        self.capped()

    def time_series(self):
        if "ticks" not in self.shop.list_collection_names():
            self.shop.create_collection("ticks", timeseries={"timeField": "at"}).create_index("n")
        for _ in range(2):
            self.shop.ticks.insert_one({"at": datetime(2024, 1, 1), "n": next(self.numbers)})
        if self.dice.random() < 0.4:
            self.shop.ticks.drop()

    def view(self):
        database = self.dice.choice([self.shop, self.crm])
        database.seen.drop()
        database.create_collection("seen", viewOn=NAMES[0], pipeline=[{"$match": {"n": next(self.numbers)}}])

    def function(self):
        self.shop["system.js"].insert_one({"_id": f"f{next(self.numbers)}", "value": Code("function () {}")})

    def rename(self):
        source = self.write().full_name
        targets = [f"{database}.{name}" for database in ("shop", self.crm.name) for name in NAMES]
        target = self.dice.choice([target for target in targets if target != source])
        self.client.admin.command("renameCollection", source, to=target, dropTarget=True)

    def index(self):
        self.write().create_index("n", unique=True)
        with suppress(DuplicateKeyError):
            self.write().create_index("same", unique=True)

    def drop(self):
        self.write().drop()

    def convert(self):
        self.shop.command("convertToCapped", self.write().name, size=1024)
