"""One host: its servers, run with their own programs, and Tiering's commands and services."""

from __future__ import annotations

import itertools
import json
import os
import secrets
import shutil
import signal
import subprocess
import threading
import time
from collections.abc import Callable
from contextlib import closing, suppress
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

import boto3
import psutil
import psycopg2
from botocore.config import Config
from botocore.exceptions import BotoCoreError, ClientError
from pymongo import MongoClient
from pymongo.errors import PyMongoError

from tests.suites.faults.regions.hosts.network import Network
from tests.suites.upgrade.releases import python_of
from tiering.embedded.binaries import find_mongod, find_postgres_bin, find_script
from tiering.embedded.processes import ServerCommand, bare_environment, chown_to_nobody, run_tool, spawn

PASSWORD = secrets.token_hex(12)
PATIENCE_SECONDS = 240
UNREACHABLE = (psycopg2.Error, PyMongoError, BotoCoreError, ClientError)
_numbers = itertools.count()
_fork_lock = threading.Lock()


class Stuck(Exception):
    """The campaign cannot continue, because a command has failed or something has not happened."""


def wait_for(condition: Callable[[], Any], what: str, seconds: float = PATIENCE_SECONDS, pause: float = 0.3) -> Any:
    """Poll with a deadline. `wait_until` cannot be used, because the clients always make progress."""
    deadline = time.monotonic() + seconds
    while time.monotonic() < deadline:
        with suppress(*UNREACHABLE):
            if result := condition():
                return result
        time.sleep(pause)
    raise Stuck(f"not within {seconds:.0f} s: {what}")


@dataclass(frozen=True)
class Command:
    """A `tiering` command that was started."""

    pid: int
    output: Path

    def read(self, suffix: str) -> str:
        """Return the file `out`, `err` or `code`. The last is empty if the command was killed."""
        file = Path(f"{self.output}.{suffix}")
        return file.read_text() if file.exists() else ""

    def is_running(self) -> bool:
        return psutil.pid_exists(self.pid)

    def wait(self) -> Command:
        wait_for(lambda: not self.is_running(), f"the end of {self.output.name}", pause=0.1)
        return self

    def result(self, *codes: str) -> Any:
        """Wait for the command, which must exit with 0 or one of `codes`, and return its JSON document."""
        if self.wait().read("code") not in ("0", *codes):
            raise Stuck(f"{self.output.name} exited with {self.read('code')}: {self.read('err')[-1500:]}")
        return json.loads(self.read("out"))

    def stop(self, how: signal.Signals = signal.SIGTERM) -> None:
        with suppress(ProcessLookupError):
            os.kill(self.pid, how)
        self.wait()


def start_fork_server(project: Path, *, is_short: bool) -> subprocess.Popen[str]:
    """Start the process that runs the commands of the release in `project`."""
    python = python_of(project.name)
    words = [python, "-P", Path(__file__).with_name("fork_server.py"), project, "short" * is_short]
    environment = {name: value for name, value in os.environ.items() if "proxy" not in name.lower()}
    environment |= {"OPENBLAS_NUM_THREADS": "1", "AWS_EC2_METADATA_DISABLED": "true"}
    return subprocess.Popen(words, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True, env=environment)


class Host:
    """A machine with an S3 server. Except for the witness, it also has PostgreSQL, MongoDB and a project directory."""

    def __init__(self, name: str, network: Network, root: Path, release: subprocess.Popen[str]) -> None:
        network.add_host(name)
        self.name = name
        self.address = network.addresses[name]
        self.release = release
        self.directory = root / name
        self.logs = root / "logs"
        self.services: dict[str, Command] = {}
        self.servers: dict[str, int] = {}
        self.is_on = True
        self._network = network
        for folder in ("project", "s3", "mongo"):
            (self.directory / folder).mkdir(parents=True)
        chown_to_nobody([self.directory])

    def tiering(self, *words: object) -> Command:
        """Start a command in the project directory."""
        output = self.logs / f"{next(_numbers):04}-{self.name}-{words[0]}"
        request = {
            "namespace": self._network.namespaces[self.name],
            "directory": str(self.directory / "project"),
            "words": [*map(str, words), "--json"],
            "output": str(output),
        }
        with _fork_lock:
            print(json.dumps(request), file=self.release.stdin, flush=True)
            return Command(int(self.release.stdout.readline()), output)

    def start_service(self, name: str) -> None:
        self.services[name] = self.tiering(*name.split())

    def stop_service(self, name: str, how: signal.Signals = signal.SIGTERM) -> None:
        if service := self.services.pop(name, None):
            service.stop(how)

    def start_s3(self) -> None:
        # SeaweedFS's components talk through sockets in /tmp, which the hosts must not share.
        words = ["unshare", "--mount", "sh", "-c", 'mount --bind . /tmp && cd /tmp && exec "$@"', "sh"]
        words += [find_script("weed"), "-logtostderr", "mini", "-dir=s3", "-ip=127.0.0.1", "-ip.bind=0.0.0.0"]
        words += ["-webdav=false", "-admin.ui=false", "-master.telemetry=false", "-volume.max=5000"]
        words += ["-s3.port.iceberg=0", "-s3.port.lance=0"]
        self._start_server("s3", words, AWS_ACCESS_KEY_ID="tiering", AWS_SECRET_ACCESS_KEY=PASSWORD)

    def start_mongo(self) -> None:
        words = [find_mongod(), "--quiet", "--bind_ip_all", "--nounixsocket", "--dbpath=mongo", "--replSet=shop"]
        words += [f"--keyFile={self.directory.parent / 'mongo.key'}", "--oplogSize=990", "--wiredTigerCacheSizeGB=0.25"]
        words += ["--setParameter=diagnosticDataCollectionEnabled=false"]
        self._start_server("mongo", [*words, "--setParameter=scramSHA256IterationCount=5000"])

    def start_postgres(self) -> None:
        (self.directory / "postgres" / "postmaster.pid").unlink(missing_ok=True)  # its pid may have been reused
        self._start_server("postgres", [find_postgres_bin() / "postgres", "-D", self.directory / "postgres"])

    def run_postgres_tool(self, program: str, *options: object) -> None:
        words = [find_postgres_bin() / program, "-D", self.directory / "postgres", *options]
        run_tool(self._on_host(ServerCommand(program, words, Path(), {"PGPASSWORD": PASSWORD}), is_postgres=True))

    def kill_server(self, name: str) -> None:
        with suppress(psutil.NoSuchProcess):
            server = psutil.Process(self.servers.pop(name))
            server.suspend()
            self._kill([process.pid for process in (*server.children(), server)])

    def erase_server(self, name: str) -> None:
        """Kill a database server, and empty its data directory."""
        self.kill_server(name)
        shutil.rmtree(self.directory / name)
        (self.directory / name).mkdir(mode=0o700)
        chown_to_nobody([self.directory / name])

    def switch_off(self) -> None:
        self._network.set_plugged(self.name, False)
        self.is_on = False
        while pids := self._network.processes(self.name):
            self._kill(pids)
        self.services = {}

    def switch_on(self) -> None:
        """Boot in the order of the guard's systemd unit: first the guard, and then the servers."""
        self._network.set_plugged(self.name, True)
        self.is_on = True
        self.start_service("guard")
        self.start_postgres()
        self.start_mongo()
        self.start_s3()

    def postgres_url(self, user: str, database: str = "shop") -> str:
        return f"postgresql://{user}:{PASSWORD}@{self.address}:5432/{database}"

    def mongo_url(self, user: str) -> str:
        return f"mongodb://{user}:{PASSWORD}@{self.address}:27017/shop?authSource=admin"

    def sql(self, statement: str, user: str = "admin", database: str = "shop") -> list[tuple[Any, ...]]:
        with closing(psycopg2.connect(self.postgres_url(user, database), connect_timeout=5)) as connection:
            connection.autocommit = True
            cursor = connection.cursor()
            cursor.execute(statement)
            return cursor.fetchall() if cursor.description else []

    def mongo_admin(self) -> MongoClient[Any]:
        """Log in with the replica set's key, which works before any user exists."""
        login = {"username": "__system", "password": PASSWORD, "authSource": "local", "authMechanism": "SCRAM-SHA-256"}
        return MongoClient(self.address, directConnection=True, serverSelectionTimeoutMS=2000, **login)

    def s3(self) -> Any:
        keys = {"aws_access_key_id": "tiering", "aws_secret_access_key": PASSWORD, "region_name": "us-east-1"}
        config = Config(connect_timeout=2, retries={"total_max_attempts": 1}, proxies={})
        return boto3.client("s3", endpoint_url=f"http://{self.address}:8333", config=config, **keys)

    def _start_server(self, name: str, words: list[Any], **variables: str) -> None:
        command = ServerCommand(name, words, self.logs / f"{self.name}-{name}.log", variables)
        self.servers[name] = spawn(self._on_host(command, is_postgres=name == "postgres")).pid

    def _on_host(self, command: ServerCommand, *, is_postgres: bool) -> ServerCommand:
        words = ["nsenter", f"--net={self._network.namespaces[self.name]}"]
        if is_postgres:  # it refuses to run as root, but its programs may be in root's home directory
            words += ["setpriv", "--reuid=65534", "--regid=65534", "--clear-groups", "--inh-caps=+dac_override"]
            words += ["--ambient-caps=+dac_override", "--securebits=+no_setuid_fixup", "--"]
        environment = bare_environment(self.directory) | dict(command.environment)
        arguments = [*words, *command.arguments]
        return replace(command, arguments=arguments, environment=environment, directory=self.directory)

    def _kill(self, pids: list[int]) -> None:
        for pid in pids:
            with suppress(ProcessLookupError):
                os.kill(pid, signal.SIGKILL)
        wait_for(lambda: not set(pids) & set(self._network.processes(self.name)), "the end of the killed processes")
