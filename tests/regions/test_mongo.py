"""MongoDB in two embedded regions: one replica set, whose second member has no vote and replicates over the link."""

from __future__ import annotations

import shutil
import socket
import time
from contextlib import closing, contextmanager
from dataclasses import replace
from datetime import timedelta

import pytest
from pydantic import SecretStr
from pymongo import MongoClient
from pymongo.errors import DuplicateKeyError, NotPrimaryError

from tests.regions.mongo_writes import assert_cut_stops_replication, orders, replicates, write
from tests.support.wait import wait_until
from tiering.embedded import Stack
from tiering.embedded.mongo import EmbeddedMongo
from tiering.embedded.processes import ServerCommand, is_running, spawn, wait_ready
from tiering.embedded.regions import RegionStack
from tiering.model.regions import Role
from tiering.regions.status import inspect_mongo
from tiering.regions.stores.mongo import RegionMembers

pytestmark = pytest.mark.slow


def spawn_with_small_oplog(stack):
    """An oplog keeps the size with which it was created, and `replSetResizeOplog` allows no less than 990 MB."""
    stack.prepare_programs()
    stack.mongo.prepare()
    [command] = stack.mongo.commands()
    arguments = [*command.arguments, "--syncdelay=1"]  # it is truncated only up to the last periodic checkpoint
    arguments[arguments.index("--oplogSize") + 1] = "1"
    stack.state.record_process("mongo", spawn(replace(command, arguments=arguments)))


@pytest.fixture(scope="module")
def regions(tmp_path_factory):
    east = Stack(tmp_path_factory.mktemp("regions"), {"mongo"})
    spawn_with_small_oplog(east)
    with east:
        west = RegionStack(east, "west")
        west.up()
        yield east, west


def members(stack):
    return closing(RegionMembers(SecretStr(stack.mongo.url("trading")), "mongodb/main"))


@contextmanager
def taken(port):
    """Hold a port and refuse connections: mongod would wait 30 s for a listener that never responds."""
    with socket.socket() as holder:
        holder.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        holder.bind(("127.0.0.1", port))
        holder.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 0)
        yield


def test_secondary_that_fell_off_the_oplog_is_resynced(regions):
    """Runs first: after a restart, the primary truncates its oplog only once a minute."""
    east, west = regions
    west.stop("mongo")
    with MongoClient(east.mongo.url("trading")) as client:
        client.admin.command("replSetResizeOplog", 1, minRetentionHours=0.0)
        client.trading.filler.insert_one({"_id": 1})
        newest = client.local["oplog.rs"].find_one(sort=[("$natural", -1)])["ts"]

        def fill():
            for _ in range(3):
                client.trading.filler.insert_one({"text": " " * 1_000_000})
            client.trading.filler.drop()
            return client.local["oplog.rs"].find_one({}, {"ts": 1})["ts"] > newest

        wait_until(fill, "the oplog to be truncated")
    write(east, "beyond the oplog")
    west.up()
    assert "beyond the oplog" in orders(west.mongo)
    assert (west.directory / "mongo.before-sync-1" / "data").is_dir()


def test_the_primary_takes_majority_writes_and_restarts_while_the_link_is_cut(regions):
    east, west = regions
    replicates(east, west, "before")
    with pytest.raises(NotPrimaryError):
        write(west, "astray")
    assert_cut_stops_replication(east, west, "cut")
    with MongoClient(east.mongo.url("trading").replace("&directConnection=true", "")) as discovering:
        discovering.trading.orders.insert_one({"_id": "by a URL of an earlier release"})
    restarted_at = time.monotonic()
    east.restart("mongo")
    with members(east) as here:
        uptime = here.most_advanced().uptime
        assert timedelta(0) < uptime < timedelta(seconds=time.monotonic() - restarted_at + 1)
        assert (here.has_started_within(timedelta(days=1)), here.has_started_within(uptime / 2)) == (True, False)
    west.restart("mongo")
    write(east, "restarted")
    assert "restarted" not in orders(west.mongo)
    west.link.change(is_cut=False)
    wait_until(lambda: orders(west.mongo) == orders(east.mongo) != set(), "the secondary to catch up")


def test_each_region_starts_without_the_other_and_on_another_port(regions):
    east, west = regions
    set_aside = set(west.directory.glob("mongo.*"))
    west.down()
    write(east, "alone")
    east.stop("mongo")
    west.up()
    with members(west) as there:
        assert inspect_mongo("mongodb/main", there).role is Role.COPY
    west.down()
    ports = [east.port("mongo"), west.port("mongo"), west.port("line.mongo")]
    with taken(ports[0]), taken(ports[1]), taken(ports[2]):
        east.up()
        write(east, "moved")
        west.up()
    assert not {east.port("mongo"), west.port("mongo"), west.port("line.mongo")} & set(ports)
    wait_until(lambda: {"alone", "moved"} <= orders(west.mongo), "the secondary to catch up")
    assert set(west.directory.glob("mongo.*")) == set_aside, "it needed no initial sync"


def test_a_new_password_reaches_the_secondary(regions):
    east, west = regions
    former = east.state.secret("mongo")
    east.change_secret("mongo", lambda: None)
    RegionStack(east, "west").up()
    assert west.state.secret("mongo") == east.state.secret("mongo") != former
    assert west.state.former_secret("mongo") is None
    replicates(east, west, "new password")


def test_up_leaves_a_fence_in_place(regions):
    east, west = regions
    with members(east) as here:
        here.block_writes()
        east.up()
        west.up()
        with pytest.raises(NotPrimaryError):
            write(east, "fenced")
        here.allow_writes()
        wait_until(lambda: here.most_advanced().is_primary, "the election")
    replicates(east, west, "lifted")


def test_regions_of_an_earlier_release_join_fail_over_and_keep_what_was_not_replicated(tmp_path):
    """There, each region had a replica set of its own, and a process copied the oplog of one into the other."""
    with Stack(tmp_path, {"mongo"}) as east:
        earlier = Stack(tmp_path / "regions" / "west", {"mongo"})
        earlier.state.copy_secrets(east.state)
        earlier.up()
        write(earlier, "of the old copy")
        with MongoClient(earlier.mongo.url("admin")) as client, members(earlier) as there:
            client.tiering_recovery.follower.insert_one({"_id": "current", "state": "promoted"})
            assert inspect_mongo("mongodb/main", there).role is Role.PRIMARY
            client.tiering_recovery.follower.update_one({}, {"$set": {"state": "following"}})
            assert "tiering stack up --regions 2" in inspect_mongo("mongodb/main", there).problem
        follower = spawn(
            ServerCommand("follower", [shutil.which("sleep"), "infinity"], tmp_path / "logs" / "follower.log")
        )
        earlier.state.record_process("follower", follower)
        with MongoClient(east.mongo.url("trading")) as client:
            client.trading.users.create_index("name", unique=True)
            client.trading.users.insert_one({"name": "one"})
        write(east, "first")

        west = RegionStack(east, "west")
        west.up()
        assert not is_running(follower)
        assert west.status().keys() == {"line", "mongo"}
        assert orders(west.mongo) == {"first"}
        assert (west.directory / "mongo.before-sync-1" / "data").is_dir()

        assert_cut_stops_replication(east, west, "lost")
        with members(east) as here, members(west) as there:
            here.block_writes()
            there.take_over()
        west.restart("mongo")
        write(west, "promoted")
        with MongoClient(west.mongo.url("trading")) as client, pytest.raises(DuplicateKeyError):
            client.trading.users.insert_one({"name": "one"})

        west.become_primary()
        west.up()
        back = RegionStack(west, "east", directory=east.directory)
        back.stop("mongo")
        kept = EmbeddedMongo(back.state, back.mongo.move_aside().name)
        back.up()
        replicates(west, back, "back")
        assert orders(back.mongo) == {"first", "promoted", "back"}
        [command] = kept.commands()
        back.state.record_process(kept.name, process := spawn(command))
        wait_ready(kept.name, process, command.log, kept.is_ready)
        assert orders(kept) == {"first", "lost"}
