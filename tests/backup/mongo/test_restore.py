"""Every kind of MongoDB change is restored exactly, both from the oplog and from a dump."""

from __future__ import annotations

import os
from contextlib import nullcontext
from dataclasses import replace
from datetime import UTC, datetime

import pytest

from tests.backup.mongo.changes import CHANGES, contents
from tests.suites.faults.recovery.mongo_pitr import Archiver
from tests.support.mongo_databases import drop_user_databases
from tests.support.wait import wait_until
from tiering import errors
from tiering.backup.mongo.backups import MongoBackups
from tiering.backup.mongo.restore import restore_server
from tiering.backup.mongo.take import take_mongo_backup
from tiering.backup.mongo.window import PART_BYTES
from tiering.backup.stores.mongo.layout import shapes_to_json
from tiering.model.backup import BackupState
from tiering.stores.mongo.server.connection import CollectionShape, MongoServer

pytestmark = pytest.mark.slow


def test_every_change_is_restored_exactly(urls, catalogue):
    source_url, target_url = urls
    with MongoServer(source_url) as source, MongoServer(target_url) as target:
        drop_user_databases(source)
        before = take_mongo_backup(catalogue, source_url, "main", datetime.now(UTC))
        with Archiver(catalogue, source_url) as archiver:
            for name, change in CHANGES.items():
                change(source.database(name))
            after = take_mongo_backup(catalogue, source_url, "main", datetime.now(UTC))
            newest = source.committed_position()
            wait_until(lambda: archiver.has(newest), "the archive has everything")
        expected = {name: contents(source.database(name)) for name in CHANGES}
        for way, taken in (("oplog", before), ("dump", after)):
            restore_server(
                catalogue, "latest", target_url, now=taken.ended_at, is_approved=True, backup_id=taken.backup_id
            )
            for name in CHANGES:
                assert contents(target.database(name)) == expected[name], f"{name}, from the {way}"


def test_oplog_is_stored_during_a_long_dump(urls, catalogue):
    with MongoServer(urls[0]) as source, MongoServer(urls[1]) as target:
        drop_user_databases(source)
        orders = source.collection("trading.orders")
        orders.insert_one({"_id": "count"})

        def is_stored():
            orders.update_one({"_id": "count"}, {"$inc": {"n": 1}})
            return any("oplog.bson" in stat.key for stat in catalogue.vault.list_objects("backups/"))

        def write_meanwhile(_, what):
            if what == "trading.orders":
                orders.insert_many({"bytes": os.urandom(PART_BYTES // 4)} for _ in range(5))
                wait_until(is_stored, "a part of the log is in the vault")

        taken = take_mongo_backup(catalogue, urls[0], "main", datetime.now(UTC), write_meanwhile)
        assert taken.facts["oplog_objects"] > 1
        restore_server(catalogue, "latest", urls[1], now=taken.ended_at, is_approved=True)
        assert contents(target.database("trading")) == contents(source.database("trading"))


@pytest.mark.parametrize(
    ("facts", "hint"),
    [({"version": "99.0.0"}, "mongod of the backup's version"), ({"embedded": "0.7"}, "new full backup")],
)
def test_data_that_another_server_version_rejects_does_not_fail_the_backup(urls, catalogue, facts, hint):
    with MongoServer(urls[0]) as source, MongoServer(urls[1]) as target:
        drop_user_databases(source)
        taken = take_mongo_backup(catalogue, urls[0], "main", datetime.now(UTC))
        unknown = CollectionShape("unknown", "c", indexes=({"key": {"a": "no such kind"}, "name": "a"},))
        shapes = catalogue.vault.put("shapes.json", shapes_to_json([unknown]))
        for name, more, state in (("other", facts, BackupState.UPLOADED), ("same", {}, BackupState.FAILED)):
            objects = (shapes, *taken.objects[1:])
            changed = replace(taken, backup_id=taken.backup_id + name, objects=objects, facts={**taken.facts, **more})
            catalogue.publish(changed)
            drop_user_databases(target)
            with pytest.raises(errors.PermanentError, match=hint if more else "no such kind"):
                MongoBackups(catalogue, scratch_server=lambda _: nullcontext(urls[1])).prove(changed, datetime.now(UTC))
            assert catalogue.entry(changed.backup_id).state is state
