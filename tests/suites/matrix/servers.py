"""The servers of the matrix: where their programs are on this machine, and how one is put among ours."""

from __future__ import annotations

import importlib.util
import os
import re
import signal
import subprocess
import tempfile
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing, contextmanager, suppress
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import Any

import psycopg2
from pydantic import SecretStr
from redis import Redis
from redis.exceptions import RedisError

from tests.suites.matrix import cells
from tests.suites.matrix.cells import ServersUnderTest
from tests.support.servers.moto import ACCESS_KEY, SECRET_KEY, Moto
from tests.support.servers.older_postgres import older_postgres
from tests.support.servers.pgbouncer import run_pgbouncer
from tests.support.wait import wait_until
from tiering.backup.stores.postgres.programs import find_programs, major_version
from tiering.backup.vault.opening import open_bucket
from tiering.embedded import Stack
from tiering.embedded.binaries import find_mongod, find_postgres_bin, find_redis_server, find_script, read_version
from tiering.embedded.ports import choose_port
from tiering.embedded.processes import ServerCommand, bare_environment, spawn, stop_process
from tiering.settings import Settings
from tiering.stores.mongo.server.connection import MongoServer

STOP_SECONDS = 10.0
INSTALLED = "the servers: `tiering servers install`"
Check = Callable[[ServersUnderTest], None]


@dataclass(frozen=True)
class Started:
    """What leads to a column's server; ours stand in for what is not given.

    Attributes:
        postgres_url: gives the URL of a database, which it makes.
        pooled_url: the same, through what stands in front.
        redis: its URL.
        settings: of the object store.
        locks_for: days for which its backup bucket keeps everything.
    """

    postgres_url: Callable[[str], str] | None = None
    pooled_url: Callable[[str], str] | None = None
    redis: SecretStr | None = None
    settings: dict[str, Any] = field(default_factory=dict)
    locks_for: int = 0


Start = Callable[[ExitStack, Path, Path, Stack], Started]


@dataclass(frozen=True)
class Server:
    """One column.

    Attributes:
        name: of the server.
        package: what brings it, for a table where it is not here.
        find: its programs, if they are on this machine.
        start: starts it, with its programs, in a directory, beside our stack.
        checks: what is tried on it, by row.
    """

    name: str
    package: str
    find: Callable[[], Path | None]
    start: Start
    checks: dict[str, Check]


@contextmanager
def places_of(server: Server, programs: Path, directory: Path) -> Iterator[Callable[[str], ServersUnderTest]]:
    """Start a column's server, and ours for all else; yield what makes an empty place on them for a row."""
    if server.start is _mongo and programs != find_mongod():
        _prefer(programs, directory)
    with ExitStack() as running:
        stack = running.enter_context(Stack(directory / "stack", services={"postgres", "mongo", "s3"}))
        started = server.start(running, programs, directory, stack)
        redis = started.redis or _start_redis(running, find_redis_server(), directory)
        postgres_url = started.postgres_url or partial(_database_of, stack)

        def place(row: str) -> ServersUnderTest:
            url = SecretStr((started.pooled_url or postgres_url)(row))
            postgres_url(row)
            mongo = SecretStr(stack.mongo.url(row))
            changed: dict[str, Any] = {
                "hot_pg_url": url,
                "warm_pg_url": url,
                "hot_mongo_url": mongo,
                "warm_mongo_url": mongo,
            }
            changed |= {"redis_url": redis, **started.settings}
            changed |= {f"{use}_bucket": f"{row}-{use}" for use in ("lake", "backup", "files")}
            settings = stack.settings().model_copy(update=changed)
            for use in ("lake", "backup", "files"):
                _make_bucket(settings, use, started.locks_for)
            return ServersUnderTest(settings, postgres_url, directory)

        yield place


def _database_of(stack: Stack, name: str) -> str:
    """Make a database of our own server, if it is not there; return its URL."""
    with stack.postgres.connect("postgres") as connection, suppress(psycopg2.errors.DuplicateDatabase):
        connection.cursor().execute(f"CREATE DATABASE {name}")
    return stack.postgres.url(name)


def _make_bucket(settings: Settings, use: str, locks_for: int) -> None:
    """Make a bucket as companies do: encrypted by KMS and, for backups, locked for days, where that is asked for."""
    name = getattr(settings, f"{use}_bucket")
    bucket = open_bucket(settings, name)
    bucket.ensure_bucket(versioned=use == "files", lockable=use == "lake" or bool(locks_for))
    if locks_for:
        rule = {"ApplyServerSideEncryptionByDefault": {"SSEAlgorithm": "aws:kms"}, "BucketKeyEnabled": True}
        bucket._client.put_bucket_encryption(Bucket=name, ServerSideEncryptionConfiguration={"Rules": [rule]})
    if locks_for and use == "backup":
        kept = {"DefaultRetention": {"Mode": "COMPLIANCE", "Days": locks_for}}
        lock = {"ObjectLockEnabled": "Enabled", "Rule": kept}
        bucket._client.put_object_lock_configuration(Bucket=name, ObjectLockConfiguration=lock)


# --- one function a kind of server ------------------------------------------------------------------------------


def _ours(running: ExitStack, programs: Path, directory: Path, stack: Stack) -> Started:
    return Started()


def _mongo(running: ExitStack, programs: Path, directory: Path, stack: Stack) -> Started:
    with MongoServer(SecretStr(stack.mongo.url(""))) as server:
        version = ".".join(map(str, read_version(programs)[1]))
        assert server.read_server_info()["version"] == version, f"the stack does not run {programs}"
    return Started()


def _prefer(mongod: Path, directory: Path) -> None:
    """Make this process start another mongod than the installed one: without a cache, programs come from PATH."""
    os.environ["PATH"] = os.pathsep.join([str(mongod.parent), str(find_postgres_bin()), *os.get_exec_path()])
    for name in ("TIERING_SERVERS_DIR", "TIERING_SERVERS_ARCHIVES"):
        os.environ[name] = tempfile.mkdtemp(dir=directory)


def _older(major: int) -> Start:
    def start(running: ExitStack, programs: Path, directory: Path, stack: Stack) -> Started:
        return Started(postgres_url=running.enter_context(older_postgres(major)))

    return start


def _redis(running: ExitStack, programs: Path, directory: Path, stack: Stack) -> Started:
    return Started(redis=_start_redis(running, programs, directory))


def _start_redis(running: ExitStack, program: Path, directory: Path) -> SecretStr:
    port = choose_port(set())
    options = {"port": port, "bind": "127.0.0.1", "dir": directory, "save": "", "maxmemory-policy": "volatile-lru"}
    words: list[str | Path] = [
        program,
        *(word for name, value in options.items() for word in (f"--{name}", str(value))),
    ]
    command = ServerCommand("redis", words, directory / "redis.log", bare_environment(directory), directory)
    running.callback(stop_process, spawn(command), signal.SIGTERM, STOP_SECONDS)

    def answers() -> bool:
        with closing(Redis(port=port)) as client, suppress(RedisError):
            return bool(client.ping())
        return False

    wait_until(answers, f"{program} answers")
    return SecretStr(f"redis://127.0.0.1:{port}/0")


def _moto(running: ExitStack, programs: Path, directory: Path, stack: Stack) -> Started:
    moto = running.enter_context(Moto())
    keys = {"s3_access_key": SecretStr(ACCESS_KEY), "s3_secret_key": SecretStr(SECRET_KEY)}
    return Started(settings={"s3_url": moto.url, **keys}, locks_for=30)


def _pgbouncer(mode: str, running: ExitStack, programs: Path, directory: Path, stack: Stack) -> Started:
    """In front of our server."""
    return Started(pooled_url=running.enter_context(run_pgbouncer(programs, stack, pool_mode=mode)))


# --- where their programs are -----------------------------------------------------------------------------------


def _wheel(module: str, *path: str) -> Path | None:
    """Find a file of a wheel without importing it."""
    found = importlib.util.find_spec(module)
    places = found.submodule_search_locations if found else None
    file = Path(places[0], *path) if places else None
    return file if file and file.exists() else None


def _postgres_programs(major: int) -> Path | None:
    on_path = (Path(directory) for directory in os.get_exec_path() if major_version(Path(directory)) == major)
    return find_programs(major, next(on_path, None))


def _program(name: str, major: int = 0) -> Path | None:
    """Find a program on PATH or among the administrator's; of a major version, if one is given."""
    for directory in [*os.get_exec_path(), "/usr/sbin", "/usr/local/sbin"]:
        program = Path(directory, name)
        if os.access(program, os.X_OK) and major in (0, _major_of(program)):
            return program
    return None


def _major_of(program: Path) -> int:
    told = subprocess.run([program, "--version"], capture_output=True, text=True, check=False).stdout
    found = re.search(r"\bv=?(\d+)", told)
    return int(found[1]) if found else 0


OF_S3: dict[str, Check] = {"moves": cells.moves, "documents": cells.documents, "backups": cells.backups}
OF_POSTGRES: dict[str, Check] = {**OF_S3, "increments": cells.increments, "access": cells.access}
OF_MONGO: dict[str, Check] = {"documents": cells.documents, "backups": cells.dumps}
OF_REDIS: dict[str, Check] = {"backups": cells.snapshots, "access": cells.access}

SERVERS = (
    Server("PostgreSQL 15", "postgresql-15", partial(_postgres_programs, 15), _older(15), OF_POSTGRES),
    Server("PostgreSQL 17", "postgresql-17", partial(_postgres_programs, 17), _older(17), OF_POSTGRES),
    Server("PostgreSQL 18", INSTALLED, find_postgres_bin, _ours, OF_POSTGRES),
    *(
        Server(
            f"PgBouncer, {mode} mode",
            "pgbouncer",
            partial(_program, "pgbouncer"),
            partial(_pgbouncer, mode),
            OF_POSTGRES,
        )
        for mode in ("session", "transaction")
    ),
    Server("Redis 7", "redis-server", partial(_program, "redis-server", 7), _redis, OF_REDIS),
    Server("Redis 8", INSTALLED, find_redis_server, _redis, OF_REDIS),
    Server("Valkey", "valkey-server", partial(_program, "valkey-server"), _redis, OF_REDIS),
    Server("S3 with locks and KMS (moto)", "the extra test", partial(_wheel, "moto"), _moto, OF_S3),
    Server("SeaweedFS", "the extra embedded", partial(find_script, "weed"), _ours, OF_S3),
    *(Server(f"MongoDB {major}", "mongodb", partial(_program, "mongod", major), _mongo, OF_MONGO) for major in (6, 7)),
    Server("MongoDB 8", INSTALLED, find_mongod, _mongo, OF_MONGO),
)
