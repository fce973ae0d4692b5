"""A restore of MongoDB that is refused or fails leaves the server's documents, and a wrong dump does not pass."""

from contextlib import nullcontext
from dataclasses import replace
from datetime import timedelta

import pytest

from tests.backup.mongo.orders import ORDERS, now
from tests.support.setups.table_dataset import NOW
from tiering import errors
from tiering.backup.mongo.backups import MongoBackups, _connect
from tiering.backup.mongo.replacement import require_free_names
from tiering.backup.mongo.restore import restore_server
from tiering.backup.mongo.take import take_mongo_backup
from tiering.backup.plan.heartbeat import first_beat, next_beat
from tiering.backup.stores.mongo import namespaces
from tiering.backup.stores.mongo.replay import OplogReplay, ReplayRules
from tiering.backup.stores.mongo.time_series import require_same_buckets
from tiering.model.backup import BackupState
from tiering.stores.mongo.server.connection import RECOVERY_DATABASE, MongoServer
from tiering.stores.mongo.server.inventory import read_inventory
from tiering.stores.mongo.server.position import OplogPosition
from tiering.stores.servers.heartbeat import MongoBeats


@pytest.fixture
def server(target_url):
    """A server with one order."""
    with MongoServer(target_url) as opened:
        for database in (*opened.databases(), RECOVERY_DATABASE):
            opened.client.drop_database(database)
        opened.collection(ORDERS).insert_one({"_id": 1, "state": "older"})
        yield opened


@pytest.fixture
def backup(server, target_url, catalogue):
    """A backup of the order, which has changed since."""
    taken = take_mongo_backup(catalogue, target_url, "main", now())
    server.collection(ORDERS).update_one({}, {"$set": {"state": "newer"}})
    return taken


@pytest.fixture
def replay(server):
    """A replay that has loaded the orders."""
    started = OplogReplay(server, lambda namespace, _: namespace, ReplayRules())
    for shape in read_inventory(server).shapes:
        started.create_collection(shape)
    return started


def states(server):
    return server.collection(ORDERS).distinct("state")


def test_documents_stay_without_approval(server, target_url, catalogue, backup):
    with pytest.raises(errors.HeldError, match="approve replacing"):
        restore_server(catalogue, "latest", target_url, now=now())

    assert states(server) == ["newer"]


def test_documents_stay_if_their_replacements_were_changed(server, target_url, catalogue, backup):
    def change_staged_documents(_, subject):
        if subject == ORDERS:
            database = server.database("trading")
            [staged] = set(database.list_collection_names()) - {"orders"}
            database[staged].insert_one({"_id": 2})

    with pytest.raises(errors.FingerprintMismatch, match="checksum differs"):
        restore_server(catalogue, "latest", target_url, now=now(), is_approved=True, progress=change_staged_documents)

    assert states(server) == ["newer"]


def test_a_copy_of_time_series_buckets_must_equal_its_source(server):
    server.collection("trading.staged").insert_one({"_id": 1})

    with pytest.raises(errors.FingerprintMismatch, match="trading.ticks"):
        require_same_buckets(server, "trading.staged", "trading.system.buckets.ticks")


def test_the_database_of_a_time_series_collection_is_not_replaced_in_another_case():
    with pytest.raises(errors.HeldError, match="Trading.ticks"):
        require_free_names([ORDERS], ["shop.ticks", "Trading.ticks"])


def test_a_failed_backup_is_not_restored(server, target_url, catalogue, backup):
    catalogue.mark_state(backup, BackupState.FAILED, now(), {}, "a part is damaged")

    with pytest.raises(errors.NotFound, match="there is no backup"):
        restore_server(catalogue, "latest", target_url, now=now(), is_approved=True)

    assert states(server) == ["newer"]


def test_a_named_backup_from_after_the_target_is_not_restored(server, target_url, catalogue, backup):
    target = str(OplogPosition.parse(backup.ends).preceding)

    with pytest.raises(errors.NotFound, match="after the target"):
        restore_server(catalogue, target, target_url, now=now(), is_approved=True, backup_id=backup.backup_id)

    assert states(server) == ["newer"]


@pytest.mark.parametrize("change", [{"count": 2}, {"hash_sum": "0"}], ids=["count", "checksum"])
def test_a_dump_with_other_documents_than_recorded_fails(catalogue, backup, change):
    [orders] = backup.facts["collections"]

    with pytest.raises(errors.FingerprintMismatch, match=ORDERS):
        MongoBackups(catalogue).verify(replace(backup, facts={**backup.facts, "collections": [orders | change]}), now())

    assert catalogue.entry(backup.backup_id).state is BackupState.FAILED


def test_a_dump_that_lacks_an_oplog_entry_fails(catalogue, backup):
    facts = {**backup.facts, "oplog_entries": backup.facts["oplog_entries"] + 1}

    with pytest.raises(errors.FingerprintMismatch, match="oplog"):
        MongoBackups(catalogue).verify(replace(backup, facts=facts), now())

    assert catalogue.entry(backup.backup_id).state is BackupState.FAILED


@pytest.mark.parametrize("fact", ["collections", "oplog_entries"])
def test_a_test_restore_compares_the_dump_with_its_record_too(server, target_url, catalogue, backup, fact):
    [orders] = backup.facts["collections"]
    wrong_facts = {"collections": [orders | {"hash_sum": "0"}], "oplog_entries": backup.facts["oplog_entries"] + 1}
    wrong = replace(backup, facts={**backup.facts, fact: wrong_facts[fact]})
    catalogue.vault.discard([f"catalogue/mongodb/main/{backup.backup_id}/UPLOADED"])
    catalogue.publish(wrong)
    server.client.drop_database("trading")

    with pytest.raises(errors.FingerprintMismatch, match="expected"):
        MongoBackups(replace(catalogue), scratch_server=lambda _: nullcontext(target_url)).prove(wrong, now())

    assert catalogue.entry(backup.backup_id).state is BackupState.FAILED


def test_a_dump_that_lacks_a_heartbeat_fails_its_test_restore(server, target_url, catalogue):
    first = first_beat("abcd", NOW)
    second = next_beat(first, NOW + timedelta(seconds=1))
    third = next_beat(second, NOW + timedelta(seconds=2))
    with _connect(target_url, "trading") as database:
        MongoBeats("mongodb/main", database).append([first, third])
    backup = take_mongo_backup(catalogue, target_url, "main", now())
    server.client.drop_database("trading")

    with pytest.raises(errors.FingerprintMismatch, match="beats 2 are missing"):
        MongoBackups(catalogue, scratch_server=lambda _: nullcontext(target_url)).prove(backup, now())

    assert catalogue.entry(backup.backup_id).state is BackupState.FAILED


def test_a_rename_of_an_unknown_collection_fails_and_drops_nothing(server, replay):
    with pytest.raises(errors.CorruptCopy, match="does not exist"):
        replay._rename_collection("trading.unknown", ORDERS)

    assert states(server) == ["older"]


def test_a_rename_outside_the_backup_is_skipped(replay):
    replay._rename_collection("config.first", "config.second")

    assert list(replay.contents) == [ORDERS]


def test_a_database_with_data_is_not_dropped_for_one_whose_name_differs_only_in_case(server):
    with pytest.raises(namespaces.DatabaseCaseTaken):
        namespaces.create_collection(server, "Trading.customers", {})

    assert states(server) == ["older"]


def test_another_error_is_not_taken_for_a_conflict_of_case(server):
    with pytest.raises(errors.PermanentError, match="size"):
        namespaces.create_collection(server, "trading.customers", {"capped": True})


def test_an_internal_database_stays_even_without_user_collections(server):
    database = server.database(RECOVERY_DATABASE)
    database.create_collection("system.profile", capped=True, size=4096)

    namespaces.drop_database_if_empty(server, RECOVERY_DATABASE)

    assert database.list_collection_names() == ["system.profile"]
