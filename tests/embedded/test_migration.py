"""`up` migrates a SecantusDB directory to MongoDB, wherever it is killed. The result is compared with the input."""

from __future__ import annotations

import os
import random
import shutil
import signal
import subprocess
import sys
import time
from datetime import datetime
from pathlib import Path

import bson
import pytest
from bson import Binary, Decimal128, Int64, ObjectId, Regex, Timestamp
from bson.raw_bson import DEFAULT_RAW_BSON_OPTIONS
from pymongo import MongoClient
from pymongo.errors import PyMongoError

from tests.suites.upgrade.releases import secantus_directory
from tests.support.seeds import choose_seed
from tests.support.wait import run_program, wait_until
from tiering.embedded import Stack
from tiering.embedded.errors import StackError
from tiering.embedded.processes import ServerCommand, bare_environment, is_running, spawn, stop_process
from tiering.embedded.state import StackState
from tiering.upgrade.stack.secantusdb import (
    KEPT_NAME,
    NEEDS_BACKUP,
    SOURCE_NAME,
    TARGET_NAME,
    find_secantus,
    needs_migration,
)

pytestmark = pytest.mark.slow
PROJECT = Path(__file__).parents[2]
UP = "import sys, pathlib; from tiering.embedded import Stack; Stack(pathlib.Path(sys.argv[1]), {'mongo'}).up()"
VALUES = [1, Int64(1), 1.0, -0.0, float("nan"), Decimal128("1.10"), "贵州茅台", Binary(b"\0\xff", 5), None, [1, [2]]]
VALUES += [{"z": 1, "a": 2}, Regex("^a", "i"), Timestamp(7, 1), datetime(1969, 12, 31, 23, 59, 59, 999000)]
DOCUMENTS = {
    "trading.news": [{"_id": n, "symbol": f"S{n % 7}", "n": n, "title": "rates " * (n % 9)} for n in range(2500)],
    "trading.values": [{"_id": ObjectId(b"%012d" % n), "v": value} for n, value in enumerate(VALUES)],
    "other.a.b": [{"_id": "late", "expires": datetime(9000, 1, 1)}],
    "other.empty": [],
}
INDEXES = {"trading.news": {"by_symbol", "one_n", "words"}, "other.a.b": {"ttl"}}


def collection(client, namespace):
    database, _, name = namespace.partition(".")
    return client[database][name]


def answers(url):
    with MongoClient(url, serverSelectionTimeoutMS=200) as client:
        try:
            return client.admin.command("ping")
        except PyMongoError:
            return False


def start_secantus(state, *options):
    """Start it as the released versions did, and record it as they did."""
    directory = state.directory / "mongo"
    arguments = [find_secantus(), "--host", "127.0.0.1", "--port", str(state.port("mongo")), *options]
    arguments += ["--storage-path", directory / "data", "--cache-size", "256M"]
    process = spawn(
        ServerCommand("mongo", arguments, directory.with_name("old.log"), bare_environment(directory), directory)
    )
    state.record_process("mongo", process)
    url = f"mongodb://127.0.0.1:{state.port('mongo')}"
    wait_until(lambda: answers(url), "SecantusDB")
    return process, url


@pytest.fixture(scope="module", autouse=True)
def secantus_on_path():
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("PATH", str(secantus_directory()), prepend=os.pathsep)
        yield


@pytest.fixture(scope="module")
def original(tmp_path_factory):
    directory = tmp_path_factory.mktemp("secantus")
    (directory / "mongo").mkdir()
    state = StackState(directory)
    process, url = start_secantus(state)
    try:
        with MongoClient(url) as client:
            client.admin.command("createUser", "tiering", pwd=state.secret("mongo"), roles=["root"])
            client.trading.command("createUser", "reader", pwd="of-a-test", roles=["read"])
            client.other.create_collection("empty", validator={"n": {"$gt": 0}})
            news = client.trading.news
            news.create_index([("symbol", 1), ("n", -1)], name="by_symbol", collation={"locale": "en", "strength": 2})
            news.create_index("n", name="one_n", unique=True, partialFilterExpression={"n": {"$gt": 5}})
            news.create_index("title", name="words", sparse=True)
            client.other["a.b"].create_index("expires", name="ttl", expireAfterSeconds=60)
            client.trading.command("create", "first", viewOn="news", pipeline=[{"$match": {"n": 0}}])
            for namespace, documents in DOCUMENTS.items():
                if documents:
                    collection(client, namespace).insert_many(documents)
    finally:
        stop_process(process, signal.SIGTERM, 30)
    (directory / "mongo" / "has-user").touch()
    state.drop_ports("mongo")
    return directory


@pytest.fixture
def stack(original, tmp_path):
    stack = Stack(shutil.copytree(original, tmp_path / "old stack"), {"mongo"})
    yield stack
    stack.down()


def assert_migrated(stack):
    with MongoClient(stack.mongo.url("admin")) as client:
        assert "secantusVersion" not in client.server_info()
        for namespace, documents in DOCUMENTS.items():
            found = collection(client, namespace).with_options(codec_options=DEFAULT_RAW_BSON_OPTIONS)
            assert sorted(document.raw for document in found.find()) == sorted(map(bson.encode, documents))
            assert set(found.index_information()) == {"_id_", *INDEXES.get(namespace, ())}
    assert (stack.directory / KEPT_NAME / "data" / "WiredTiger").exists()
    assert (stack.directory / "mongo" / NEEDS_BACKUP).exists()
    assert set(stack.status()) == {"mongo"}


def test_a_running_secantusdb_is_replaced_with_documents_indexes_views_and_users(stack):
    old, _ = start_secantus(stack.state, "--auth")
    url = stack.mongo.url("trading")
    stack.up()
    assert not is_running(old)
    assert_migrated(stack)
    assert stack.state.program("mongo").product == "MongoDB"
    with MongoClient(url) as client:  # the address and the password are the same
        assert [document["n"] for document in client.trading.first.find()] == [0]
        assert client.trading.news.index_information()["one_n"]["unique"]
        assert client.other.empty.options()["validator"] == {"n": {"$gt": 0}}
    with MongoClient(f"mongodb://reader:of-a-test@127.0.0.1:{stack.port('mongo')}/trading") as reader:
        assert reader.trading.news.count_documents({}) == 2500

    # Killed between the two renames.
    stack.down()
    (stack.directory / "mongo").rename(stack.directory / TARGET_NAME)
    Stack(stack.directory, {"mongo"}).up()
    assert_migrated(stack)


def test_a_copy_that_mongodb_refuses_switches_nothing(stack):
    _, url = start_secantus(stack.state)
    with MongoClient(url) as client:
        client.other.bad.insert_one({"_id": 1, "n": 1})
        for number in range(64):  # MongoDB allows 64 indexes, with the one on _id
            client.other.bad.create_index(f"field{number}")
    with pytest.raises(StackError, match=r"migrate other\.bad.*still uses its old data"):
        Stack(stack.directory).up()
    assert needs_migration(stack.state)
    assert not any((stack.directory / "redis").iterdir()), "no other directory was given to a new program"
    assert not any(stack.status().values())


def test_without_the_old_wheel_the_error_names_the_command(stack, tmp_path):
    """An environment with the same libraries, and none of their programs."""
    run_program([sys.executable, "-m", "venv", "--without-pip", tmp_path / "bare"])
    environment = os.environ | {"PATH": "", "PYTHONPATH": os.pathsep.join([str(PROJECT), *sys.path])}
    done = run_program([tmp_path / "bare/bin/python", "-c", UP, stack.directory], environment=environment)
    assert "`uv tool install --python '>=3.11,<3.14' secantusdb==0.7.0b3`" in done.stderr.splitlines()[-1]
    assert needs_migration(stack.state)


def test_a_killed_migration_loses_nothing(original, stack):
    """Each kill comes shortly after a step begins; every other one also kills the servers, like a power failure."""
    chance = random.Random(choose_seed())
    directory = stack.directory
    steps = [
        lambda: (directory / TARGET_NAME / "data").exists(),
        lambda: is_running(stack.state.process(SOURCE_NAME)),
        lambda: (directory / TARGET_NAME / "data" / "WiredTiger").exists(),
        lambda: (directory / TARGET_NAME / "has-user").exists(),
        lambda: (directory / TARGET_NAME / "has-user").exists() and not stack.state.process(TARGET_NAME),
        lambda: (directory / KEPT_NAME).exists(),
    ]
    chance.shuffle(steps)
    for number, step in enumerate(steps):
        with subprocess.Popen([sys.executable, "-c", UP + "; input()", directory], stdin=subprocess.PIPE) as up:
            wait_until(lambda step=step, up=up: step() or (directory / KEPT_NAME).exists() or up.poll() is not None)
            time.sleep(chance.uniform(0, 0.3))
            up.kill()
        assert up.returncode == -signal.SIGKILL
        for name in stack.state.processes() if number % 2 else ():
            stack.kill(name)
        if not needs_migration(stack.state) or step is steps[-1]:
            Stack(directory, {"mongo"}).up()
            assert_migrated(stack)
            stack.down()
            shutil.rmtree(directory)
            Stack(shutil.copytree(original, directory))
