"""A MongoDB replica set of one member that accepts test commands, and an index build that is held and then fails."""

from __future__ import annotations

import signal
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path

from pydantic import SecretStr
from pymongo import MongoClient
from pymongo.errors import DuplicateKeyError

from tests.support.wait import wait_until
from tiering.embedded.binaries import find_mongod
from tiering.embedded.ports import choose_port
from tiering.embedded.processes import ServerCommand, bare_environment, spawn, stop_process
from tiering.embedded.state import write_private

FAILING_INDEX = "never_finished"
_HOLD = "hangAfterInitializingIndexBuild"


@contextmanager
def failpoint_mongo(home: Path) -> Iterator[SecretStr]:
    """Start a server in an empty directory, and yield the URL of its root user."""
    port = choose_port(set())
    write_private(home / "key", "ofatest")
    words = [find_mongod(), "--port", str(port), "--dbpath", home, "--keyFile", home / "key", "--replSet=test"]
    words += ["--bind_ip=127.0.0.1", "--nounixsocket", "--wiredTigerCacheSizeGB=0.25", "--quiet"]
    words += ["--wiredTigerEngineConfigString=log=(file_max=16MB)", "--setParameter=enableTestCommands=1"]
    words += ["--setParameter=ttlMonitorSleepSecs=1", "--setParameter=minSnapshotHistoryWindowInSeconds=1"]
    process = spawn(ServerCommand("mongod", words, home / "log", bare_environment(home), home))
    try:
        with MongoClient("127.0.0.1", port, directConnection=True, serverSelectionTimeoutMS=600_000) as anybody:
            members = [{"_id": 0, "host": f"127.0.0.1:{port}"}]
            anybody.admin.command("replSetInitiate", {"_id": "test", "members": members})
            wait_until(lambda: anybody.admin.command("hello")["isWritablePrimary"], "the election")
            anybody.admin.command("createUser", "admin", pwd="of-a-test", roles=["root"])
        yield SecretStr(f"mongodb://admin:of-a-test@127.0.0.1:{port}/shop?authSource=admin&directConnection=true")
    finally:
        stop_process(process, signal.SIGKILL, 30)


@contextmanager
def failing_index_build(collection) -> Iterator[None]:
    """Keep the build of a unique index running during the block. The collection needs two documents."""
    admin = collection.database.client.admin
    count = admin.command("configureFailPoint", _HOLD, mode="alwaysOn")["count"]
    with ThreadPoolExecutor() as pool:
        build = pool.submit(collection.create_index, "nobody_has_it", unique=True, name=FAILING_INDEX)
        try:
            admin.command("waitForFailPoint", _HOLD, timesEntered=count + 1, maxTimeMS=60_000)
            yield
        finally:
            admin.command("configureFailPoint", _HOLD, mode="off")
        assert isinstance(build.exception(), DuplicateKeyError)
