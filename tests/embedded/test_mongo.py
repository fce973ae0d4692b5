"""The stack's mongod: its first start, a changed port, and its isolation from the user's environment."""

from __future__ import annotations

import socket

import psutil
import pytest
from pymongo import MongoClient
from pymongo.errors import OperationFailure

from tests.support.wait import wait_until
from tiering.embedded import Stack
from tiering.embedded.mongo import EmbeddedMongo
from tiering.embedded.processes import spawn, wait_ready


@pytest.mark.slow
def test_glibc_tunables_do_not_reach_mongod_and_a_taken_port_is_replaced(tmp_path, monkeypatch):
    monkeypatch.setenv("GLIBC_TUNABLES", "glibc.pthread.rseq=0")  # with it, mongod 8.0 refuses Linux 6.19 and later
    with Stack(tmp_path, {"mongo"}) as stack:
        environment = psutil.Process(stack.pids("mongo")[0]).environ()
        assert environment["HOME"] == str(stack.directory)
        assert "GLIBC_TUNABLES" not in environment
        with MongoClient(stack.mongo.url("trading")) as client:
            client.trading.notes.insert_one({"_id": 1})
        stack.stop("mongo")
        with socket.create_server(("127.0.0.1", taken := stack.state.port("mongo"))):
            stack.up()
        assert stack.port("mongo") != taken
        with MongoClient(stack.mongo.url("trading")) as client:
            client.trading.notes.insert_one({"_id": 2})
            assert client.trading.notes.count_documents({}) == 2


def test_new_server_refuses_access_before_its_user_exists(tmp_path):
    stack = Stack(tmp_path, ())
    mongo = EmbeddedMongo(stack.state, "mongo.new")
    mongo.prepare()
    [command] = mongo.commands()
    stack.state.record_process(mongo.name, process := spawn(command))
    try:
        port = stack.state.port(mongo.name)
        with MongoClient("127.0.0.1", port, directConnection=True, serverSelectionTimeoutMS=600_000) as anonymous:
            wait_until(lambda: anonymous.nodes, "mongod to listen")
            with pytest.raises(OperationFailure, match="requires authentication"):
                anonymous.admin.command("replSetInitiate")
        wait_ready(mongo.name, process, command.log, mongo.is_ready)
        with MongoClient(mongo.url("trading")) as client:
            client.trading.notes.insert_one({})
    finally:
        stack.down()
    assert {path.name for path in (tmp_path / "mongo.new").iterdir()} == {"data", "members.key", "has-user"}
    assert not any((tmp_path / "mongo").iterdir())
