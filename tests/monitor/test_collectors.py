"""A metric does not vanish when a replica fails, a right is missing, or a disk is behind the device mapper."""

from __future__ import annotations

import os
import signal
import socket
import subprocess
from contextlib import ExitStack, closing
from functools import partial

import psutil
import psycopg2
import pytest
from psycopg2.extras import PhysicalReplicationConnection
from pydantic import SecretStr
from redis import Redis

from tests.support.servers.replica_set import ReplicaSet, url_of
from tests.support.setups.access_client import one_redis
from tests.support.wait import wait_until
from tiering.embedded import Stack
from tiering.embedded.binaries import find_mongod
from tiering.model.watched import Series
from tiering.monitor.plan.alerts import evaluate_rules, firing_keys
from tiering.monitor.plan.replicas import REMEMBER_SECONDS, ReplicaTracker
from tiering.monitor.stores.collectors import RedisCollector, collect_disks, collect_mongo, collect_postgres
from tiering.stores.mongo.server.connection import MongoServer
from tiering.stores.postgres.connection import Postgres


def lags(collect):
    """Poll, and return the lag of each replica by its port."""
    values = collect().values
    return {int(one.of.rpartition(":")[2]): lag for one, lag in values.items() if one.name == "replication_lag"}


def test_lag_of_a_lost_replica_grows_until_its_alert_fires():
    replicas = ReplicaTracker("redis")
    states = {}
    replicas.observe({"a": 1.0, "b": 0.0}, 0.0)
    for now in range(15, 135, 15):
        assert not firing_keys(states)
        values = replicas.observe(replicas.with_missing({"b": 0.0}, now), now)
        states = evaluate_rules(states, values, now)
    assert values[Series("replication_lag", "redis, a")] == 121
    assert firing_keys(states) == [("ReplicationLags", "redis, a")]
    assert "a" not in replicas.with_missing({"b": 0.0, "c": 0.0}, 135), "c has replaced it"
    assert "a" not in replicas.with_missing({"b": 0.0}, REMEMBER_SECONDS)


def test_redis_replica_that_its_master_has_dropped_still_lags():
    with (
        one_redis("--repl-diskless-sync-delay", "0") as master,
        one_redis("--replicaof", "127.0.0.1", str(master.port)) as replica,
        closing(RedisCollector(master.url, 30)) as collect,
        Redis(port=master.port) as bare,
    ):
        wait_until(lambda: replica.port in lags(collect), "the replica")
        replica.kill()
        wait_until(lambda: not bare.info()["connected_slaves"], "the master to drop it")
        assert 0 < lags(collect)[replica.port] < lags(collect)[replica.port]
        replica.start()
        wait_until(lambda: lags(collect) == {replica.port: 0}, "it to catch up")


def test_running_redis_backup_is_not_a_replica():
    with (
        one_redis() as master,
        closing(RedisCollector(master.url, 30)) as collect,
        Redis(port=master.port) as bare,
        socket.create_connection(("127.0.0.1", master.port)) as backup,
    ):
        backup.sendall(b"SYNC\r\n")
        wait_until(lambda: bare.info()["connected_slaves"], "the backup")
        assert lags(collect) == {}


@pytest.mark.slow
def test_failed_cluster_replica_lags_even_for_a_new_monitor(stack_directory):
    with Stack(stack_directory / "failing", services={"redis"}) as stack:
        url = SecretStr(stack.redis.url)
        with closing(RedisCollector(url, 30)) as collect:
            wait_until(lambda: len(lags(collect)) == 3, "three replicas")
            name = next(name for name in stack.status() if stack.port(name) in lags(collect))
            os.kill(stack.status()[name].pid, signal.SIGKILL)
            wait_until(lambda: lags(collect)[stack.port(name)] > 5, "its lag to grow")
        with closing(RedisCollector(url, 30)) as collect:
            wait_until(lambda: lags(collect).get(stack.port(name), 0) > 3, "the cluster to report the failure")


@pytest.fixture(scope="module")
def members(tmp_path_factory):
    with ExitStack() as until_end:
        yield ReplicaSet(find_mongod(), tmp_path_factory.mktemp("members"), until_end)


@pytest.mark.slow
def test_missing_mongodb_role_is_reported(members):
    with MongoServer(url_of(members.ports, "plain"), "mongodb/main") as server:
        rights = collect_mongo(server, "mongodb/main", ReplicaTracker("mongodb/main")).missing_rights
    assert any(right.metric == "replication_lag" and "clusterMonitor" in right.remedy for right in rights)


@pytest.mark.slow
@pytest.mark.parametrize("state", ["RECOVERING", "(not reachable/healthy)"])
def test_mongodb_member_that_is_no_secondary_still_lags(members, state):
    port = members.ports[2]
    with MongoServer(url_of(members.ports), "mongodb/main") as server:
        collect = partial(collect_mongo, server, "mongodb/main", ReplicaTracker("mongodb/main"))
        if state == "RECOVERING":
            members.west.most_advanced().command("replSetMaintenance", True)
        else:
            members.kill(port)
        wait_until(lambda: members.client.admin.command("replSetGetStatus")["members"][2]["stateStr"] == state, state)
        first = lags(collect)[port]
        assert first < 86_400, "the optime of an unreachable member is in 1970"
        if state != "RECOVERING":
            wait_until(lambda: lags(collect)[port] > first + 1, "its lag to grow")


def test_a_plain_role_gets_all_connections_counted_and_a_hint_only_if_there_is_a_replica(stack):
    with stack.postgres.connect("postgres") as connection, connection.cursor() as cursor, ExitStack() as until_end:
        cursor.execute("CREATE ROLE onlooker LOGIN PASSWORD 'onlooker'")
        until_end.callback(cursor.execute, "DROP ROLE onlooker")
        for _ in range(10):
            until_end.enter_context(closing(psycopg2.connect(stack.postgres.url("postgres"))))
        url = SecretStr(f"postgresql://onlooker:onlooker@127.0.0.1:{stack.port('postgres')}/postgres")
        database = until_end.enter_context(closing(Postgres(url, "pg")))
        sample = collect_postgres(database, "pg", ReplicaTracker("pg"))
        cursor.execute("SHOW max_connections")
        assert sample.values[Series("connection_pool_utilization", "pg")] > 10 / int(cursor.fetchone()[0])
        assert not sample.missing_rights
        receive = partial(
            psycopg2.connect, stack.postgres.url("postgres"), connection_factory=PhysicalReplicationConnection
        )
        for name in ("tiering", "tiering watch"):  # the WAL archiver's connections
            until_end.enter_context(closing(receive(application_name=name)))
        assert not collect_postgres(database, "pg", ReplicaTracker("pg")).missing_rights
        until_end.enter_context(closing(receive(application_name="tiering_replica")))
        [right] = collect_postgres(database, "pg", ReplicaTracker("pg")).missing_rights
        assert "pg_read_all_stats" in right.remedy, "the role that `doctor` asks for"
        cursor.execute(right.remedy.split("`")[1])
        assert not collect_postgres(database, "pg", ReplicaTracker("pg")).missing_rights


@pytest.mark.slow
@pytest.mark.skipif(os.geteuid() != 0, reason="mounting needs root")
def test_disk_whose_device_is_a_link_has_io_counters(tmp_path):
    """LVM and LUKS mount /dev/mapper/x, which links to the name that the kernel counts under."""
    if not (counted := next(iter(psutil.disk_io_counters(perdisk=True)), None)):
        pytest.skip("this kernel has no disk counters")
    (link := tmp_path / "vg-data").symlink_to(counted)
    (mount := tmp_path / "mount").mkdir()
    subprocess.run(["mount", "--no-canonicalize", "-t", "tmpfs", link, mount], check=True)
    try:
        assert Series("disk_bytes", str(mount)) in collect_disks([mount]).counts
    finally:
        subprocess.run(["umount", mount], check=True)
