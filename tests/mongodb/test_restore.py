"""Whatever was done to a MongoDB comes back exactly: out of its log and out of a dump."""

from __future__ import annotations

import os
from datetime import UTC, datetime

import pytest
from pydantic import SecretStr

from tests.faults.recovery.mongo_pitr import Archiver
from tests.mongodb.changes import CHANGES, contents
from tests.wait import wait_until
from tiering import errors
from tiering.embedded import Stack
from tiering.embedded.scratch.servers import scratch_mongo
from tiering.model.backup import BackupState
from tiering.ops.backup.mongo.prove import prove
from tiering.ops.backup.mongo.restore import restore
from tiering.ops.backup.mongo.take import backup
from tiering.ops.backup.mongo.window import PART_BYTES
from tiering.stores.mongo.server.connection import MongoServer
from tiering.stores.mongo.server.dump import clear


@pytest.fixture(scope="module")
def urls():
    with scratch_mongo() as source, scratch_mongo() as target:
        yield source, target


@pytest.mark.parametrize("name", CHANGES)
def test_it_comes_back(urls, catalogue, name):
    source_url, target_url = urls
    with MongoServer(source_url) as source, MongoServer(target_url) as target:
        clear(source)
        before = backup(catalogue, source_url, "main", datetime.now(UTC))
        with Archiver(catalogue, source_url) as archiver:
            CHANGES[name](source.database("trading"))
            after = backup(catalogue, source_url, "main", datetime.now(UTC))
            newest = source.now()
            wait_until(lambda: archiver.has(newest), "the archive has everything")
        expected = contents(source.database("trading"))
        for way, taken in (("log", before), ("dump", after)):
            restore(catalogue, "latest", target_url, now=taken.ended_at, is_approved=True, backup_id=taken.backup_id)
            assert contents(target.database("trading")) == expected, way


def test_the_log_of_a_long_dump_is_stored_while_the_dump_goes_on(urls, catalogue):
    with MongoServer(urls[0]) as source, MongoServer(urls[1]) as target:
        clear(source)
        orders = source.collection("trading.orders")
        orders.insert_one({"_id": "count"})

        def is_stored():
            orders.update_one({"_id": "count"}, {"$inc": {"n": 1}})
            return any("oplog.bson" in stat.key for stat in catalogue.vault.names("backups/"))

        def write_meanwhile(_, what):
            if what == "trading.orders":
                orders.insert_many({"bytes": os.urandom(PART_BYTES // 4)} for _ in range(5))
                wait_until(is_stored, "a part of the log is in the vault")

        taken = backup(catalogue, urls[0], "main", datetime.now(UTC), write_meanwhile)
        assert taken.facts["oplog_objects"] > 1
        restore(catalogue, "latest", urls[1], now=taken.ended_at, is_approved=True)
        assert contents(target.database("trading")) == contents(source.database("trading"))


def test_what_the_embedded_server_cannot_hold_condemns_no_backup(urls, catalogue, monkeypatch):
    with MongoServer(urls[0]) as source:
        clear(source)
        for name in ("indexes", "odd_fields", "empty_timestamps"):
            CHANGES[name](source.database(name))
    taken = backup(catalogue, urls[0], "main", datetime.now(UTC))
    with monkeypatch.context() as changed:
        changed.setenv("PATH", "")
        with pytest.raises(errors.Unsupported, match="Put a mongod of its version on PATH"):
            prove(catalogue, taken, scratch_mongo, datetime.now(UTC))
    assert catalogue.entry(taken.backup_id).state is BackupState.UPLOADED
    prove(catalogue, taken, scratch_mongo, datetime.now(UTC))
    assert catalogue.entry(taken.backup_id).state is BackupState.PROVEN


@pytest.mark.parametrize("begins_with_mongod", [True, False])
def test_a_stack_stays_with_its_program_under_another_path_and_port(mongod, tmp_path, monkeypatch, begins_with_mongod):
    for start, has_mongod in enumerate((begins_with_mongod, not begins_with_mongod), 1):
        monkeypatch.setenv("PATH", str(mongod.parent) if has_mongod else "")
        with Stack(tmp_path, {"mongo"}) as stack, MongoServer(SecretStr(stack.mongo.url(""))) as server:
            server.collection("trading.starts").insert_one({})
            assert server.collection("trading.starts").count_documents({}) == start
            assert server.is_embedded is not begins_with_mongod
        stack.state.drop_ports("mongo")
