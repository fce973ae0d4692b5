"""A replica set that spans two regions: status, backup, fencing, switchover and loss of a region."""

from __future__ import annotations

import itertools
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, suppress
from datetime import UTC, datetime

import pytest
from pydantic import SecretStr

from tests.support.servers.replica_set import NAME, ReplicaSet, succeeds, url_of
from tests.support.wait import wait_until
from tiering import errors
from tiering.backup.mongo.take import take_mongo_backup
from tiering.backup.mongo.window import read_dump_oplog
from tiering.backup.plan.heartbeat import first_beat
from tiering.model.regions import Role
from tiering.regions.status import inspect_mongo
from tiering.regions.switchover import drain_members
from tiering.stores.mongo.documents import MongoDatabase
from tiering.stores.mongo.server.connection import MongoServer, to_oplog_position
from tiering.stores.mongo.server.position import OplogPosition
from tiering.stores.servers.heartbeat import MongoBeats

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module")
def regions(mongod, tmp_path_factory):
    with ExitStack() as until_end:
        yield ReplicaSet(mongod, tmp_path_factory.mktemp("members"), until_end)


def test_region_reports_the_position_of_its_own_members(regions):
    beat = first_beat("test", datetime(2026, 1, 1, tzinfo=UTC))
    with regions.behind(regions.ports[2:]), closing(MongoDatabase(url_of(regions.ports), NAME)) as documents:
        MongoBeats(NAME, documents).append([beat])
        east = inspect_mongo(NAME, regions.east)
        west = inspect_mongo(NAME, regions.west)
    assert (east.role, east.beats, west.role, west.beats, west.problem) == (Role.PRIMARY, [beat], Role.COPY, [], "")
    wait_until(lambda: inspect_mongo(NAME, regions.west).beats == [beat])


def test_missing_privilege_is_reported_early_and_without_values(regions):
    plain = regions.members(regions.ports[2:], "plain")
    assert "clusterManager" in inspect_mongo(NAME, plain).problem
    with pytest.raises(errors.AccessDenied) as refused:
        plain.most_advanced().command("replSetFreeze", 4711)
    assert refused.value.cause == "not authorized on admin to execute command replSetFreeze"


def test_backup_ends_after_everything_it_read_while_the_majority_lags(regions, catalogue):
    take_mongo_backup(catalogue, url_of(regions.ports, "plain"), "main", datetime.now(UTC))
    # A new primary reports no operation times until it has loaded its keys for signing cluster times.
    wait_until(lambda: "operationTime" in regions.client.admin.command("ping"))
    with ThreadPoolExecutor() as pool:
        with regions.behind([port for port in regions.ports if port != regions.client.primary[1]]):
            with regions.client.start_session() as session:
                regions.client.trading.early.insert_one({}, session=session)
                written = to_oplog_position(session.operation_time)
            taking = pool.submit(take_mongo_backup, catalogue, url_of(regions.ports), "main", datetime.now(UTC))
            with suppress(TimeoutError):
                taking.result(3)  # long enough for a backup that does not wait to finish too early
        assert OplogPosition.parse(taking.result().ends) >= written


def test_oplog_is_read_from_the_primary_regardless_of_read_preference(regions):
    url = SecretStr(f"{url_of(regions.ports).get_secret_value()}&readPreference=secondary")
    with MongoServer(url) as server, server.oplog().find() as entries:
        next(entries)
        assert entries.address == regions.client.primary


def test_backup_has_its_whole_oplog_when_the_cursor_stays_on_a_former_primary(regions, catalogue):
    regions.client.zulu.command("insert", "last", documents=[{}], writeConcern={"w": 3})
    old = regions.client.primary[1]
    (new,) = set(regions.ports[:2]) - {old}
    dumped = threading.Event()
    elected = threading.Event()

    def await_election(_, what):
        if what == "zulu.last":
            dumped.set()
            elected.wait()

    with ThreadPoolExecutor() as pool, ExitStack() as until_end:
        until_end.callback(elected.set)
        taking = pool.submit(
            take_mongo_backup, catalogue, url_of(regions.ports), "main", datetime.now(UTC), await_election
        )
        wait_until(dumped.is_set, "the last collection is read")
        wait_until(
            lambda: succeeds(regions.members([new]).most_advanced().server.client.admin.command, "replSetStepUp")
        )
        wait_until(
            lambda: succeeds(regions.client.zulu.command, "insert", "last", documents=[{}], writeConcern={"w": 3})
        )
        regions.west.most_advanced().command("replSetSyncFrom", f"127.0.0.1:{new}")
        with regions.behind([old]):
            regions.client.zulu.command("insert", "last", documents=[{"_id": "the end"}], writeConcern={"w": 2})
            elected.set()
            with suppress(TimeoutError):
                taking.result(15)  # long enough for a backup that does not wait to find the new primary and finish
        assert any(
            b"the end" in entry for part in read_dump_oplog(catalogue.vault, taking.result()) for _, entry in part
        )


def test_user_without_oplog_access_is_told_the_required_role(regions, catalogue):
    roles = {"roles": ["readWriteAnyDatabase"], "writeConcern": {"w": 3}}
    regions.client.admin.command("createUser", "writer", pwd="of-a-test", **roles)
    with pytest.raises(errors.AccessDenied, match="the `backup` role"):
        take_mongo_backup(catalogue, url_of(regions.ports, "writer"), "main", datetime.now(UTC))


def test_no_member_can_become_primary_while_writes_are_blocked(regions):
    for _ in range(2):
        regions.east.block_writes()
    for port in regions.ports:
        with pytest.raises(errors.PermanentError, match="Election failed"):
            regions.members([port]).most_advanced().command("replSetStepUp")
    regions.east.allow_writes()
    wait_until(lambda: regions.east.most_advanced().is_primary)


def test_switchover_and_switchback_lose_no_write_acknowledged_by_one_member(regions):
    acknowledged = set()
    stopping = threading.Event()

    def write():
        for number in itertools.takewhile(lambda _: not stopping.wait(0.005), itertools.count()):
            if succeeds(regions.client.trading.orders.insert_one, {"_id": number}):
                acknowledged.add(number)

    def await_writes():
        wanted = len(acknowledged) + 50
        wait_until(lambda: len(acknowledged) > wanted, "the application goes on without a restart")

    application = threading.Thread(target=write, daemon=True)
    application.start()
    for old, new in ((regions.east, regions.west), (regions.west, regions.east)):
        await_writes()
        old.block_writes()
        drain_members(old, new)
        for _ in range(2):
            new.take_over()
        assert (new.most_advanced().is_primary, old.most_advanced().is_primary) == (True, False)
    await_writes()
    stopping.set()
    application.join()
    assert acknowledged <= set(regions.client.trading.orders.distinct("_id"))


def test_minority_takes_over_and_the_lost_region_rejoins_as_a_replica(regions):
    regions.client.trading.command("insert", "fills", documents=[{"_id": 1}], writeConcern={"w": 3})
    for port in regions.ports[:2]:
        regions.kill(port)
    assert inspect_mongo(NAME, regions.west).role is Role.COPY
    regions.west.take_over()
    regions.west.most_advanced().server.collection("trading.fills").insert_one({"_id": 2})
    for port in regions.ports[:2]:
        regions.start(port)

    def fills():
        return regions.east.most_advanced().server.collection("trading.fills").distinct("_id")

    wait_until(lambda: succeeds(fills) == [1, 2], "the old region follows")
    assert regions.east.most_advanced().hello["passive"]
