"""A server without an oplog has full backups, which promise no more than they hold."""

from __future__ import annotations

import json
import threading
from base64 import b64encode
from contextlib import contextmanager
from datetime import UTC, datetime, timedelta

import pytest
from pydantic import SecretStr
from pymongo import MongoClient

from tests.backup.mongo.changes import contents
from tests.support.commands import environment
from tests.support.mongo_databases import drop_user_databases
from tests.support.servers.standalone_mongo import standalone_mongo
from tiering import errors
from tiering.backup import api
from tiering.backup.interface import RestoreRequest
from tiering.backup.mongo.backups import MongoBackups
from tiering.backup.mongo.service import OplogArchiveService
from tiering.cli.commands import run
from tiering.context import open_current_stores
from tiering.lifecycle import Operation, begin_operation
from tiering.lifecycle.plan import MARKS_COLLECTION
from tiering.model.backup import BackupKind, BackupState
from tiering.recovery.api import backed_up_sources
from tiering.recovery.recover import plan_recovery
from tiering.stores.mongo.server.connection import RECOVERY_DATABASE, MongoServer
from tiering.stores.mongo.server.dump import BATCH_DOCUMENTS
from tiering.stores.postgres.connection import execute
from tiering.tradingagents.stubs import STATE_DATABASE


def now():
    return datetime.now(UTC)


@pytest.fixture(scope="module")
def url(tmp_path_factory):
    with standalone_mongo(tmp_path_factory.mktemp("standalone")) as started:
        yield started


@pytest.fixture
def database(url):
    with MongoServer(url) as server:
        drop_user_databases(server)
        server.client.drop_database(RECOVERY_DATABASE)
        yield server.client.get_default_database()


@pytest.fixture
def backups(catalogue, urls):
    @contextmanager
    def emptied(_):
        with MongoServer(urls[1]) as server:
            drop_user_databases(server)
        yield urls[1]

    return MongoBackups(catalogue, scratch_server=emptied)


@pytest.fixture
def take(backups, settings, url):
    def taking(*meanwhile):
        """Take a backup, and call one of these functions after each batch."""
        left = list(meanwhile)
        return backups.take(settings, url, BackupKind.FULL, now(), lambda *_: left and left.pop(0)())

    return taking


@pytest.fixture
def configured(fresh_settings, monkeypatch, tmp_path):
    kit = {"TIERING_BACKUP_DIR": str(tmp_path / "backups"), "TIERING_BACKUP_KEY": b64encode(bytes(32)).decode()}
    for name, value in (environment(fresh_settings) | kit).items():
        monkeypatch.setenv(name, value)
    assert run(["backups", "init"]) == 0


def restore(backups, url, to="latest"):
    return backups.restore(RestoreRequest(to, url.get_secret_value(), now(), is_approved=True))


@pytest.mark.slow
def test_documents_that_move_during_the_backup_are_restored_once(database, backups, take, url):
    count = 2 * BATCH_DOCUMENTS
    database.zinc.insert_many({"_id": number} for number in range(count))
    database.create_collection("warm_zinc")

    def move():
        database.zinc.insert_one(database.zinc.find_one_and_delete({"_id": 0}))
        database.warm_zinc.insert_one(database.zinc.find_one_and_delete({"_id": count - 1}))

    backups.verify(take(move), now())
    expected = contents(database)
    database.zinc.drop()
    restore(backups, url)
    assert contents(database) == expected


@pytest.mark.slow
def test_platform_is_backed_up_by_a_reader_and_restored(database, url, configured, monkeypatch, capsys):
    database.news.insert_many({"title": f"标题 {number}", "number": number} for number in range(50))
    database.news.create_index([("title", "text")])
    database.news.create_index("number", unique=True)
    database.create_collection("titles", viewOn="news", pipeline=[{"$project": {"title": 1}}])
    database.create_collection("log", capped=True, size=4096).insert_many([{"_id": 2}, {"_id": 1}])
    database.client.admin.command(
        "createUser", "reader", pwd="of-a-test", roles=[{"role": "read", "db": database.name}]
    )
    monkeypatch.setenv("TIERING_PLATFORM_URL", url.get_secret_value().replace("//admin", "//reader"))
    capsys.readouterr()
    assert run(["backup", "mongodb", "--source", "platform", "--json"]) == 0
    said = capsys.readouterr()
    (taken,) = json.loads(said.out)["backups"]
    assert taken["state"] == "PROVEN"
    assert "no PITR" in taken["consistency"]
    assert taken["consistency"] in " ".join(said.err.split())
    assert backed_up_sources(api.open_configured_catalogue()[1], None) == [], (
        "drills and recoveries leave the platform alone"
    )

    expected = contents(database)
    database.client.drop_database(database)
    monkeypatch.setenv("TIERING_PLATFORM_URL", url.get_secret_value())
    assert run(["restore", "--store", "mongodb", "--source", "platform", "--into", "env:TIERING_PLATFORM_URL"]) == 0
    assert contents(database) == expected
    assert list(database.log.find()) == [{"_id": 2}, {"_id": 1}]
    assert run(["backup", "mongodb", "--source", "platform", "--no-prove"]) == 0
    assert run(["backups", "retention", "--apply"]) == run(["backups", "verify"]) == 0


@pytest.mark.slow
def test_only_the_backups_themselves_are_recovery_points(database, backups, take, url):
    database.notes.insert_one({"_id": 1})
    first = take()
    database.notes.insert_one({"_id": 2})
    between = now()
    second = take()
    assert backups.window().moments == (first.ended_at, second.ended_at)
    assert backups.check_archive(second, url, now() + timedelta(days=1), timedelta(minutes=1)) == []
    with pytest.raises(errors.NotFound, match=f"(?s)no PITR.*--backup {first.backup_id}"):
        restore(backups, url, between.isoformat())
    assert "no oplog" in plan_recovery([backups], between.isoformat(), {"mongodb": url.get_secret_value()}).warnings[0]
    with backups.restore_to_scratch(between) as restored, MongoClient(restored.url.get_secret_value()) as client:
        assert (restored.at, list(client[database.name].notes.find())) == (first.began_at, [{"_id": 1}])


@pytest.mark.slow
def test_a_collection_that_is_renamed_or_replaced_is_dumped_again(database, backups, take, url):
    for name in "abd":
        database[name].insert_one({})
    take(lambda: (database.b.rename("c"), database.d.aggregate([{"$out": "a"}])))
    expected = contents(database)
    database.client.drop_database(database)
    restore(backups, url)
    assert contents(database) == expected


@pytest.mark.slow
def test_a_document_that_moves_before_the_second_dump_of_its_collection_is_kept(database, backups, take, url):
    for name in (MARKS_COLLECTION, "zinc", "warm_zinc"):
        database[name].insert_one({"_id": name})

    def replace_and_move():
        database.zinc.aggregate([{"$out": "zinc"}])
        database.warm_zinc.insert_one(database.zinc.find_one_and_delete({}))

    take(lambda: None, lambda: None, replace_and_move)
    expected = contents(database)
    database.client.drop_database(database)
    restore(backups, url)
    assert contents(database) == expected


@pytest.mark.slow
def test_rename_of_our_collection_during_the_backup_publishes_nothing(database, backups, take):
    for name in ("a", "warm_a"):
        database[name].insert_one({})
    with pytest.raises(errors.CommitConflict, match="dropped or renamed"):
        take(lambda: database.warm_a.rename("c"))
    assert backups.catalogue.all_entries() == []


@pytest.mark.slow
def test_backup_that_breaks_a_unique_index_fails_its_test_restore(database, backups, take):
    database.users.insert_many({"_id": number, "name": number} for number in range(2 * BATCH_DOCUMENTS))
    database.users.create_index("name", unique=True)
    taken = take(lambda: database.users.insert_one(database.users.find_one_and_delete({"_id": 0}) | {"_id": 10**6}))
    with pytest.raises(errors.CorruptCopy, match="unique key"):
        backups.prove(taken, now())
    assert backups.catalogue.entry(taken.backup_id).state is BackupState.FAILED


@pytest.mark.slow
def test_nothing_is_trimmed_during_a_backup(database, backups, configured, fresh_settings, url):
    database.client.a.bars.insert_one({})
    database.client[STATE_DATABASE].stubs.insert_one({})
    order = []

    def try_to_trim(_, namespace):
        order.append(namespace)
        with open_current_stores() as stores, pytest.raises(errors.LeaseHeld), begin_operation(stores, Operation.ADOPT):
            pass

    backups.take(fresh_settings, url, BackupKind.FULL, now(), try_to_trim)
    assert order == [f"{STATE_DATABASE}.stubs", "a.bars"]


@pytest.mark.slow
def test_a_backup_that_has_lost_its_lock_against_trims_fails(database, backups, configured, fresh_settings, url):
    database.client[STATE_DATABASE].stubs.insert_one({})
    statement = """SELECT pg_terminate_backend(pid, 60000) FROM pg_locks JOIN pg_database d ON d.oid = database
                   WHERE locktype = 'advisory' AND datname = current_database()"""

    def lose_lock(*_):
        with open_current_stores() as stores, stores.warm.transaction("end", "a session") as connection:
            execute(connection, statement)

    with pytest.raises(errors.CommitConflict, match="lost the lock that prevents documents from being moved"):
        backups.take(fresh_settings, url, BackupKind.FULL, now(), lose_lock)
    assert not backups.catalogue.entries()


@pytest.mark.slow
def test_archiver_waits_for_a_replica_set(database, url: SecretStr, configured, monkeypatch):
    for tier in ("HOT", "WARM"):
        monkeypatch.setenv(f"TIERING_{tier}_MONGO_URL", url.get_secret_value())
    said = []
    stop = threading.Event()
    OplogArchiveService(lambda text: (said.append(text), stop.set())).run(stop)
    assert said == ["not archiving until MongoDB main is a replica set: it has only full backups"]
