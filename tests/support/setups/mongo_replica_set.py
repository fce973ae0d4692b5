"""A MongoDB replica set of three equal members, with authentication. A member is named by its port."""

from __future__ import annotations

import signal
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path

from pydantic import SecretStr
from pymongo import MongoClient

from tests.support.servers.replica_set import succeeds
from tests.support.wait import wait_until
from tiering.embedded.binaries import find_mongod
from tiering.embedded.ports import choose_port
from tiering.embedded.processes import ServerCommand, bare_environment, spawn, stop_process
from tiering.embedded.state import write_private

SET_NAME = "three"
USER = "tiering"
PASSWORD = "of-a-test"
_PARAMETERS = (
    "diagnosticDataCollectionEnabled=false",
    "enableTestCommands=1",
    "minSnapshotHistoryWindowInSeconds=5",
    "shutdownTimeoutMillisForSignaledShutdown=100",
)


@contextmanager
def mongo_replica_set(
    directory: Path, *, oplog_mb: int = 990, cache_gb: float = 0.25, options: Sequence[str] = ()
) -> Iterator[MongoReplicaSet]:
    """Start the set, and kill its members at the end. `options` are further arguments of `mongod`.

    An oplog is truncated only up to the last checkpoint. To make a small one roll over soon, pass `--syncdelay=1`.
    """
    members = MongoReplicaSet(directory, [f"--oplogSize={oplog_mb}", f"--wiredTigerCacheSizeGB={cache_gb}", *options])
    try:
        members.initiate()
        yield members
    finally:
        members.close()


class MongoReplicaSet:
    """The members' processes, and a `client` of the root user that follows the primary."""

    def __init__(self, directory: Path, options: Sequence[str]) -> None:
        self.directory = directory
        self.ports: list[int] = []
        for _ in range(3):
            self.ports.append(choose_port(set(self.ports)))
        self.processes = {}
        self.client = MongoClient(self.url().get_secret_value(), connect=False, serverSelectionTimeoutMS=120_000)
        self._options = options

    def url(self, database: str = "trading", **options: str) -> SecretStr:
        """Return the root user's URL of the whole set, with further options such as `readPreference`."""
        hosts = ",".join(f"127.0.0.1:{port}" for port in self.ports)
        query = "".join(f"&{name}={value}" for name, value in options.items())
        url = f"mongodb://{USER}:{PASSWORD}@{hosts}/{database}?authSource=admin&replicaSet={SET_NAME}{query}"
        return SecretStr(url)

    def connect(self, port: int) -> MongoClient:
        """Return a new client of one member, which the caller closes."""
        return MongoClient("127.0.0.1", port, username=USER, password=PASSWORD, directConnection=True)

    def initiate(self) -> None:
        self.directory.mkdir(parents=True, exist_ok=True)
        write_private(self.directory / "key", "ofatest")
        for port in self.ports:
            self._spawn(port)
        members = [{"_id": number, "host": f"127.0.0.1:{port}"} for number, port in enumerate(self.ports)]
        with MongoClient("127.0.0.1", self.ports[0], directConnection=True) as first:
            config = {"_id": SET_NAME, "members": members}
            wait_until(lambda: succeeds(first.admin.command, "replSetInitiate", config), "three members")
        with MongoClient([member["host"] for member in members], serverSelectionTimeoutMS=300_000) as anybody:
            anybody.admin.command("createUser", USER, pwd=PASSWORD, roles=["root"], writeConcern={"w": 3})

    def close(self) -> None:
        self.client.close()
        for port in list(self.processes):
            self.kill(port)

    def primary(self) -> int:
        """Wait until a member accepts writes, and return it."""
        return wait_until(lambda: self._members_with("isWritablePrimary"), "a primary")[0]

    def secondaries(self) -> list[int]:
        """List the members that are in the state SECONDARY now."""
        return self._members_with("secondary")

    def start(self, port: int) -> None:
        """Start a member again, and wait until it answers. It may still be catching up."""
        self._spawn(port)
        wait_until(lambda: "setName" in self._hello(port), "the member's start")

    def stop(self, port: int) -> None:
        """Shut a member down cleanly."""
        stop_process(self.processes.pop(port), signal.SIGTERM, 120)

    def kill(self, port: int) -> None:
        stop_process(self.processes.pop(port), signal.SIGKILL, 30)

    def step_down(self) -> int:
        """Make the primary hand over to another member, and return that one."""
        old_primary = self.primary()

        def has_handed_over() -> bool:
            with self.connect(old_primary) as member:
                succeeds(member.admin.command, "replSetStepDown", 10, secondaryCatchUpPeriodSecs=5)
            return self.primary() != old_primary

        wait_until(has_handed_over, "another primary")
        return self.primary()

    def await_replication(self) -> None:
        """Wait until every running member has applied the primary's writes so far."""
        newest = self._hello(self.primary())["lastWrite"]["opTime"]["ts"]

        def has_applied(port: int) -> bool:
            last_write = self._hello(port).get("lastWrite")
            return bool(last_write) and last_write["opTime"]["ts"] >= newest

        wait_until(lambda: all(map(has_applied, self.processes)), "replication")

    def _members_with(self, flag: str) -> list[int]:
        return [port for port in list(self.processes) if self._hello(port).get(flag)]

    def _hello(self, port: int) -> dict:
        with MongoClient("127.0.0.1", port, directConnection=True, serverSelectionTimeoutMS=5000) as member:
            return succeeds(member.admin.command, "hello") or {}

    def _spawn(self, port: int) -> None:
        home = self.directory / str(port)
        home.mkdir(exist_ok=True)
        words = [find_mongod(), f"--port={port}", "--dbpath", home, "--keyFile", self.directory / "key", "--quiet"]
        words += ["--bind_ip=127.0.0.1", "--nounixsocket", f"--replSet={SET_NAME}", *self._options]
        words += ["--wiredTigerEngineConfigString=log=(file_max=16MB)"]
        words += [f"--setParameter={parameter}" for parameter in _PARAMETERS]
        self.processes[port] = spawn(ServerCommand("mongod", words, home / "log", bare_environment(home), home))
