"""The stack's MongoDB: one `mongod`, run as a replica set so that it has an oplog, transactions and change streams."""

from __future__ import annotations

import contextlib
import secrets
import socket
from collections.abc import Callable, Sequence
from functools import cached_property
from pathlib import Path
from typing import Any

from pymongo import MongoClient
from pymongo.errors import PyMongoError

from tiering.embedded.binaries import find_mongod
from tiering.embedded.processes import Command, bare_environment
from tiering.embedded.state import State, write_private

USER = "tiering"
REPLICA_SET = "tiering"
OPLOG_HOURS = 24
"""How long the oplog archiver may be down without leaving a gap."""

PARAMETERS = {
    # The stack logs in with the key file, so not even a server without users lets anybody else in.
    "enableLocalhostAuthBypass": "false",
    "diagnosticDataCollectionEnabled": "false",
    # By default a stopping server gives its clients 15 s to find another member.
    "shutdownTimeoutMillisForSignaledShutdown": "0",
}


class Mongo:
    """A `mongod` that initiates a replica set of its own.

    Args:
        state: of the stack that it belongs to.
        name: of its process, its port, its log and its directory. The password is the secret "mongo" in any case.
    """

    def __init__(self, state: State, name: str = "mongo") -> None:
        self._state, self.name, self.port_names = state, name, (name,)
        self._directory = state.directory / name
        self._key_file = self._directory / "members.key"

    @cached_property
    def _program(self) -> Path:
        return find_mongod()

    def url(self, database: str) -> str:
        """Build the URL of a database, password included."""
        return self._url(self._state.secret("mongo"), database)

    def _url(self, password: str, database: str) -> str:
        return f"mongodb://{USER}:{password}@{self._host}/{database}?authSource=admin"

    @property
    def _host(self) -> str:
        return f"127.0.0.1:{self._state.port(self.name)}"

    def prepare(self) -> None:
        """Create the key file, then the data directory: `data` without a key file marks a SecantusDB directory."""
        self._directory.mkdir(mode=0o700, exist_ok=True)
        if not (self._directory / "data").exists():
            write_private(self._key_file, secrets.token_hex(32))
            (self._directory / "data").mkdir()

    def commands(self) -> Sequence[Command]:
        """Start `mongod`; the key file turns authentication on."""
        arguments: list[str | Path] = [self._program, "--bind_ip", "127.0.0.1", "--nounixsocket", "--quiet"]
        arguments += ["--port", str(self._state.port(self.name)), "--dbpath", self._directory / "data"]
        arguments += ["--replSet", REPLICA_SET, "--keyFile", self._key_file, "--wiredTigerCacheSizeGB", "0.25"]
        arguments += ["--oplogSize", "990", "--oplogMinRetentionHours", str(OPLOG_HOURS)]
        # Journal files are preallocated, two at every start, and have 100 MB each by default.
        arguments += ["--wiredTigerEngineConfigString", "log=(file_max=16MB)"]
        arguments += [f"--setParameter={name}={value}" for name, value in PARAMETERS.items()]
        log = self._state.directory / "logs" / f"{self.name}.log"
        return [Command(self.name, arguments, log, bare_environment(self._state.directory), self._directory)]

    def is_ready(self) -> bool:
        """Check that the server is the primary and accepts the password; a new one is initiated and gets its user."""
        with socket.socket() as probe:  # the driver would wait half a second before it tries again
            if probe.connect_ex(("127.0.0.1", self._state.port(self.name))) != 0:
                return False
        with contextlib.suppress(PyMongoError), self._connect_as_member() as client:
            if self._become_primary(client):
                self._create_user(client)
                return self._working_url() is not None
        return False

    def adopt(self, tell_clients: Callable[[], None]) -> None:
        """Change the user's password. Who is connected stays so."""
        with MongoClient[dict[str, Any]](self._working_url() or self.url("admin")) as client:
            client.admin.command("ping")
            tell_clients()
            client.admin.command("updateUser", USER, pwd=self._state.secret("mongo"))

    def _working_url(self) -> str | None:
        """Find the password that the server takes: while it is being changed, that may be the former."""
        former = self._state.former_secret("mongo")
        urls = [self.url("admin"), *([] if former is None else [self._url(former, "admin")])]
        return next((url for url in urls if _answers(url)), None)

    def settle(self) -> None:
        """Nothing: databases and collections come into being when written to."""

    def _connect_as_member(self) -> MongoClient[dict[str, Any]]:
        """Log in as replica set members do, with the key file: that works before there is a user."""
        key = self._key_file.read_text()
        return _connect(f"mongodb://__system:{key}@{self._host}/?authSource=local&authMechanism=SCRAM-SHA-256")

    def _become_primary(self, client: MongoClient[dict[str, Any]]) -> bool:
        """Return whether the server is the primary; configure the set if it is new or the port has changed."""
        hello = client.admin.command("hello")
        if "setName" in hello:
            return bool(hello["isWritablePrimary"])
        wanted = {"_id": REPLICA_SET, "members": [{"_id": 0, "host": self._host}]}
        known = client.local["system.replset"].find_one()
        if known is None:
            client.admin.command("replSetInitiate", wanted)
        elif known["members"][0]["host"] != self._host:
            client.admin.command("replSetReconfig", known | wanted, force=True)
        return False

    def _create_user(self, client: MongoClient[dict[str, Any]]) -> None:
        marker = self._directory / "has-user"
        if not marker.exists():
            # The user exists already if an earlier start was killed before it wrote the marker.
            verb = "updateUser" if client.admin.command("usersInfo", USER)["users"] else "createUser"
            client.admin.command(verb, USER, pwd=self._state.secret("mongo"), roles=["root"])
            marker.touch()


def _connect(url: str) -> MongoClient[dict[str, Any]]:
    return MongoClient(url, directConnection=True, serverSelectionTimeoutMS=300, connectTimeoutMS=1000)


def _answers(url: str) -> bool:
    """Tell whether the server is there, and takes the URL's login: the driver logs in before any command."""
    with contextlib.suppress(PyMongoError), _connect(url) as client:
        client.admin.command("ping")
        return True
    return False
