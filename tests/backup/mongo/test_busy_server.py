"""Backups finish while collections are renamed and replaced, and no operation needs more than a majority."""

from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, suppress
from random import Random

import pytest
from pymongo import MongoClient

from tests.backup.mongo.orders import now
from tests.support.seeds import choose_seed
from tests.support.setups.mongo_replica_set import mongo_replica_set
from tests.support.wait import wait_until
from tiering.backup.mongo.backups import MongoBackups
from tiering.backup.mongo.restore import restore_server
from tiering.backup.mongo.take import take_mongo_backup
from tiering.model.document_time import TimeField
from tiering.stores.mongo.documents import MongoDatabase

pytestmark = pytest.mark.slow

DATABASES = ("shop", "crm")


def read_state(client):
    collections = [
        client[database][name] for database in DATABASES for name in client[database].list_collection_names()
    ]
    return {c.full_name: (list(c.find().sort("_id")), sorted(c.index_information())) for c in collections}


def read_restored(catalogue, backup, url):
    restore_server(catalogue, backup.ends, url, now=now(), backup_id=backup.backup_id, is_approved=True)
    with MongoClient(url.get_secret_value()) as client:
        return read_state(client)


def fill_shop(client):
    for database in DATABASES:
        client.drop_database(database)
    for name, count in (("a", 3), ("b", 4100), ("c", 5), ("d", 7)):
        client.shop[name].create_index(name)
        client.shop[name].insert_many({"_id": number, name: 1} for number in range(count))
    return client.shop


@pytest.fixture
def client(urls):
    with MongoClient(urls[0].get_secret_value()) as opened:
        yield opened


def test_an_out_after_every_batch_costs_no_second_dump(catalogue, urls, client):
    shop = fill_shop(client)
    dumped = []

    def replace_report(_, namespace):
        if namespace.startswith("shop."):
            dumped.append(namespace)
            shop.a.aggregate([{"$set": {"run": len(dumped)}}, {"$out": "c"}])

    backup = take_mongo_backup(catalogue, urls[0], "main", now(), replace_report)
    assert dumped.count("shop.a") == 1
    assert read_restored(catalogue, backup, urls[1]) == read_state(client)
    assert MongoBackups(catalogue).prove(backup, now())["documents"] == 4113


def change_at_random(client, random):
    shop = client.shop
    shop[random.choice("abcde")].update_one({"_id": 1}, {"$inc": {"writes": 1}}, upsert=True)
    source = random.choice(sorted(shop.list_collection_names()))
    target = random.choice(sorted(set("abcde") - {source}))
    match random.choice(["swap", "swap", "rename", "rename", "out", "drop", "move"]):
        case "swap":
            shop[target].update_one({"_id": 2}, {"$inc": {"writes": 1}}, upsert=True)
            for old, new in ((source, "spare"), (target, source), ("spare", target)):
                shop[old].rename(new)
        case "rename":
            shop[source].rename(target, dropTarget=True)
        case "out":
            shop[source].aggregate([{"$limit": 9}, {"$out": target}])
        case "drop":
            shop[source].drop()
        case "move":
            client.admin.command("renameCollection", f"shop.{source}", to=f"crm.{target}", dropTarget=True)


def test_random_renames_during_the_dump_restore_exactly(catalogue, urls, client):
    random = Random(choose_seed())
    changes_left = 0

    def change(_, namespace):
        nonlocal changes_left
        if namespace.startswith("shop.") and changes_left and random.random() < 0.7:
            changes_left -= 1
            change_at_random(client, random)

    for _ in range(8):
        fill_shop(client)
        changes_left = 4
        backup = take_mongo_backup(catalogue, urls[0], "main", now(), change)
        assert read_restored(catalogue, backup, urls[1]) == read_state(client)


@pytest.fixture(scope="module")
def members(tmp_path_factory):
    with mongo_replica_set(tmp_path_factory.mktemp("members")) as started:
        yield started


def test_a_lagging_secondary_serves_the_dump_once_it_has_caught_up(catalogue, members, target_url):
    shop = fill_shop(members.client)
    members.await_replication()
    port, other_port = members.secondaries()
    config = members.client.admin.command("replSetGetConfig")["config"]
    config["members"][members.ports.index(port)]["tags"] = {"use": "backup"}
    members.client.admin.command("replSetReconfig", config | {"version": config["version"] + 1})
    with members.connect(other_port) as other:
        other.admin.command("replSetSyncFrom", f"127.0.0.1:{members.primary()}")
    url = members.url(readPreference="secondary", readPreferenceTags="use:backup")
    with members.connect(port) as secondary, ThreadPoolExecutor() as pool:
        wait_until(lambda: secondary.admin.command("hello").get("tags"), "the new configuration")
        secondary.admin.command("configureFailPoint", "rsSyncApplyStop", mode="alwaysOn")
        for number in range(100, 103):
            shop.a.insert_one({"_id": number})
        taking = pool.submit(take_mongo_backup, catalogue, url, "main", now())
        with suppress(TimeoutError):
            taking.result(5)  # long enough for a backup that does not wait to miss those documents
        secondary.admin.command("configureFailPoint", "rsSyncApplyStop", mode="off")
        backup = taking.result()
        assert secondary.admin.command("top")["totals"]["shop.b"]["getmore"]["count"] > 0
    assert read_restored(catalogue, backup, target_url) == read_state(members.client)


def test_a_restore_and_our_index_builds_finish_without_the_third_member(catalogue, urls, client, members):
    fill_shop(client)
    backup = take_mongo_backup(catalogue, urls[0], "main", now())

    def restore_and_index():
        state = read_restored(catalogue, backup, members.url())
        with closing(MongoDatabase(members.url("shop"), "shop")) as shop:
            shop.prepare_collection("a", TimeField("at"))
            shop.mark_as_own("a")
            shop.copy_indexes("a", shop.indexes("b"))
        return state

    def find_build_that_needs_all():
        is_ours = {"appName": {"$regex": "^tiering"}, "command.createIndexes": {"$exists": True}}
        is_stuck = {"command.commitQuorum": None, "secs_running": {"$gt": 5}}
        return list(members.client.admin.aggregate([{"$currentOp": {}}, {"$match": is_ours | is_stuck}]))

    port = members.secondaries()[0]
    members.kill(port)
    with ThreadPoolExecutor() as pool:
        work = pool.submit(restore_and_index)
        try:
            wait_until(lambda: work.done() or find_build_that_needs_all())
            assert work.done(), "an index build waits for every member"
        finally:
            members.start(port)
    assert work.result() == read_state(client)
