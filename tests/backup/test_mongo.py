"""MongoDB backup, oplog archiving and restore on real servers, including what must be refused or detected."""

from __future__ import annotations

import random
from base64 import b64encode
from collections.abc import Iterator
from dataclasses import replace
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any

import bson
import pytest
from bson import Timestamp
from pydantic import SecretStr
from pymongo import MongoClient

from tests.suites.faults.recovery import mongo_pitr, mongo_rpo
from tests.suites.faults.recovery.mongo_load import Load, differences, state_of
from tests.suites.faults.recovery.mongo_pitr import Archiver
from tests.support.directory_objects import DirectoryObjects
from tests.support.wait import wait_until
from tiering import errors
from tiering.backup.catalogue import Catalogue
from tiering.backup.mongo import oplog
from tiering.backup.mongo import restore as restore_mongo
from tiering.backup.mongo import take as backup_mongo
from tiering.backup.mongo.backups import MongoBackups
from tiering.backup.mongo.ranges import read_newest_range
from tiering.backup.stores.mongo.replay import OplogReplay, ReplayRules
from tiering.backup.stores.mongo.replayable import find_replay_obstacle
from tiering.backup.vault.encrypted import Keyring, Vault
from tiering.embedded import Stack
from tiering.model.backup import BackupState, StoreName
from tiering.stores.bson.batches import RawBatch
from tiering.stores.bson.edit import split_fields
from tiering.stores.mongo.server.connection import CollectionShape, MongoServer
from tiering.stores.mongo.server.dump import create_collection
from tiering.stores.mongo.server.entries import merge_entries
from tiering.stores.mongo.server.position import OplogPosition
from tiering.upgrade.readers.secantusdb_oplog import apply_update

Client = MongoClient[dict[str, Any]]
SEED = 20261123


@pytest.fixture(scope="module")
def servers(tmp_path_factory: pytest.TempPathFactory) -> Iterator[tuple[Stack, Stack]]:
    """A server to back up, and one to restore into."""
    directory = tmp_path_factory.mktemp("mongo")
    with Stack(directory / "source", services={"mongo"}) as source, Stack(directory / "into", {"mongo"}) as into:
        yield source, into


@pytest.fixture
def source(servers: tuple[Stack, Stack]) -> SecretStr:
    """The server to back up: empty, and with a new incarnation."""
    return _emptied(servers[0])


@pytest.fixture
def into(servers: tuple[Stack, Stack]) -> SecretStr:
    """The server to restore into, empty."""
    return _emptied(servers[1])


@pytest.fixture
def catalogue(tmp_path: Path) -> Catalogue:
    """A catalogue in a directory."""
    key = SecretStr(b64encode(bytes(range(32))).decode())
    return Catalogue(Vault(DirectoryObjects(tmp_path / "objects"), Keyring(key)))


def now() -> datetime:
    return datetime.now(UTC)


def test_every_restored_entry_is_exact_on_both_sides(servers: tuple[Stack, Stack], catalogue: Catalogue) -> None:
    _emptied(servers[0])
    print(f"seed {SEED}")
    backup, moments = mongo_pitr.record(catalogue, servers[0], SEED, 40)
    outcome = mongo_pitr.check(catalogue, backup, moments, servers[1], SEED, targets=15, full=1)
    assert (outcome.targets, outcome.full_restores, outcome.wrong) == (15, 2, [])


@pytest.mark.slow
def test_backup_is_proven_only_with_its_key(source: SecretStr, catalogue: Catalogue, tmp_path: Path) -> None:
    client: Client = MongoClient(source.get_secret_value())
    client["trading"]["a/b %"].insert_many([{"_id": i, "x": "y" * 50} for i in range(500)])
    client["trading"]["a/b %"].create_index([("x", 1)], unique=False, sparse=True)
    client["trading"].create_collection("seen", viewOn="a/b %", pipeline=[{"$match": {"_id": 1}}])
    backup = backup_mongo.take_mongo_backup(catalogue, source, "main", now())
    assert backup.facts["collections"][0]["count"] == 500  # type: ignore[index]
    MongoBackups(catalogue).verify(backup, now())
    assert MongoBackups(catalogue).prove(backup, now())["documents"] == 500
    assert catalogue.entry(backup.backup_id).state is BackupState.PROVEN
    other = Keyring(SecretStr(b64encode(b"o" * 32).decode()))
    keyless = Catalogue(Vault(DirectoryObjects(tmp_path / "objects"), other))
    for check in (MongoBackups(keyless).verify, MongoBackups(keyless).prove):
        with pytest.raises(errors.KeyMissing):
            check(backup, now())
    assert catalogue.entry(backup.backup_id).state is BackupState.PROVEN, "a missing key does not fail the backup"


def test_inexact_restore_is_refused(source: SecretStr, into: SecretStr, catalogue: Catalogue) -> None:
    client: Client = MongoClient(source.get_secret_value())
    with Archiver(catalogue, source) as archiver:
        client["trading"]["t"].insert_one({"_id": 1})
        backup = backup_mongo.take_mongo_backup(catalogue, source, "main", now())
        client["trading"]["t"].insert_one({"_id": 2})
        newest = MongoServer(source).committed_position()
        wait_until(lambda: archiver.has(newest), what="the archive has everything")
    end = max(OplogPosition.parse(one.ends) for one in catalogue.logs(StoreName.MONGODB, "main"))
    before = OplogPosition.parse(backup.begins).preceding
    for target in (str(end), (now() + timedelta(hours=1)).isoformat(), str(before)):
        with pytest.raises(errors.NotFound, match="restore mongodb main"):
            restore_mongo.restore_server(catalogue, target, into, now=now())
    assert not MongoServer(into).databases()
    done = restore_mongo.restore_server(catalogue, str(end.preceding), into, now=now())
    assert done.documents == 2
    with pytest.raises(errors.HeldError, match="already has \\d+ collections?, including"):
        restore_mongo.restore_server(catalogue, "latest", into, now=now())


@pytest.mark.slow
def test_oplog_rollover_is_reported_as_a_gap_that_no_restore_crosses(
    source: SecretStr, into: SecretStr, catalogue: Catalogue
) -> None:
    client: Client = MongoClient(source.get_secret_value())
    backup_mongo.take_mongo_backup(catalogue, source, "main", now())
    with Archiver(catalogue, source) as archiver:
        client["trading"]["t"].insert_one({"_id": 1})
        wait_until(lambda: archiver.told, what="something is archived")
    newest = max(catalogue.logs(StoreName.MONGODB, "main"), key=lambda one: one.ends)
    # Simulate a rollover: the archive ends with an entry that the server does not have.
    entry = bson.encode({"op": "n", "ns": "", "o": {}, "ts": _timestamp(OplogPosition.parse(newest.ends).following)})
    begins = OplogPosition.parse(newest.ends)
    ends = OplogPosition.parse(newest.ends).following.following
    catalogue.put_log(StoreName.MONGODB, "main", newest.incarnation, 0, str(begins), str(ends), entry)
    # Within the same second the server would assign that position to the next document.
    wait_until(lambda: now().timestamp() > ends.seconds + 1, what="the next second")
    with Archiver(catalogue, source) as archiver:
        client["trading"]["t"].insert_one({"_id": 2})
        wait_until(lambda: archiver.gaps and archiver.told, what="the gap is told")
    assert "no longer reaches back" in archiver.gaps[0].reason
    with pytest.raises(errors.NotFound, match="gap"):
        restore_mongo.restore_server(catalogue, "latest", into, now=now())
    again = backup_mongo.take_mongo_backup(catalogue, source, "main", now())
    assert restore_mongo.restore_server(catalogue, again.ends, into, now=now()).documents == 2


def test_different_entry_at_the_archived_position_is_a_gap_that_no_restore_crosses(
    source: SecretStr, into: SecretStr, catalogue: Catalogue
) -> None:
    backup = backup_mongo.take_mongo_backup(catalogue, source, "main", now())
    with MongoServer(source) as server:
        server.collection("trading.t").insert_one({"_id": 1})
        at = server.committed_position()
        other = bson.encode({"op": "n", "ns": "", "o": {}, "ts": _timestamp(at)})
        begins = OplogPosition.parse(backup.ends).following
        catalogue.put_log(StoreName.MONGODB, "main", backup.incarnation, 0, str(begins), str(at.following), other)
        with Archiver(catalogue, source) as archiver:
            server.collection("trading.t").insert_many([{"_id": 2}, {"_id": 3}])
            server.collection("trading.t").insert_one({"_id": 4})
            wait_until(lambda: archiver.has(server.committed_position()), what="the archive goes on")
    assert [gap.reason for gap in archiver.gaps] == ["the oplog has a different entry at the last archived position"]
    with pytest.raises(errors.NotFound, match="gap"):
        restore_mongo.restore_server(catalogue, "latest", into, now=now())


@pytest.mark.slow
def test_restored_server_starts_a_new_incarnation(source: SecretStr, into: SecretStr, catalogue: Catalogue) -> None:
    client: Client = MongoClient(source.get_secret_value())
    client["trading"]["t"].insert_one({"_id": 1})
    first = backup_mongo.take_mongo_backup(catalogue, source, "main", now())
    with Archiver(catalogue, source) as archiver:
        client["trading"]["t"].insert_one({"_id": 2})
        wait_until(lambda: archiver.told, what="something is archived")
        kept = {one.stored.name for one in catalogue.logs(StoreName.MONGODB, "main")}
        restore_mongo.restore_server(catalogue, first.ends, source, now=now(), is_approved=True)
        client["trading"]["t"].insert_one({"_id": 3})
        histories = lambda: {one.incarnation for one in catalogue.logs(StoreName.MONGODB, "main")}  # noqa: E731
        wait_until(lambda: len(histories()) == 2, what="the new history is archived")
    assert kept <= {one.stored.name for one in catalogue.logs(StoreName.MONGODB, "main")}
    with pytest.raises(errors.NotFound, match="another history"):
        restore_mongo.restore_server(catalogue, "latest", into, now=now())
    second = backup_mongo.take_mongo_backup(catalogue, source, "main", now())
    assert second.incarnation != first.incarnation
    restore_mongo.restore_server(catalogue, "latest", into, now=now())
    assert differences(state_of(client), state_of(MongoClient(into.get_secret_value()))) == []


def test_concurrent_backup_and_endless_renames_are_refused(source: SecretStr, catalogue: Catalogue) -> None:
    client: Client = MongoClient(source.get_secret_value())
    client["trading"]["t"].insert_one({"_id": 1})
    with catalogue.lease(StoreName.MONGODB, "main", "another", now()), pytest.raises(errors.LeaseHeld):
        backup_mongo.take_mongo_backup(catalogue, source, "main", now())

    def rename(_: int, what: str) -> None:
        name = what.removeprefix("trading.")
        client["trading"][name].rename(f"{name}t")

    with pytest.raises(errors.CommitConflict, match="renamed"):
        backup_mongo.take_mongo_backup(catalogue, source, "main", now(), rename)
    assert catalogue.entries(StoreName.MONGODB) == []


@pytest.mark.slow
def test_a_flipped_byte_anywhere_is_found_before_anything_is_written(
    source: SecretStr, into: SecretStr, catalogue: Catalogue, tmp_path: Path
) -> None:
    client: Client = MongoClient(source.get_secret_value())
    client["trading"]["t"].insert_many([{"_id": i} for i in range(100)])
    with Archiver(catalogue, source) as archiver:
        backup = backup_mongo.take_mongo_backup(catalogue, source, "main", now())
        client["trading"]["t"].insert_one({"_id": "late"})
        wait_until(lambda: archiver.has(OplogPosition.parse(backup.ends)), what="the archive reaches the backup's end")
    dice = random.Random(SEED)
    print(f"seed {SEED}")
    names = [stored.name for stored in backup.objects]
    names += [o.stored.name for o in restore_mongo.plan_restore(catalogue, restore_mongo.OplogTarget(), "main").ranges]
    for name in names * 10:
        path = tmp_path / "objects" / name
        whole = path.read_bytes()
        at = dice.randrange(len(whole))
        path.chmod(0o600)
        path.write_bytes(whole[:at] + bytes([whole[at] ^ 1 << dice.randrange(8)]) + whole[at + 1 :])
        with pytest.raises((errors.CorruptCopy, errors.KeyMissing)):
            restore_mongo.restore_server(catalogue, "latest", into, now=now())
        path.write_bytes(whole)
    assert not MongoServer(into).databases()
    restore_mongo.restore_server(catalogue, "latest", into, now=now())


@pytest.mark.slow
def test_archiving_resumes_after_the_server_is_killed(
    servers: tuple[Stack, Stack], source: SecretStr, into: SecretStr, catalogue: Catalogue
) -> None:
    backup_mongo.take_mongo_backup(catalogue, source, "main", now())
    with Archiver(catalogue, source) as archiver, Load(source.get_secret_value(), random.Random(SEED)) as load:
        for _ in range(30):
            load.step()
        servers[0].kill("mongo")
        servers[0].restart("mongo")
        for _ in range(30):
            load.step()
        MongoClient[dict[str, Any]](source.get_secret_value())["trading"]["end"].insert_one({})
        newest = MongoServer(source).committed_position()
        wait_until(lambda: archiver.has(newest), what="the archive has everything")
    assert not archiver.gaps
    restore_mongo.restore_server(catalogue, "latest", into, now=now())
    clients = [MongoClient[dict[str, Any]](url.get_secret_value()) for url in (source, into)]
    assert differences(*map(state_of, clients)) == []


@pytest.mark.slow
def test_losing_the_server_keeps_the_writes_archived_under_load(catalogue: Catalogue, tmp_path: Path) -> None:
    print(f"seed {SEED}")
    losses = mongo_rpo.run(catalogue, tmp_path / "servers", SEED, kills=1)
    assert losses.kills == 1
    assert losses.acknowledged > 0
    assert losses.wrong == []
    assert losses.lost < losses.acknowledged  # `make faults` measures the RPO in seconds


def test_entries_that_a_current_replica_set_does_not_write_are_replayed(into: SecretStr) -> None:
    """Updates of MongoDB 4.4, prepared transactions of a shard, and a transaction whose first part is missing."""

    def entry(
        second: int, kind: str, namespace: str, change: dict[str, Any], **more: Any
    ) -> tuple[OplogPosition, bytes]:
        document = {"op": kind, "ns": namespace, "o": change, "ts": Timestamp(second, 1), "v": 2} | more
        return OplogPosition(second, 1), bson.encode(document)

    def part(second: int, number: int, previous: int, change: dict[str, Any]) -> tuple[OplogPosition, bytes]:
        session = {"lsid": {"id": bson.Binary(bytes(16), 4)}, "txnNumber": number}
        before = {"ts": Timestamp(previous, 1 if previous else 0), "t": 1}
        return entry(second, "c", "admin.$cmd", change, **session, prevOpTime=before)

    def put(identity: int) -> list[dict[str, Any]]:
        return [{"op": "i", "ns": "t.c", "o": {"_id": identity}}]

    entries = [
        entry(2, "i", "t.c", {"_id": 1, "in": {"x": 1, "y": 2}}, o2={"_id": 1}),
        entry(4, "u", "t.c", {"$v": 1, "$set": {"in.x": 6}, "$unset": {"in.y": True}}, o2={"_id": 1}),
        part(5, 1, 0, {"applyOps": put(2), "partialTxn": True}),
        entry(6, "i", "t.c", {"_id": 3}),
        part(7, 1, 5, {"applyOps": put(4), "count": 2}),
        part(8, 2, 0, {"applyOps": put(5), "prepare": True}),
        part(9, 2, 8, {"abortTransaction": 1}),
    ]
    with MongoServer(into) as server:
        replay = replay_on(server)
        replay.apply(entries, may_be_newer=False)
        replay.finish()
        assert replay.differences() == []
        broken = part(12, 1, 4, {"applyOps": put(6)})
        with pytest.raises(errors.CorruptCopy, match="beginning of a transaction"):
            replay.apply([broken], may_be_newer=False)
    client: Client = MongoClient(into.get_secret_value())
    assert list(client["t"]["c"].find()) == [{"_id": 1, "in": {"x": 6}}, {"_id": 3}, {"_id": 2}, {"_id": 4}]


def test_the_upgrade_of_a_time_series_collection_to_mongodb_9_is_skipped(into: SecretStr) -> None:
    """After the upgrade, the buckets are written under the collection's own name, and it can be renamed.

    MongoDB 8.3.7 logs these commands for time series collections with `featureFlagCreateViewlessTimeseriesCollections`.
    """
    changes = [
        ("c", "t.$cmd", {"create": "system.buckets.weather", "timeseries": {"timeField": "at"}}),
        ("i", "t.system.views", {"_id": "t.weather", "viewOn": "system.buckets.weather", "pipeline": []}),
        ("c", "t.$cmd", {"upgradeDowngradeViewlessTimeseries": "weather", "isUpgrade": True}),
        ("i", "t.weather", {"_id": 1, "control": {"version": 2}}),
        ("c", "t.$cmd", {"drop": "system.views"}),
        ("i", "t.weather", {"_id": 2, "control": {"version": 2}}),
        ("c", "t.$cmd", {"renameCollection": "t.weather", "to": "t.climate", "stayTemp": False}),
        ("i", "t.climate", {"_id": 3, "control": {"version": 2}}),
        ("c", "t.$cmd", {"create": "weather"}),
        ("i", "t.weather", {"_id": 4}),
        ("c", "t.$cmd", {"setMultikeyMetadata": "t.weather", "idxName": "tags_1"}),
    ]
    entries = []
    for second, (kind, namespace, change) in enumerate(changes, 1):
        raw = bson.encode({"op": kind, "ns": namespace, "o": change, "ts": Timestamp(second, 1), "v": 2})
        assert find_replay_obstacle(raw) is None
        entries.append((OplogPosition(second, 1), raw))
    with MongoServer(into) as server:
        replay = replay_on(server)
        replay.apply(entries, may_be_newer=False)
        replay.finish()
        assert (list(replay.contents), replay.differences()) == (["t.weather"], [])
        assert replay.time_series == {"t.climate"}
        assert list(server.database("t")["weather"].find()) == [{"_id": 4}]


def replay_on(server: MongoServer, lifts_caps: bool = True) -> OplogReplay:
    """Prepare a replay that stores each collection under its own name."""

    def create(namespace: str, options: Any) -> str:
        create_collection(server, namespace, options)
        return namespace

    return OplogReplay(server, create, ReplayRules(lifts_caps=lifts_caps))


def replay_all(url: SecretStr, entries: list[dict[str, Any]], *dumped: CollectionShape) -> Client:
    """Replay entries after a dump of empty collections, and return a client of that server."""
    stamped = [
        (OplogPosition(5, n), bson.encode(entry | {"ts": Timestamp(5, n)})) for n, entry in enumerate(entries, 1)
    ]
    with MongoServer(url) as server:
        replay = replay_on(server)
        for shape in dumped:
            replay.create_collection(shape)
        replay.apply(stamped, may_be_newer=False)
        replay.finish()
    return MongoClient(url.get_secret_value())


def test_user_and_role_entries_are_not_replayed(into: SecretStr) -> None:
    with replay_all(into, [{"op": "c", "ns": "admin.$cmd", "o": {"create": "system.roles"}}]) as client:
        assert "system.roles" not in client["admin"].list_collection_names()


def test_index_from_an_aborted_build_is_not_created(into: SecretStr) -> None:
    index = {"v": 2, "key": {"a": 1}, "name": "a_1", "unique": True}
    entries: list[dict[str, Any]] = [
        *({"op": "i", "ns": "t.c", "o": {"_id": number, "a": 1}} for number in (1, 2)),
        {"op": "c", "ns": "t.$cmd", "o": {"abortIndexBuild": "c", "indexes": [index]}},
    ]
    with replay_all(into, entries, CollectionShape("t", "c", "collection", {}, (index,))) as client:
        assert (client["t"]["c"].count_documents({}), list(client["t"]["c"].index_information())) == (2, ["_id_"])


def test_unknown_command_in_the_oplog_is_refused_and_earlier_entries_are_restored(into: SecretStr) -> None:
    entries = [
        {"op": "i", "ns": "t.c", "o": {"_id": 1}, "ts": Timestamp(5, 1)},
        {"op": "c", "ns": "t.$cmd", "o": {"emptycapped": "c"}, "ts": Timestamp(5, 2)},
    ]
    with MongoServer(into) as server:
        replay = replay_on(server)
        with pytest.raises(errors.Unsupported, match=r"5,2: the command emptycapped on t .* --to 5,1"):
            replay.apply([(OplogPosition(5, e["ts"].inc), bson.encode(e)) for e in entries], may_be_newer=False)
        replay.finish()
        assert replay.differences() == []


@pytest.mark.parametrize(("tells_removals", "lifts_caps"), [(False, False), (True, False), (True, True)])
def test_capped_collection_keeps_its_newest_documents_despite_evictions(
    into: SecretStr, tells_removals: bool, lifts_caps: bool
) -> None:
    """The oplog of a dump starts with documents that had been evicted when the dump was read."""

    def entries(first: int, last: int) -> Iterator[tuple[OplogPosition, bytes]]:
        for number in range(first, last + 1):
            removal = {"op": "d", "o": {"_id": number - 3}}
            for order, what in enumerate([{"op": "i", "o": {"_id": number}}, *([removal] if tells_removals else [])]):
                at = OplogPosition(number, order + 1)
                document = what | {"ns": "t.recent", "ts": _timestamp(at), "v": 2}
                yield at, bson.encode(document)

    with MongoServer(into) as server:
        for lost in (1, 2, 5):
            replay = replay_on(server, lifts_caps=lifts_caps)
            replay.create_collection(
                CollectionShape("t", "recent", "collection", {"capped": True, "size": 4096, "max": 3})
            )
            dumped = [bson.encode({"_id": number}) for number in (11, 12, 13)]
            replay.load("t.recent", RawBatch.from_documents(dumped))
            for entry in entries(11 - lost, 13):
                replay.apply([entry], may_be_newer=True)
                replay.flush()
            replay.apply(entries(14, 14), may_be_newer=False)
            replay.finish()
            assert [found["_id"] for found in server.collection("t.recent").find()] == [12, 13, 14], lost
            server.collection("t.recent").drop()


def test_replay_on_newer_documents_converges() -> None:
    states: list[dict[str, Any]] = [
        {"_id": 1, "a": {"b": 1}, "list": [1, 2, 3]},
        {"_id": 1, "a": {"b": 2}, "list": [1, 2, 3, 4]},
        {"_id": 1, "list": [1, 2, 3, 4]},
        {"_id": 1, "list": "none"},
        {"_id": 1, "list": [5], "a.b": 1},
    ]
    changes: list[dict[str, Any]] = [
        {"updatedFields": {"a.b": 2, "list.3": 4}, "removedFields": [], "truncatedArrays": []},
        {"updatedFields": {}, "removedFields": ["a"], "truncatedArrays": []},
        {"updatedFields": {"list": "none"}, "removedFields": [], "truncatedArrays": []},
        {"updatedFields": {"list": [5], "a.b": 1}, "removedFields": [], "truncatedArrays": []},
    ]
    updates = [split_fields(bson.encode({"$v": 2, "diff": change})) for change in changes]
    for number, state in enumerate(states):
        exact = bson.encode(state)
        if number < len(updates):
            assert bson.decode(apply_update(exact, updates[number])) == states[number + 1]
        for update in updates:
            exact = apply_update(exact, update, may_be_newer=True)
        assert bson.decode(exact) == states[-1], number


def test_small_ranges_are_merged_and_a_running_restore_continues(source: SecretStr, catalogue: Catalogue) -> None:
    client: Client = MongoClient(source.get_secret_value())
    backup = backup_mongo.take_mongo_backup(catalogue, source, "main", now())
    with Archiver(catalogue, source) as archiver:
        for number in range(5):
            seen = len(archiver.told)
            client["trading"]["t"].insert_one({"_id": number})
            wait_until(lambda: len(archiver.told) > seen, what="it is archived")  # noqa: B023
    plan = restore_mongo.plan_restore(catalogue, restore_mongo.OplogTarget(), "main")
    before = [entry for entries in restore_mongo.read_oplog(catalogue, plan) for entry in entries]
    listed = catalogue.logs(StoreName.MONGODB, "main", backup.incarnation)
    assert len(plan.ranges) >= 5
    assert oplog.merge_small_ranges(catalogue, "main", backup.incarnation, count=len(plan.ranges)) == 0
    assert oplog.merge_small_ranges(catalogue, "main", backup.incarnation, count=2) == len(plan.ranges) - 1
    assert oplog.merge_small_ranges(catalogue, "main", backup.incarnation, count=2) == 0
    anew = restore_mongo.plan_restore(catalogue, restore_mongo.OplogTarget(), "main")
    assert (len(anew.ranges), anew.until) == (2, plan.until)
    # A listing between the merge and the deletion shows both.
    both = replace(plan, ranges=(anew.ranges[0], *plan.ranges))
    for one in (plan, anew, both):
        assert [entry for entries in restore_mongo.read_oplog(catalogue, one) for entry in entries] == before
    # A reader that took the second newest range for the newest finds the current one.
    assert read_newest_range(catalogue, listed[:-1]) == read_newest_range(catalogue, listed)
    catalogue.vault.discard([anew.ranges[0].stored.name])
    for one in (plan, anew, both):
        with pytest.raises(errors.NotFound):
            list(restore_mongo.read_oplog(catalogue, one))
    with pytest.raises(errors.NotFound):
        read_newest_range(catalogue, listed[:-1])


def test_late_or_duplicate_ranges_are_replayed_in_order() -> None:
    def entry(second: int, text: str) -> bytes:
        return bson.encode({"ts": Timestamp(second, 1), "op": "n", "o": {"t": text}})

    one = entry(1, "a") + entry(3, "c")
    two = entry(3, "c") + entry(4, "d")
    late = entry(2, "b") + entry(2, "b2")
    texts = [bson.decode(raw)["o"]["t"] for _, raw in merge_entries([one, two, late])]
    assert texts == ["a", "b", "b2", "c", "d"]


def _emptied(stack: Stack) -> SecretStr:
    url = SecretStr(stack.mongo.url("admin"))
    client: Client = MongoClient(url.get_secret_value())
    for name in client.list_database_names():
        if name not in ("admin", "local", "config"):
            client.drop_database(name)
    client.close()
    return url


def _timestamp(position: OplogPosition) -> Timestamp:
    return Timestamp(position.seconds, position.increment)
