"""Run Tiering's embedded MongoDB server.

It is a single `mongod`, configured as a replica set so that it has an oplog, transactions and change streams.
"""

from __future__ import annotations

import contextlib
import secrets
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any

from tiering.embedded.ports import is_port_open
from tiering.embedded.processes import ServerCommand, bare_environment
from tiering.embedded.programs import program_path
from tiering.embedded.state import StackState, write_private

if TYPE_CHECKING:  # functions import the driver: a stack without this server, and `tiering status`, do not need it
    from pymongo import MongoClient

USER = "tiering"
REPLICA_SET = "tiering"
OPLOG_HOURS = 24
"""The number of hours of oplog that MongoDB keeps. The oplog archiver can be down this long without leaving a gap."""
CACHE_GB = 1
"""The upper limit of MongoDB's cache, which is not preallocated.

With 0.25 GB, one write of three 15 MB documents was rolled back to free the cache.
"""

PARAMETERS = {
    # The stack authenticates with the key file, so even a server without users needs no localhost exception.
    "enableLocalhostAuthBypass": "false",
    "diagnosticDataCollectionEnabled": "false",
    # By default a stopping server gives its clients 15 s to find another member.
    "shutdownTimeoutMillisForSignaledShutdown": "0",
}

_INVALID_CONFIG = 93
_NOT_INITIATED = 94
_ELECTION_FAILED = 125

type Client = MongoClient[dict[str, Any]]


class EmbeddedMongo:
    """Tiering's embedded MongoDB server, a `mongod` that initiates its own replica set.

    Args:
        state: The saved ports, passwords and processes of the embedded servers.
        name: The name used for this server's process, port, log and directory. Whatever the name, the password is the
            secret called "mongo".
    """

    def __init__(self, state: StackState, name: str = "mongo") -> None:
        self._state = state
        self.name = name
        self.port_names = (name,)
        self._directory = state.directory / name
        self.key_file = self._directory / "members.key"
        self.parameters = dict(PARAMETERS)

    def url(self, database: str) -> str:
        """Build the URL of a database, password included."""
        return self._url(self._state.secret("mongo"), database)

    def _url(self, password: str, database: str) -> str:
        # Without directConnection a driver would switch to the primary's address in the replica set configuration,
        # which with two regions is a port of the link between them.
        return f"mongodb://{USER}:{password}@{self.host}/{database}?authSource=admin&directConnection=true"

    @property
    def host(self) -> str:
        """Return the address that the server listens on."""
        return f"127.0.0.1:{self._state.port(self.name)}"

    def prepare(self) -> None:
        """Create MongoDB's key file and then its data directory.

        The order matters, because a data directory without a key file would be taken for one that needs a migration.
        """
        self._directory.mkdir(mode=0o700, exist_ok=True)
        if not (self._directory / "data").exists():
            write_private(self.key_file, self._choose_key())
            (self._directory / "data").mkdir()

    def _choose_key(self) -> str:
        return secrets.token_hex(32)

    def commands(self) -> Sequence[ServerCommand]:
        """Return the command that starts `mongod`; the key file enables authentication."""
        arguments: list[str | Path] = [program_path(self._state, "mongo"), "--quiet"]
        arguments += ["--bind_ip", "127.0.0.1", "--nounixsocket"]
        arguments += ["--port", str(self._state.port(self.name)), "--dbpath", self._directory / "data"]
        arguments += ["--replSet", REPLICA_SET, "--keyFile", self.key_file, "--wiredTigerCacheSizeGB", str(CACHE_GB)]
        arguments += ["--oplogSize", "990", "--oplogMinRetentionHours", str(OPLOG_HOURS)]
        # Journal files are preallocated, two at every start, and have 100 MB each by default.
        arguments += ["--wiredTigerEngineConfigString", "log=(file_max=16MB)"]
        arguments += [f"--setParameter={name}={value}" for name, value in self.parameters.items()]
        log = self._state.directory / "logs" / f"{self.name}.log"
        return [ServerCommand(self.name, arguments, log, bare_environment(self._state.directory), self._directory)]

    def is_listening(self) -> bool:
        """Return whether the server's port is open.

        This avoids the driver, which would wait half a second after a refused connection.
        """
        return is_port_open(self._state.port(self.name))

    def is_ready(self) -> bool:
        """Run the next setup step, if any, and return whether the server accepts requests."""
        from pymongo.errors import PyMongoError

        if self.is_listening():
            with contextlib.suppress(PyMongoError), self.connect_as_member() as client:
                return self._advance_setup(client, client.admin.command("hello"))
        return False

    def apply_password(self, notify_clients: Callable[[], None]) -> None:
        """Change the password of Tiering's MongoDB user. Open connections are not affected."""
        from pymongo import MongoClient

        with MongoClient[dict[str, Any]](self._working_url() or self.url("admin")) as client:
            client.admin.command("ping")
            notify_clients()
            client.admin.command("updateUser", USER, pwd=self._state.secret("mongo"))

    def _working_url(self) -> str | None:
        """Return a URL whose password the server accepts. During a password rotation, that may be the former
        password.
        """
        old_password = self._state.former_secret("mongo")
        urls = [self.url("admin"), *([] if old_password is None else [self._url(old_password, "admin")])]
        return next((url for url in urls if _can_log_in(url)), None)

    def provision(self) -> None:
        """Do nothing: MongoDB creates databases and collections on the first write."""

    def connect_as_member(self) -> Client:
        """Connect to MongoDB with the replica set's key file, which works even before any user has been created."""
        key = self.key_file.read_text()
        return _connect(f"mongodb://__system:{key}@{self.host}/?authSource=local&authMechanism=SCRAM-SHA-256")

    def _advance_setup(self, client: Client, hello: dict[str, Any]) -> bool:
        """Run the next setup step of a new server: configure the replica set, call an election, or create the user.

        Return whether all steps are done.
        """
        if hello["isWritablePrimary"]:
            self._create_user(client)
            return self._working_url() is not None
        if hello.get("secondary") and hello.get("passives"):
            return not _step_up(client)  # a fenced server is up, like a read-only PostgreSQL
        if is_outside_set(client):
            self._configure_single_member(client)
        return False

    def _configure_single_member(self, client: Client) -> None:
        """Configure the replica set with this server as its only member.

        This is needed if the server is new, if its port has changed, or if the link to another region is down.

        The other region's member is added again when that region starts.
        """
        config = read_config(client)
        if config is None:
            client.admin.command("replSetInitiate", {"_id": REPLICA_SET, "members": [{"_id": 0, "host": self.host}]})
        else:
            client.admin.command(
                "replSetReconfig", config | {"members": [voter_with_host(config, self.host)]}, force=True
            )

    def _create_user(self, client: Client) -> None:
        marker = self._directory / "has-user"
        if not marker.exists():
            # The user exists already if an earlier start was killed before it wrote the marker.
            verb = "updateUser" if client.admin.command("usersInfo", USER)["users"] else "createUser"
            client.admin.command(verb, USER, pwd=self._state.secret("mongo"), roles=["root"])
            marker.touch()


def read_config(client: Client) -> dict[str, Any] | None:
    """Read the replica set configuration that a server has stored; None if it is new."""
    return client.local["system.replset"].find_one()


def voter_with_host(config: dict[str, Any], host: str) -> dict[str, Any]:
    """Return a copy of the replica set's only voting member, with its address changed to `host`."""
    return {**next(member for member in config["members"] if member["votes"]), "host": host}


def is_outside_set(client: Client) -> bool:
    """Return whether a server has no replica set configuration, or is not a member in it.

    Return False while the server is still loading its configuration.
    """
    from pymongo.errors import OperationFailure

    try:
        client.admin.command("replSetGetStatus")
    except OperationFailure as exc:
        return exc.code == _INVALID_CONFIG or (exc.code == _NOT_INITIATED and read_config(client) is None)
    return False


def _step_up(client: Client) -> bool:
    """Make a MongoDB server call an election now, instead of waiting for the election timeout.

    Return False if the server may not be elected.
    """
    from pymongo.errors import OperationFailure

    try:
        client.admin.command("replSetStepUp")
    except OperationFailure as exc:
        if exc.code != _ELECTION_FAILED:
            raise
        return False
    return True


def _connect(url: str) -> Client:
    from pymongo import MongoClient

    return MongoClient(url, directConnection=True, serverSelectionTimeoutMS=300, connectTimeoutMS=1000)


def _can_log_in(url: str) -> bool:
    """Return whether the server responds and accepts the URL's login; the driver authenticates before any command."""
    from pymongo.errors import PyMongoError

    with contextlib.suppress(PyMongoError), _connect(url) as client:
        client.admin.command("ping")
        return True
    return False
