"""The stack's MongoDB: `mongod` where PATH has one, else SecantusDB (WiredTiger behind MongoDB's wire) from its wheel.

Neither reads the other's files, so data stays with the program that began it.
"""

from __future__ import annotations

import contextlib
import secrets
import signal
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any

from pymongo import MongoClient
from pymongo.errors import PyMongoError

from tiering.embedded.binaries import find_mongod, find_secantus
from tiering.embedded.errors import StackError
from tiering.embedded.processes import Command, bare_environment, spawn, stop, wait_ready
from tiering.embedded.state import State, write_private

USER = "tiering"
REPLICA_SET = "tiering"
OPLOG_HOURS = 24
"""How long its archiver may be away without a gap."""
STOP_SECONDS_MAX = 30.0


class Mongo:
    """A replica set of one, so that transactions and change streams work."""

    name = "mongo"
    port_names = ("mongo",)

    def __init__(self, state: State) -> None:
        self._state = state
        self._data = state.directory / "mongo"
        self._program_link = self._data / "mongod"

    @property
    def is_mongod(self) -> bool:
        """Tell whether the data is that of MongoDB itself."""
        return self._program_link.is_symlink()

    def url(self, database: str) -> str:
        """Build the URL of a database, password included."""
        return self._url(self._state.secret("mongo"), database)

    def _url(self, password: str, database: str) -> str:
        login = f"{USER}:{password}"
        return f"mongodb://{login}@127.0.0.1:{self._state.port('mongo')}/{database}?authSource=admin"

    def prepare(self) -> None:
        """Create the user, once: the server learns users only while it asks for none, so it runs so for a moment."""
        self._data.mkdir(exist_ok=True)
        self._choose_program()
        if (self._data / "has-user").exists():
            return
        process = spawn(self._command("mongo.provision", auth=False))
        # Recorded, so that after a crash right here `down` finds and ends a server that asks for no password.
        self._state.record_process("mongo.provision", process)
        url = f"mongodb://127.0.0.1:{self._state.port('mongo')}"
        try:
            log = self._state.directory / "logs" / "mongo.provision.log"
            wait_ready("mongo", process, log, lambda: _answers(url))
            self._create_user(url)
        finally:
            stop(process, signal.SIGTERM, STOP_SECONDS_MAX)
            self._state.record_process("mongo.provision", None)
        (self._data / "has-user").touch()

    def commands(self) -> Sequence[Command]:
        """Start with passwords on."""
        return [self._command("mongo", auth=True)]

    def is_ready(self) -> bool:
        """Log in, and ask whether it takes writes."""
        url = self._working_url()
        return url is not None and (not self.is_mongod or self._leads(url))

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

    def _create_user(self, url: str) -> None:
        with MongoClient[dict[str, Any]](url) as client:
            users = client.admin.command("usersInfo", USER)["users"]
            # A crash after the user was made and before we noted it: the same password again.
            verb = "updateUser" if users else "createUser"
            client.admin.command(verb, USER, pwd=self._state.secret("mongo"), roles=["root"])

    def _choose_program(self) -> None:
        """Remember which mongod begins the data: the next start may have another PATH."""
        is_new = not (self._data / "data").exists()
        if (is_new or self.is_mongod) and not self._program_link.exists():
            if program := find_mongod():
                write_private(self._data / "members.key", secrets.token_hex(32))
                link = self._program_link.with_suffix(".new")
                link.unlink(missing_ok=True)
                link.symlink_to(program.absolute())
                link.replace(self._program_link)
            elif self.is_mongod:
                cause = f"its data is that of {self._program_link.readlink()}, which is gone"
                raise StackError("start", self.name, cause, "Put a mongod of that version on PATH.")
        (self._data / "data").mkdir(exist_ok=True)

    def _leads(self, url: str) -> bool:
        """Tell whether mongod is the primary. One that is new, or has another port, is told which member it is."""
        host = f"127.0.0.1:{self._state.port('mongo')}"
        wanted = {"_id": REPLICA_SET, "members": [{"_id": 0, "host": host}]}
        with contextlib.suppress(PyMongoError), _connect(url) as client:
            hello = client.admin.command("hello")
            if "setName" in hello:
                return bool(hello["isWritablePrimary"])
            known = client.local["system.replset"].find_one()
            if known is None:
                client.admin.command("replSetInitiate", wanted)
            elif known["members"][0]["host"] != host:
                client.admin.command("replSetReconfig", known | wanted, force=True)
        return False

    def _command(self, name: str, auth: bool) -> Command:
        arguments = self._of_mongod(auth) if self.is_mongod else self._of_secantus(auth)
        arguments += ["--port", str(self._state.port("mongo"))]
        log = self._state.directory / "logs" / f"{name}.log"
        return Command(name, arguments, log, bare_environment(self._state.directory), self._data)

    def _of_mongod(self, auth: bool) -> list[str | Path]:
        arguments: list[str | Path] = [self._program_link.readlink(), "--bind_ip", "127.0.0.1", "--nounixsocket"]
        arguments += ["--dbpath", self._data / "data", "--wiredTigerCacheSizeGB", "0.25", "--quiet"]
        if auth:
            arguments += ["--replSet", REPLICA_SET, "--keyFile", self._data / "members.key"]
            arguments += ["--oplogSize", "990", "--oplogMinRetentionHours", str(OPLOG_HOURS)]
            # It would give clients 15 s to find another member when it stops. There is none.
            arguments += ["--setParameter", "shutdownTimeoutMillisForSignaledShutdown=0"]
        return arguments

    def _of_secantus(self, auth: bool) -> list[str | Path]:
        arguments: list[str | Path] = [find_secantus(), "--host", "127.0.0.1"]
        arguments += ["--storage-path", self._data / "data", "--cache-size", "256M", "--noop-heartbeat-seconds", "10"]
        # Measured: without it an acknowledged write is gone after SIGKILL.
        arguments += ["--sync-on-commit"]
        arguments += ["--oplog-retention-seconds", str(OPLOG_HOURS * 3600), "--oplog-max-entries", "2000000"]
        return [*arguments, *(["--auth"] if auth else [])]


def _connect(url: str) -> MongoClient[dict[str, Any]]:
    return MongoClient(url, directConnection=True, serverSelectionTimeoutMS=300, connectTimeoutMS=1000)


def _answers(url: str) -> bool:
    """Tell whether the server is there, and takes the URL's login: the driver logs in before any command."""
    with contextlib.suppress(PyMongoError), _connect(url) as client:
        client.admin.command("ping")
        return True
    return False
