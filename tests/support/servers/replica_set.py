"""A MongoDB replica set of three members in two regions."""

from __future__ import annotations

import signal
from contextlib import ExitStack, closing, contextmanager, suppress
from functools import partial

from pydantic import SecretStr
from pymongo import MongoClient
from pymongo.errors import PyMongoError

from tests.support.wait import wait_until
from tiering import errors
from tiering.embedded.ports import choose_port
from tiering.embedded.processes import ServerCommand, bare_environment, spawn, stop_process
from tiering.embedded.state import write_private
from tiering.regions.stores.mongo import RegionMembers

NAME = "mongodb/main"
OF_BACKUPS = ["backup", {"role": "readWrite", "db": "tiering_recovery"}]


def url_of(ports, user="tiering"):
    hosts = ",".join(f"127.0.0.1:{port}" for port in ports)
    return SecretStr(f"mongodb://{user}:of-a-test@{hosts}/trading?authSource=admin&replicaSet=regions")


class ReplicaSet:
    """Two members in the east, and one in the west that is never elected automatically."""

    def __init__(self, mongod, directory, until_end):
        self.mongod = mongod
        self.directory = directory
        self.until_end = until_end
        self.processes = {}
        write_private(directory / "key", "ofatest")
        for _ in range(3):
            self.start(choose_port(set(self.processes)))
        self.ports = list(self.processes)
        self.east, self.west = self.members(self.ports[:2]), self.members(self.ports[2:])
        members = [
            {"_id": number, "host": f"127.0.0.1:{port}", "priority": priority}
            for number, (port, priority) in enumerate(zip(self.ports, (1, 1, 0), strict=True))
        ]
        with MongoClient("127.0.0.1", self.ports[0], directConnection=True) as first:
            wait_until(lambda: succeeds(first.admin.command, "replSetInitiate", {"_id": "regions", "members": members}))
        with MongoClient([member["host"] for member in members]) as anybody:
            wait_until(
                lambda: succeeds(anybody.admin.command, "createUser", "tiering", pwd="of-a-test", roles=["root"])
            )
        self.client = until_end.enter_context(MongoClient(url_of(self.ports).get_secret_value(), w=1))
        self.client.admin.command("createUser", "plain", pwd="of-a-test", roles=OF_BACKUPS, writeConcern={"w": 3})

    def members(self, ports, user="tiering"):
        return self.until_end.enter_context(closing(RegionMembers(url_of(ports, user), NAME)))

    def start(self, port):
        home = self.directory / str(port)
        home.mkdir(exist_ok=True)
        words = [self.mongod, "--port", str(port), "--dbpath", home, "--keyFile", self.directory / "key"]
        words += ["--bind_ip=127.0.0.1", "--nounixsocket", "--replSet=regions", "--wiredTigerCacheSizeGB=0.25"]
        self.processes[port] = spawn(ServerCommand("mongod", words, home / "log", bare_environment(home), home))
        self.until_end.callback(self.kill, port)

    def kill(self, port):
        stop_process(self.processes[port], signal.SIGKILL, 30)

    @contextmanager
    def behind(self, ports):
        """Stop members from applying the primary's writes."""
        with ExitStack() as locked:
            for port in ports:
                member = self.members([port]).most_advanced()
                # A member that has just finished its initial sync cannot take a checkpoint yet.
                wait_until(partial(succeeds, member.command, "fsync", lock=True), "the member is locked")
                locked.callback(member.command, "fsyncUnlock")
            yield


def succeeds(function, *arguments, **options):
    with suppress(PyMongoError, errors.StoreUnavailable):
        return function(*arguments, **options)
    return None
