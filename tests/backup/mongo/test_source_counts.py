"""A MongoDB backup is held against the server's own counts, and a lost cursor is not taken for a drop."""

from dataclasses import replace
from datetime import UTC, datetime

import pytest
from pymongo import MongoClient

from tests.support.setups.short_backups import republish
from tiering import errors
from tiering.backup.mongo import standalone
from tiering.backup.mongo.backups import MongoBackups
from tiering.backup.mongo.take import take_mongo_backup
from tiering.stores.mongo.server.connection import MongoServer


@pytest.fixture
def shop(target_url):
    with MongoClient(target_url.get_secret_value()) as client:
        client.drop_database("shop")
        client.shop.accounts.insert_many({"_id": number} for number in range(12_000))
        client.shop.queue.insert_many({"_id": number} for number in range(100))
        client.shop.visits.insert_one({})
        yield client.shop


def take(catalogue, url, has_oplog=True, **actions):
    """Take a backup, and run each action after the first batch of the collection with its name."""

    def act(_, namespace):
        if action := actions.pop(namespace.removeprefix("shop."), None):
            action()

    if has_oplog:
        return take_mongo_backup(catalogue, url, "main", datetime.now(UTC), act)
    with MongoServer(url, "main") as server:
        return standalone.take_backup(catalogue, server, None, datetime.now(UTC), act)


def test_a_killed_cursor_is_not_excused_by_the_drop_of_another_collection(catalogue, target_url, shop):
    def kill_cursor():
        pipeline = [{"$currentOp": {"idleCursors": True}}, {"$match": {"ns": "shop.accounts"}}]
        [operation] = shop.client.admin.aggregate(pipeline)
        shop.command("killCursors", "accounts", cursors=[operation["cursor"]["cursorId"]])
        shop.visits.drop()

    with pytest.raises(errors.CommitConflict, match=r"cursor on shop\.accounts was lost"):
        take(catalogue, target_url, accounts=kill_cursor)
    assert not catalogue.entries()


def test_verify_fails_a_dump_that_has_lost_a_part(catalogue, target_url, shop):
    backup = take(catalogue, target_url)
    catalogue.vault.discard([part.name for part in backup.objects if "/queue." in part.name])
    with pytest.raises((errors.NotFound, errors.CorruptCopy)):
        MongoBackups(catalogue).verify(backup, datetime.now(UTC))
    assert catalogue.entry(backup.backup_id).state == "FAILED"


@pytest.mark.slow
def test_a_database_that_is_dropped_during_its_dump_passes(catalogue, target_url, shop):
    backup = take(catalogue, target_url, accounts=lambda: shop.client.drop_database("shop"))
    assert MongoBackups(catalogue).prove(backup, datetime.now(UTC))["documents"] == 0


@pytest.mark.slow
@pytest.mark.parametrize("has_oplog", [True, False])
def test_a_backup_without_a_collections_documents_fails(catalogue, target_url, shop, has_oplog):
    backup = take(catalogue, target_url, has_oplog)
    backup.facts["collections"][0].update(count=0, hash_sum="0", size_bytes=0, objects=[])
    republish(catalogue, backup)
    backups = MongoBackups(replace(catalogue))
    backups.verify(backup, datetime.now(UTC))
    with pytest.raises(errors.VerificationError, match=r"shop\.accounts has 0 of 12,000 documents"):
        backups.prove(backup, datetime.now(UTC))


@pytest.mark.slow
@pytest.mark.parametrize(("has_oplog", "caveat_count"), [(True, 0), (False, 1)])
def test_a_queue_that_is_empty_only_while_it_is_dumped_passes(catalogue, target_url, shop, has_oplog, caveat_count):
    backup = take(
        catalogue,
        target_url,
        has_oplog,
        accounts=lambda: shop.queue.delete_many({}),
        visits=lambda: shop.queue.insert_many({"_id": number} for number in range(100)),
    )
    MongoBackups(catalogue).prove(backup, datetime.now(UTC))
    assert len(catalogue.entry(backup.backup_id).not_compared) == caveat_count
