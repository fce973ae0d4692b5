"""A drawn mistake, later writes, moves and an erasure, and then a repair by PITR. The twin never sees the mistake."""

import json
import random
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from datetime import UTC, datetime, timedelta
from uuid import uuid4

import pytest

from tests.support.seeds import choose_seed
from tests.support.setups.archived import archived, streaming
from tests.support.setups.installation import NOW
from tests.support.setups.mistakes import BackedUpShop, delete_orders
from tests.support.setups.shop import FAMILY, TABLES
from tests.support.wait import wait_until
from tiering.backup.api import backups_of, open_configured_catalogue
from tiering.model.backup import StoreName

pytestmark = pytest.mark.slow

WITH_PITR = (("method: logical, ", ""), ("retention: 7d", "log: continuous, retention: 7d"))
MOVES = ("hot-to-warm", "compress", "warm-to-cold")
ONLY_JANUARY = datetime(2025, 5, 15, tzinfo=UTC)
"""A time at which February is not due yet."""


@pytest.fixture
def shop():
    with archived("mongo") as site:
        shop = BackedUpShop(site.directory)
        shop.set_policy(*WITH_PITR)
        shop.sql('CREATE SCHEMA "Shop"; CREATE SCHEMA twin')
        shop.both(TABLES)
        shop.add_clicks()
        shop.ok("install")
        with streaming(shop):
            shop.back_up()
            yield shop


@contextmanager
def archived_database(shop):
    """Yield MongoDB's database once its oplog is being archived: an earlier backup could end before the archive."""
    with shop.entered():
        _, catalogue = open_configured_catalogue()
    with streaming(shop, "mongodb") as is_running, shop.mongo() as database:

        def has_begun():
            database.entries.insert_one({})
            return is_running(None) and catalogue.logs(StoreName.MONGODB, "main")

        wait_until(has_begun, "the first range of the oplog is archived")
        yield database


def wait_for_archive(shop, store, at):
    def is_archived():
        shop.sql("INSERT INTO entries SELECT count(*) FROM entries")
        with shop.mongo() as database:
            database.entries.insert_one({})
        with shop.entered():
            return backups_of(open_configured_catalogue()[1], store, "main").window().ends > at + timedelta(seconds=1)

    wait_until(is_archived, "the archive is past the mistake")


def time_before_next_write(shop):
    """Return a time that the oplog has passed. Its times are rounded down, so a prompt write could count as earlier."""
    at = shop.clock()
    wait_for_archive(shop, StoreName.MONGODB, at)
    return at


@contextmanager
def running_writer(shop):
    stop = threading.Event()

    def write():
        while not stop.wait(0.3):
            shop.both(f"INSERT INTO orders (number, created_at) VALUES ('{uuid4()}', '{NOW}')")

    with ThreadPoolExecutor(1) as pool:
        writer = pool.submit(write)
        try:
            yield
        finally:
            stop.set()
        writer.result()


def move_some(shop, dice, dataset):
    """Leave January hot, or take it to the warm tier or to the lake. Return whether it is in the lake."""
    steps = [("hot-to-warm", ONLY_JANUARY), ("warm-to-cold", NOW)][: dice.randrange(3)]
    for transition, at in steps:
        shop.move(dataset, transition, at=at)
    return len(steps) == 2


def move_and_erase(shop, dice, dataset, person):
    steps = [lambda: shop.move(dataset, *MOVES[: dice.randint(1, 3)]), lambda: shop.erase(person)]
    for step in dice.sample(steps, 2):
        step()


def test_a_family_equals_its_twin_after_each_repair(shop):
    dice = random.Random(choose_seed())
    for number, kind in enumerate(dice.sample(["orders", "children", "update"], 3)):
        chosen = f"id % {dice.randint(2, 5)} = 1"
        mistake, *options = {
            "orders": [delete_orders(chosen)],
            "children": [f"DELETE FROM notes WHERE item_id IN (SELECT id FROM items WHERE order_{chosen})"],
            "update": [f"UPDATE orders SET total = -1 WHERE {chosen} AND id <= 600", "--replace", "--column", "total"],
        }[kind]
        print(mistake)
        move_some(shop, dice, "orders")
        before = shop.clock()
        shop.own(mistake)
        shop.both(
            f"""INSERT INTO orders (number, created_at)
                VALUES ('new {number}', '{NOW}'), ('late {number}', '2025-01-09');
                UPDATE orders SET customer = {number} WHERE id > 500 AND ({kind != "orders"} OR NOT {chosen})
                    AND created_at >= '2025-02-01'; -- a late row of January may have moved
                {delete_orders(f"id BETWEEN 400 AND {410 + 10 * number} AND NOT {chosen}")}"""
        )
        move_and_erase(shop, dice, "orders", f"buyer-number-{number}")
        wait_for_archive(shop, StoreName.POSTGRESQL, before)
        with running_writer(shop):
            tables = shop.repair("orders", before, "--where", chosen, *options)["tables"]
        assert sum(table["counts"]["written"] for table in tables)
        shop.assert_same_answer(*FAMILY)
        shop.move("orders", "hot-to-warm", "merge")
        assert shop.count("orders WHERE created_at < '2026-01-01'") == 0, "the units move again"
        shop.ok("untier", "orders")
        shop.assert_all_in_place(*FAMILY)
        shop.ok("untier", "orders", "--resume-tiering")
    shop.ok("fsck", "--deep", "--at", NOW)


def test_a_collection_equals_its_twin_after_each_repair(shop):
    dice = random.Random(choose_seed())
    with archived_database(shop) as database:
        shop.back_up("mongodb")
        clicks = database.userClicks
        for number, kind in enumerate(dice.sample(["delete", "update", "all tiers"], 3)):
            divisor = dice.randint(2, 5)
            chosen = {"_id": {"$mod": [divisor, 1]}}
            if kind == "all tiers":
                chosen = {"buyer": f"clicker-{divisor + 1}"}
                shop.move("clicks", "hot-to-warm", at=ONLY_JANUARY)
            print(kind, chosen)
            is_cold = move_some(shop, dice, "clicks")
            before = time_before_next_write(shop)
            options = []
            if kind == "delete":
                clicks.delete_many(chosen)
            elif kind == "update":
                clicks.update_many(chosen, {"$set": {"n": -1, "wrong": True}})
                options = ["--replace", "--column", "n", "--column", "wrong"]
            else:
                shop.ok("delete", "clicks", "--where", f"buyer = '{chosen['buyer']}'")
            others = {"$nor": [chosen]}
            for collection in (clicks, database.twin):
                collection.insert_one({"_id": 1000 + number, "at": NOW})
                collection.update_many({"_id": {"$gt": 200}, **({} if options else others)}, {"$push": {"tags": kind}})
                collection.delete_many({"_id": {"$gt": 160, "$lt": 170 + 5 * number}, **others})
            move_and_erase(shop, dice, "clicks", f"clicker-{number}")
            for store in (StoreName.MONGODB, StoreName.POSTGRESQL):
                wait_for_archive(shop, store, before)
            result = shop.repair("clicks", before, "--where", json.dumps(chosen), *options)
            if kind == "all tiers" and is_cold:  # the erasure has deleted the only file that had these documents
                assert "clicks/2025-01-01" in result["unchecked"]
                database.twin.delete_many({**chosen, "at": {"$lt": datetime(2025, 2, 1, tzinfo=UTC)}})
            [table] = result["tables"]
            assert table["counts"]["written"]
            assert shop.query("SELECT count(*) FROM clicks") == [(database.twin.count_documents({}),)]
            shop.move("clicks", "hot-to-warm", "merge")
            shop.ok("untier", "clicks")
            assert list(clicks.find().sort("_id")) == list(database.twin.find().sort("_id"))
            shop.ok("untier", "clicks", "--resume-tiering")
    shop.ok("fsck", "--deep", "--at", NOW)


def test_a_dropped_collection_returns_with_its_indexes_and_a_reused_value_stays(shop):
    with archived_database(shop) as database:
        users = database.create_collection("users", collation={"locale": "en", "strength": 2})
        users.create_index("name", unique=True)
        users.insert_many(documents := [{"_id": n, "name": f"user {n}"} for n in range(1200)])
        definition = users.options(), users.index_information()
        shop.back_up("mongodb")
        before = time_before_next_write(shop)
        users.drop()
        wait_for_archive(shop, StoreName.MONGODB, shop.clock())
        shop.repair("users", before, "--collection")
        assert (users.options(), users.index_information()) == definition
        assert list(users.find().sort("_id")) == documents
        users.delete_many({"_id": {"$lt": 3}})
        with shop.compare("users", before, is_collection=True) as repair:
            assert [row.earlier for row in repair.read_examples()] == [{"name": f"user {n}"} for n in range(3)]
            users.insert_many([{"_id": 0, "name": "later"}, {"_id": -1, "name": "user 1"}])
            assert "1 row refused: a unique index" in repair.apply(NOW, "test").problems["users"]
        shop.repair("users", before, "--collection", "--into", "copied")
        assert list(database.copied.find().sort("_id")) == documents[:2]


def test_documents_past_their_tenants_retention_stay_away(shop):
    rule = "tenant_retention: {column: buyer, keep: {clicker-1: 30d}}"
    shop.set_policy(*WITH_PITR, ("clicks: {", f"clicks: {{{rule}, "))
    with archived_database(shop) as database:
        shop.back_up("mongodb")
        before = time_before_next_write(shop)
        database.userClicks.delete_many({"_id": {"$lt": 249}})
        wait_for_archive(shop, StoreName.MONGODB, shop.clock())
        with shop.compare("clicks", before) as repair:
            repair.apply(NOW, "test")
        database.twin.delete_many({"buyer": "clicker-1", "at": {"$lt": NOW}})
        assert list(database.userClicks.find().sort("_id")) == list(database.twin.find().sort("_id"))
