"""A recovery over a server's own data gives the state that a plain driver read at the target, or changes nothing."""

from __future__ import annotations

import json
import subprocess
import sys
from base64 import b64encode
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from dataclasses import replace
from datetime import datetime, timedelta
from functools import partial
from itertools import islice

import pytest
from bson.raw_bson import DEFAULT_RAW_BSON_OPTIONS
from pydantic import SecretStr
from pymongo import MongoClient

from tests.backup.mongo.orders import MONGODB, now
from tests.suites.faults.recovery.mongo_ddl import empty_server, mark_time, read_server
from tests.suites.faults.recovery.mongo_pitr import Archiver
from tests.support.commands import environment
from tests.support.seeds import choose_seed
from tests.support.servers.failpoint_mongo import FAILING_INDEX, failing_index_build, failpoint_mongo
from tests.support.servers.replica_set import OF_BACKUPS
from tests.support.wait import wait_until
from tiering import errors
from tiering.backup.catalogue import open_catalogue
from tiering.backup.interface import RestoreRequest
from tiering.backup.mongo.backups import MongoBackups, abort_restore
from tiering.backup.mongo.replacement import require_space
from tiering.backup.mongo.take import take_mongo_backup
from tiering.backup.stores.mongo.replay import CollectionContent
from tiering.backup.stores.mongo.staging import StagedRestore
from tiering.cli.commands import run
from tiering.model.watched import Series
from tiering.monitor.backups import collect_overdue_backups
from tiering.monitor.recovery import check_mongo_recovery
from tiering.recovery.recover import plan_recovery
from tiering.settings import load_settings
from tiering.stores.mongo.server.connection import MongoServer, to_bson_timestamp, to_oplog_position
from tiering.stores.mongo.server.position import OplogPosition

slow = pytest.mark.slow
SERVER_LOGS = (("local", "oplog.rs"), ("config", "transactions"))
LONG_AGO = datetime(2001, 1, 1)


class Production:
    """A server with 500 orders and a unique index, and its backups."""

    def __init__(self, url, client, catalogue):
        self.url = url
        self.place = url.get_secret_value()
        self.client = client
        self.catalogue = catalogue
        self.shop = client.shop
        self.shop.orders.create_index("n", unique=True)
        self.order(range(500))

    def order(self, numbers):
        self.shop.orders.insert_many({"_id": number, "n": number} for number in numbers)

    def add_series(self, name="ticks"):
        self.shop.create_collection(name, timeseries={"timeField": "at"}).insert_one({"at": LONG_AGO})

    def back_up(self, meanwhile=lambda *_: None):
        return take_mongo_backup(self.catalogue, self.url, "main", now(), meanwhile)

    def archive(self):
        """Return the time and the state now. Then do damage, and archive the oplog."""
        moment = mark_time(), read_server(self.client)
        self.shop.orders.delete_one({})
        with Archiver(self.catalogue, self.url) as self.archiver, MongoServer(self.url) as server:
            wait_until(partial(self.archiver.has, server.await_majority()), "the archive has everything")
        return moment

    def plan(self, to):
        return plan_recovery([MongoBackups(self.catalogue)], to, {"mongodb": self.place})

    def assert_recovers(self, at, twin):
        result = MongoBackups(self.catalogue).recover(self.plan(at.isoformat()).at, self.place, is_approved=True)
        assert read_server(self.client) == twin
        return str(result)

    def restore(self, to, **options):
        return str(MongoBackups(self.catalogue).restore(RestoreRequest(to, self.place, now(), True, **options)))

    @contextmanager
    def failing(self, commands, skip):
        """Have the server refuse the restore's commands, after it has allowed some."""
        data = {"failCommands": commands, "errorCode": 14031, "appName": "tiering backup"}
        self.client.admin.command("configureFailPoint", "failCommand", mode={"skip": skip}, data=data)
        try:
            yield
        finally:
            self.client.admin.command("configureFailPoint", "failCommand", mode="off")


@pytest.fixture(scope="module")
def url(tmp_path_factory):
    with failpoint_mongo(tmp_path_factory.mktemp("production")) as started:
        yield started


@pytest.fixture
def site(url, catalogue):
    with MongoClient(url.get_secret_value()) as client:
        empty_server(client)
        yield Production(url, client, catalogue)


@pytest.fixture
def configured(site, fresh_settings, monkeypatch, tmp_path):
    kit = {"TIERING_BACKUP_DIR": str(tmp_path / "backups"), "TIERING_BACKUP_KEY": b64encode(bytes(32)).decode()}
    urls = {f"TIERING_{tier}_MONGO_URL": site.place for tier in ("HOT", "WARM")}
    for name, value in (environment(fresh_settings) | kit | urls).items():
        monkeypatch.setenv(name, value)
    assert run(["backups", "init"]) == 0
    site.catalogue = open_catalogue()


def test_recovery_passes_a_time_series_in_the_oplog(site):
    site.back_up()
    site.add_series()
    site.shop.ticks.drop()
    site.order(range(500, 999))
    site.assert_recovers(*site.archive())
    assert site.shop.orders.count_documents({}) == 999


@slow
def test_recovery_handles_a_database_that_was_recreated_with_another_letter_case(site):
    site.client["Crm"].leads.insert_one({"_id": 1})
    site.back_up()
    earlier = site.archive()
    site.client.drop_database("Crm")
    site.client["crm"].leads.insert_one({"_id": 2})
    later = site.archive()
    for moment in (later, earlier, later):
        site.assert_recovers(*moment)


@slow
def test_recovery_to_a_time_during_an_index_build_that_failed(site):
    with failing_index_build(site.shop.orders):
        site.back_up()
        moment = site.archive()
    site.assert_recovers(*moment)
    assert FAILING_INDEX not in site.shop.orders.index_information()


@slow
def test_collections_in_admin_are_recovered(site):
    keys = site.client.admin.datakeys
    keys.insert_one({"_id": 1})
    site.client.admin.command("createUser", "plain", pwd="of-a-test", roles=OF_BACKUPS)
    take_mongo_backup(site.catalogue, SecretStr(site.place.replace("//admin", "//plain")), "main", now())
    keys.insert_one({"_id": 2})
    moment = site.archive()
    keys.drop()
    site.assert_recovers(*moment)


@slow
def test_backup_of_an_earlier_release_leaves_admin_alone(site):
    keys = site.client.admin.datakeys
    taken = site.back_up()
    facts = {
        name: fact
        for name, fact in taken.facts.items()
        if name not in ("has_admin", "time_series", "left_out", "omitted")
    }
    site.catalogue.vault.discard([f"catalogue/mongodb/main/{taken.backup_id}/UPLOADED"])
    site.catalogue.publish(replace(taken, facts=facts))
    keys.insert_one({"_id": 1})
    at, twin = site.archive()
    keys.insert_one({"_id": 2})
    twin["admin.datakeys"] = read_server(site.client)["admin.datakeys"]
    assert "lacks the database admin" in site.plan(at.isoformat()).markdown
    assert "left as they were: admin.datakeys" in site.assert_recovers(at, twin)


@slow
@pytest.mark.parametrize("way", ["oplog", "dump"])
def test_capped_collection_that_outgrew_its_cap_is_recovered_whole(site, way):
    site.back_up()
    log = site.shop.create_collection("log", capped=True, size=100_000)
    site.order(range(500, 999))  # so that one batch of the replay has both inserts and updates
    log.insert_many({"_id": -number} for number in range(1000))
    log.update_many({}, {"$set": {"text": "x" * 200}})
    if way == "dump":
        site.back_up()
    site.assert_recovers(*site.archive())
    assert log.count_documents({}) == 1000


@slow
def test_document_that_a_capped_collection_loses_fails_the_restore(site):
    site.client.audit.create_collection("log", capped=True, size=4096).insert_many([{}, {}])

    def lose_one(_, what):
        if what == "audit.log":
            (staged,) = set(site.client.audit.list_collection_names()) - {"log"}
            site.client.audit[staged].delete_one({})

    site.order([500])
    with pytest.raises(errors.FingerprintMismatch, match="audit.log: .* found 1 document, expected 2"):
        site.restore(site.back_up().ends, progress=lose_one)


@slow
def test_ttl_indexes_work_after_production_is_restored(site):
    sessions = site.shop.sessions
    site.client.admin.command("setParameter", 1, ttlMonitorEnabled=False)
    sessions.create_index("at", expireAfterSeconds=60)
    sessions.insert_many([*({"at": LONG_AGO} for _ in range(200)), {"at": datetime(9000, 1, 1)}])
    taken = site.back_up()
    site.client.admin.command("setParameter", 1, ttlMonitorEnabled=True)

    # `tiering restore` asks for a side copy if it has only the recovery kit, but the backups know this server.
    assert "TTL" not in site.restore(taken.ends, is_side_copy=True)

    wait_until(lambda: sessions.count_documents({}) == 1, "the documents expire")


def measure(series, numbers):
    """Insert one at a time, so that MongoDB appends to its buckets."""
    for n in numbers:
        series.insert_one(
            {"at": datetime(2099, 1, 1) + timedelta(seconds=n), "of": n % 3, "n": n * n, f"x{n % 7}": "é"}
        )


def test_a_time_series_collection_is_recovered_to_the_exact_time(site):
    options = {"timeseries": {"timeField": "at", "metaField": "of"}, "expireAfterSeconds": 3600}
    ticks = site.shop.create_collection("ticks", **options)
    ticks.create_index("n")
    measure(ticks, range(100))
    meanwhile = iter(range(100, 200, 10))
    site.back_up(lambda *_: [measure(ticks, range(first, first + 10)) for first in islice(meanwhile, 1)])
    measure(ticks, range(200, 500))
    ticks.delete_many({"of": 1})
    site.shop.command("collMod", "ticks", timeseries={"granularity": "minutes"})
    ticks.drop_index("of_1_at_1")
    site.add_series("later")
    at, twin = site.archive()
    measure(ticks, range(500, 510))
    site.shop.later.drop()
    site.shop.later.insert_one({})
    site.shop.orders.drop()
    site.add_series("orders")

    site.assert_recovers(at, twin)

    assert ticks.count_documents({}) > 250


@slow
def test_an_undone_swap_returns_a_time_series_collection(site):
    site.add_series()
    site.shop.ticks.create_index("n")
    taken = site.back_up()
    measure(site.shop.ticks, range(10))
    before = read_server(site.client)
    with site.failing(["dropIndexes", "renameCollection"], 1), pytest.raises(errors.StoreFull):
        site.restore(taken.ends)

    abort_restore(site.url, now())

    assert read_server(site.client) == before


@slow
def test_a_backup_with_a_time_series_collection_is_proven_and_its_copy_expires_nothing(site, configured, capsys):
    site.shop.create_collection("ticks", timeseries={"timeField": "at"}, expireAfterSeconds=3600)
    measure(site.shop.ticks, range(50))
    capsys.readouterr()
    assert run(["backup", "mongodb", "--json"]) == 0
    (taken,) = json.loads(capsys.readouterr().out)["backups"]
    assert (taken["state"], taken["omitted"]) == ("PROVEN", [])
    empty_server(site.client)
    site.client.drop_database("tiering_recovery")

    site.restore("latest", is_side_copy=True)

    assert (site.shop.ticks.count_documents({}), "expireAfterSeconds" in site.shop.ticks.options()) == (50, False)
    MongoBackups(site.catalogue).make_primary(site.url)
    assert site.shop.ticks.options()["expireAfterSeconds"] == 3600


@slow
def test_a_backup_that_lacks_a_time_series_collection_says_so_and_leaves_it_alone(site, configured, monkeypatch):
    site.add_series()
    # A privilege on all collections does not cover the buckets of a time series collection.
    actions = ["find", "listCollections", "listIndexes", "collStats"]
    privileges = [{"resource": {"db": "", "collection": ""}, "actions": actions}]
    privileges += [{"resource": {"db": db, "collection": name}, "actions": ["find"]} for db, name in SERVER_LOGS]
    privileges += [{"resource": {"cluster": True}, "actions": ["listDatabases"]}]
    site.client.admin.command("createRole", "no_buckets", privileges=privileges, roles=OF_BACKUPS[1:])
    site.client.admin.command("createUser", "limited", pwd="of-a-test", roles=["no_buckets"])
    with monkeypatch.context() as patch:
        for tier in ("HOT", "WARM"):
            patch.setenv(f"TIERING_{tier}_MONGO_URL", site.place.replace("//admin:", "//limited:"))
        assert run(["backup", "mongodb"]) == 3
    sample = collect_overdue_backups(load_settings(), site.catalogue)
    assert "it lacks shop.ticks" in sample.details[Series("backup_incomplete", "mongodb/main")]
    measure(site.shop.ticks, range(2))

    assert run(["restore", "--store", "mongodb", "--into", "env:TIERING_HOT_MONGO_URL", "--overwrite"]) == 3

    assert site.shop.ticks.count_documents({}) == 3


def test_failed_restore_changes_nothing_and_the_timeline_goes_on(site):
    taken = site.back_up()
    site.order(range(500, 999))
    before = read_server(site.client)
    with site.failing(["createIndexes"], 0), pytest.raises(errors.StoreFull, match="its data from before the restore"):
        site.restore(taken.ends)
    assert read_server(site.client) == before
    site.order([999])
    site.assert_recovers(*site.archive())


@slow
def test_interrupted_swap_names_the_command_that_returns_the_data(site, configured):
    taken = site.back_up()
    site.order(range(500, 999))
    before = read_server(site.client)
    with site.failing(["renameCollection"], 1), pytest.raises(errors.StoreFull, match="--abort"):
        site.restore(taken.ends)
    assert site.plan("latest").needs_approval
    assert [remark.topic for remark in check_mongo_recovery(load_settings())] == ["restore"]
    with pytest.raises(errors.StoreUnavailable, match="--abort"):
        site.back_up()
    site.order([999])
    assert run(["restore", "--store", "mongodb", "--into", "env:TIERING_HOT_MONGO_URL", "--abort"]) == 0
    (written_meanwhile,) = set(site.shop.list_collection_names()) - {"orders"}
    assert site.shop[written_meanwhile].distinct("n") == [999]
    site.shop[written_meanwhile].drop()
    assert read_server(site.client) == before
    assert site.back_up().incarnation != taken.incarnation
    assert site.restore("latest").startswith("999 documents")


@slow
def test_restore_that_is_aborted_while_it_runs_replaces_nothing(site):
    taken = site.back_up()
    site.order([500])
    before = read_server(site.client)
    with pytest.raises(errors.CommitConflict, match="taken control of this server"):
        site.restore(taken.ends, progress=lambda _, what: what == "indexes" and abort_restore(site.url, now()))
    assert read_server(site.client) == before


@slow
def test_step_that_an_aborted_restore_records_late_is_not_undone_by_the_next(site):
    taken = site.back_up()
    before = read_server(site.client)
    with MongoServer(site.url) as server, ThreadPoolExecutor() as pool:
        staged = StagedRestore(server, now())
        staged.begin()
        contents = {"shop.orders": CollectionContent(stored_as=staged.create_collection("shop.orders", {}))}
        hold = partial(site.client.admin.command, "configureFailPoint", "hangDuringBatchInsert")
        count = hold(mode="alwaysOn", data={"nss": "tiering_recovery.restore"})["count"]
        try:
            swap = pool.submit(staged.swap, [], contents)
            site.client.admin.command(
                "waitForFailPoint", "hangDuringBatchInsert", timesEntered=count + 1, maxTimeMS=60_000
            )
            abort_restore(site.url, now())
        finally:
            hold(mode="off")
        assert isinstance(swap.exception(), errors.TieringError)
    with site.failing(["createIndexes"], 0), pytest.raises(errors.StoreFull):
        site.restore(taken.ends)
    assert read_server(site.client) == before


@slow
def test_backup_that_does_not_fit_beside_the_data_is_refused(site):
    taken = site.back_up()
    with MongoServer(site.url) as server, pytest.raises(errors.StoreFull, match="in addition to the existing data"):
        require_space(server, replace(taken, objects=(replace(taken.objects[0], stored_bytes=2**60),)))


@slow
def test_entry_that_cannot_be_replayed_ends_the_window_when_it_is_archived(site, configured):
    site.shop.create_collection("log", capped=True, size=4096)
    with pytest.raises(errors.CommitConflict, match="emptycapped"):
        site.back_up(lambda *_: site.shop.command("emptycapped", "log"))
    site.back_up()
    earlier = site.archive()
    site.shop.command("emptycapped", "log")
    lost_at, _ = site.archive()
    assert ["emptycapped" in gap.reason for gap in site.archiver.gaps] == [True]
    assert earlier[0] <= site.plan("latest").at < lost_at
    assert "gap" in site.plan("latest").warnings[0]
    assert [remark.topic for remark in check_mongo_recovery(load_settings())] == ["archive"]
    with pytest.raises(errors.BadArgument, match="are recoverable from"):
        site.plan(lost_at.isoformat())
    site.back_up()
    later = site.archive()
    with pytest.raises(errors.BadArgument, match="has a gap"):
        site.plan(lost_at.isoformat())
    for moment in (earlier, later):
        site.assert_recovers(*moment)


@slow
def test_plan_refuses_such_an_entry_in_the_archive_of_an_earlier_release(site):
    site.shop.create_collection("log", capped=True, size=4096)
    taken = site.back_up()
    site.shop.command("emptycapped", "log")
    at = mark_time()
    begins = OplogPosition.parse(taken.ends).following
    site.order([500])
    oplog = site.client.local.get_collection("oplog.rs", codec_options=DEFAULT_RAW_BSON_OPTIONS)
    entries = list(oplog.find({"ts": {"$gte": to_bson_timestamp(begins)}}))
    ends = to_oplog_position(entries[-1]["ts"]).following
    data = b"".join(entry.raw for entry in entries)
    site.catalogue.put_log(MONGODB, "main", taken.incarnation, 0, str(begins), str(ends), data)
    with pytest.raises(errors.Unsupported, match="emptycapped"):
        site.plan(at.isoformat())


@slow
def test_random_faults_during_recoveries_in_place_pass_every_check(tmp_path):
    arguments = ["--recoveries", "4", "--seed", str(choose_seed()), "--out", tmp_path / "faults.json"]
    subprocess.run(
        [sys.executable, "-m", "tests.suites.faults.recovery.mongo_in_place", *arguments], check=True, timeout=600
    )
