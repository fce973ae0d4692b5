"""Bulk writes leave every reader of the oplog able to catch up: members that are slow or absent, and the archiver."""

from __future__ import annotations

import secrets
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from datetime import UTC, datetime

import pytest
from pydantic import SecretStr

from tests.support.setups.installation import NOW
from tests.support.setups.mongo_replica_set import PASSWORD, USER, mongo_replica_set
from tests.support.setups.orders import OLD_DAY, ORDER_BYTES, OrdersInstallation, oplog_bytes_since, oplog_position
from tests.support.wait import wait_until
from tiering import errors
from tiering.backup.catalogue import open_catalogue
from tiering.backup.mongo.oplog import stream_oplog
from tiering.policy.parser import parse_policies
from tiering.stores.opening import open_stores

pytestmark = pytest.mark.slow

RUN = ("run", "to-cold", "--at", NOW)
SMALL_BUDGET = ("grace: 1d", "grace: 1d, wal_budget: 200kB")


@pytest.fixture(scope="module")
def members(tmp_path_factory):
    with mongo_replica_set(tmp_path_factory.mktemp("members"), oplog_mb=16) as members:
        yield members


@pytest.fixture
def set_settings(members, fresh_settings):
    url = members.url(f"shop_{secrets.token_hex(2)}")
    return fresh_settings.model_copy(update={"hot_mongo_url": url, "warm_mongo_url": url})


@pytest.fixture
def site(set_settings, tmp_path):
    return OrdersInstallation.on(set_settings, tmp_path)


@contextmanager
def stopped_member(members):
    members.await_replication()
    port = members.secondaries()[0]
    name = f"127.0.0.1:{port}"

    def is_reported_as(state):
        status = members.client.admin.command("replSetGetStatus")
        return any(member["name"] == name and member["state"] == state for member in status["members"])

    members.stop(port)
    try:
        wait_until(lambda: is_reported_as(8), "the state DOWN")
        yield name
    finally:
        members.start(port)
        members.await_replication()
        wait_until(lambda: is_reported_as(2), "the state SECONDARY")


@contextmanager
def paused_member(members):
    members.await_replication()
    port = members.secondaries()[0]
    with members.connect(port) as member:
        member.admin.command("configureFailPoint", "rsSyncApplyStop", mode="alwaysOn")
        try:
            yield f"127.0.0.1:{port}"
        finally:
            member.admin.command("configureFailPoint", "rsSyncApplyStop", mode="off")


def find_wait(site, settings, oplog_bytes=10**6) -> str:
    """Return the error with which a write gives up, without the minutes of its wait; "" if it may begin."""
    from tiering.stores.mongo.pacer import OplogPacer

    policies = parse_policies((site.directory / "deployments" / "policies.yaml").read_text(), "test")
    with open_stores(settings, policies) as stores:
        try:
            OplogPacer(stores.hot_documents, policies, stalled_seconds=0).wait("trash_orders_1_hot", oplog_bytes)
        except errors.StoreUnavailable as exc:
            return str(exc)
    return ""


def test_a_document_is_copied_once_and_the_oplog_is_forecast(members, site):
    site.add_orders(OLD_DAY, 3000)
    planned_bytes = site.ok("plan", "--at", NOW, "--json").json["space"]["wal_bytes"]
    position = oplog_position(members.client)
    site.ok(*RUN)
    written_bytes = oplog_bytes_since(members.client, position)
    assert site.count_hot() == 0
    assert written_bytes / (3000 * ORDER_BYTES) <= 1.7
    assert planned_bytes == pytest.approx(written_bytes, rel=0.25)


def test_only_what_an_absent_member_can_catch_up_with_moves(members, site):
    site.add_orders(OLD_DAY.replace(year=OLD_DAY.year - 1), 1000)
    site.add_orders(OLD_DAY, 15_000)
    # A member's position is known to the second, so the inserts must not be in its last one.
    loaded = oplog_position(members.client)
    wait_until(
        lambda: members.client.other.ticks.insert_one({}) and oplog_position(members.client).time > loaded.time,
        "a second",
    )
    with stopped_member(members) as name:
        ran = site.ok(*RUN)
        assert site.count_hot() == 15_000
        assert f'rs.remove("{name}")' in ran.out + ran.err
    site.ok(*RUN)
    assert site.count_hot() == 0


@pytest.mark.parametrize("operation", ["untier", "delete"])
def test_a_bulk_write_waits_for_the_slowest_member_and_names_it(members, site, caplog, operation):
    site.add_orders(OLD_DAY, 5000)
    words = ("delete", "orders", "--where", "\"user\" > ''", "--reason", "test", "--max-rows", 5000)
    if operation == "untier":
        site.ok(*RUN)
        words = ("untier", "orders")
    site.set_policy(SMALL_BUDGET)
    with ThreadPoolExecutor(1) as pool, paused_member(members) as name:
        command = pool.submit(site.ok, *words)
        wait_until(lambda: command.done() or f"the member {name} is" in caplog.text, "the wait")
        assert not command.done(), command.result()
    command.result()
    assert site.count_hot() == (5000 if operation == "untier" else 0)


def test_a_lag_in_seconds_stops_only_bulk_writes(members, site, set_settings):
    site.set_policy(("unit: 1d", "unit: 1d, replica_lag_seconds: 1"))
    with paused_member(members) as name:
        ticks = members.client.other.ticks
        wait_until(lambda: ticks.insert_one({}) and f"the member {name} is" in find_wait(site, set_settings), "its lag")
        assert find_wait(site, set_settings, oplog_bytes=5000) == ""
        site.set_policy(("unit: 1d", "unit: 1d, replica_lag_seconds: 0"))
        assert find_wait(site, set_settings) == ""


def test_a_user_who_cannot_measure_the_oplog_waits_for_every_member(members, site, set_settings):
    def as_user(name, *roles):
        members.client.admin.command("createUser", name, pwd=PASSWORD, roles=["readWriteAnyDatabase", *roles])
        url = SecretStr(site.setting("hot_mongo_url").replace(f"//{USER}:", f"//{name}:"))
        return set_settings.model_copy(update={"hot_mongo_url": url})

    writer = as_user("writer")
    monitor = as_user("monitor", "clusterMonitor")
    assert find_wait(site, writer) == ""
    with stopped_member(members) as name:
        site.add_orders(OLD_DAY, 1)
        assert f"the member {name} is behind" in find_wait(site, writer)
        wait_until(lambda: not find_wait(site, monitor), "a write without that member")


def test_writes_wait_for_a_stopped_archiver_until_it_has_caught_up(members, site, set_settings):
    def archive_until(condition):
        stop = threading.Event()
        arguments = open_catalogue(set_settings), set_settings.hot_mongo_url, "main"
        with ThreadPoolExecutor(1) as pool:
            archiver = pool.submit(stream_oplog, *arguments, clock=lambda: datetime.now(UTC), stop=stop)
            try:
                wait_until(lambda: archiver.done() or condition(), "the archiver")
            finally:
                stop.set()
        archiver.result()

    site.set_policy(SMALL_BUDGET)
    archive_until(members.client.tiering_recovery.archiver.find_one)
    site.add_orders(OLD_DAY, 1000)
    members.await_replication()
    wait_until(lambda: "the oplog archiver is" in find_wait(site, set_settings), "the archiver's lag")
    archive_until(lambda: not find_wait(site, set_settings))
    members.client.tiering_recovery.archiver.drop()


def test_a_delayed_member_is_limited_in_bytes_only(members, site, set_settings):
    config = members.client.admin.command("replSetGetConfig")["config"]
    member = config["members"][members.ports.index(members.secondaries()[0])]
    member |= {"priority": 0, "hidden": True, "secondaryDelaySecs": 3600}
    members.client.admin.command("replSetReconfig", config | {"version": config["version"] + 1})
    site.set_policy(SMALL_BUDGET, ("unit: 1d", "unit: 1d, replica_lag_seconds: 0.5"))

    def write_and_find_wait():
        members.client.other.ticks.insert_one({"padding": bytes(20_000)})
        return find_wait(site, set_settings)

    wait_until(lambda: f"the delayed member {member['host']} is" in write_and_find_wait(), "its limit")
    site.set_policy(("unit: 1d", "unit: 1d, replica_lag_seconds: 0.5"))
    wait_until(lambda: not find_wait(site, set_settings), "a write within the default budget")
