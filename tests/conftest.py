"""Fixtures for tests on real servers: one stack per session, a database and buckets per test."""

from __future__ import annotations

import contextlib
import gc
import itertools
import os
import secrets
import shutil
import signal
import tempfile
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from psycopg2 import sql
from pydantic import SecretStr
from pymongo import MongoClient
from redis import RedisCluster
from xdist.scheduler import LoadFileScheduling

from tests.support.children import share_no_lock_with_forks
from tests.support.durations import file_of, sort_longest_first
from tests.support.logins import make_logins_cheap
from tests.support.seeds import load_hypothesis_profile
from tests.support.setups.installation import Installation
from tests.support.wait import wait_until
from tiering.access.stores.cache.entries import FENCE_SECONDS
from tiering.cli.output import PIPE_COLUMNS
from tiering.embedded import Stack
from tiering.settings import Settings

pytest_plugins = ["tests.support.durations", "tests.support.selection", "tests.support.skips"]
_numbers = itertools.count(1)

PREFECT_TESTS = ("tests/flows/", "tests/suites/history/test_histories.py", "tests/suites/twin/")
"""They share one Prefect server, so they run in one worker, one after the other."""
_PREFECT = pytest.StashKey[Any]()

load_hypothesis_profile()


def _group_of(nodeid: str) -> str:
    """Name the tests that one worker runs together: module fixtures and a Prefect server are expensive."""
    return "tests/flows" if nodeid.startswith(PREFECT_TESTS) else file_of(nodeid)


class _FilesAndFlows(LoadFileScheduling):
    def _split_scope(self, nodeid: str) -> str:
        return _group_of(nodeid)


def pytest_xdist_make_scheduler(config: pytest.Config, log: Any) -> LoadFileScheduling:
    """Use this scheduler, whatever `--dist` is."""
    return _FilesAndFlows(config, log)


def pytest_configure() -> None:
    """Treat SIGTERM like Ctrl-C, so that fixtures stop their servers, and give all output the width of a pipe."""
    # Otherwise parallel workers inherit the COLUMNS that importing readline exports, and wrap unlike a single process.
    os.environ["COLUMNS"] = str(PIPE_COLUMNS)
    # Otherwise Typer adds and deletes this in each in-process command, and a thread that copies the environment fails.
    os.environ["PYDANTIC_DISABLE_PLUGINS"] = "1"
    # Otherwise a test that lacks Azurite's key would ask the machine's metadata service, or use `az login`.
    for name in [name for name in os.environ if name.startswith("AZURE_")]:
        del os.environ[name]
    os.environ["AZURE_TOKEN_CREDENTIALS"] = "EnvironmentCredential"
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    share_no_lock_with_forks()


@pytest.hookimpl(wrapper=True)
def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> Iterator[None]:
    """Sort the selected tests by their recorded durations."""
    yield
    sort_longest_first(items, config.rootpath, _group_of)


def pytest_runtest_teardown() -> None:
    """Keep the run interruptible: a command such as `stream` replaces these handlers for the rest of its process."""
    for number in (signal.SIGINT, signal.SIGTERM):
        signal.signal(number, signal.default_int_handler)


def pytest_collection_finish() -> None:
    """Exempt imported objects from garbage collection, and collect less often; it took 5 % of the time."""
    gc.collect()
    gc.freeze()
    gc.set_threshold(10_000, 20, 50)


def pytest_unconfigure() -> None:
    """DuckDB fails at exit if its objects cannot be collected, and some tests import it without our library."""
    gc.unfreeze()


@pytest.fixture(scope="session")
def stack_directory() -> Iterator[Path]:
    """A directory for the session's servers. The user that PostgreSQL runs as cannot access pytest's own."""
    directory = Path(tempfile.mkdtemp(prefix="tiering-test-"))
    yield directory
    shutil.rmtree(directory, ignore_errors=True)


@pytest.fixture(scope="session")
def stack(stack_directory: Path) -> Iterator[Stack]:
    """PostgreSQL, MongoDB and S3, up for the session. Tests that kill servers make a stack of their own."""
    with Stack(stack_directory, services={"postgres", "s3", "mongo"}) as running:
        with running.postgres.connect("postgres") as connection, connection.cursor() as cursor:
            # This WAL is not archived, and compressing it takes seven eighths of the time of CREATE DATABASE.
            for setting in ("wal_compression", "fsync"):
                cursor.execute(f"ALTER SYSTEM SET {setting} = off")
            cursor.execute("SELECT pg_reload_conf()")
        make_logins_cheap(running)
        yield running


@pytest.fixture(scope="session")
def native_timescale(stack: Stack) -> None:
    """Skip unless the stack preloads TimescaleDB. Its Apache edition has no columnstore or continuous aggregates."""
    with stack.postgres.connect("postgres") as connection, connection.cursor() as cursor:
        cursor.execute("SHOW shared_preload_libraries")
        if "timescaledb" not in cursor.fetchall()[0][0]:
            pytest.skip("the PostgreSQL server here has no TimescaleDB")
        # Only a session that has loaded the extension knows the edition.
        cursor.execute("BEGIN; CREATE EXTENSION IF NOT EXISTS timescaledb")
        cursor.execute("SHOW timescaledb.license")
        [(edition,)] = cursor.fetchall()
        cursor.execute("ROLLBACK")
    if edition != "timescale":
        pytest.skip("the PostgreSQL server here has only the Apache edition of TimescaleDB")


@pytest.fixture(scope="session")
def session_prefect(stack: Stack, pytestconfig: pytest.Config) -> Iterator[Any]:
    """The `OnDemandPrefectServer` of PREFECT_TESTS."""
    from tests.support.servers.prefect_server import OnDemandPrefectServer  # other tests need not import Prefect

    with contextlib.closing(OnDemandPrefectServer(stack)) as server:
        pytestconfig.stash[_PREFECT] = server
        yield server


def pytest_runtest_setup(item: pytest.Item) -> None:
    """Stop the Prefect server after its tests, because it polls while idle."""
    if _PREFECT in item.config.stash and not item.nodeid.startswith(PREFECT_TESTS):
        item.config.stash[_PREFECT].close()


@pytest.fixture(scope="session")
def redis_url(stack_directory: Path) -> Iterator[SecretStr]:
    """A Redis Cluster of six for the session. Tests that kill it make one of their own."""
    with Stack(stack_directory / "redis-cluster", services={"redis"}) as running:
        with RedisCluster.from_url(running.redis.url) as cluster:  # clients cache nothing in a server that is new
            for node in cluster.get_nodes():
                wait_until(lambda node=node: node.redis_connection.info("server")["uptime_in_seconds"] >= FENCE_SECONDS)
        yield SecretStr(running.redis.url)


@pytest.fixture(scope="session")
def settings(stack: Stack) -> Settings:
    """One database for hot and warm, shared by the session's tests."""
    return stack.settings()


@pytest.fixture(scope="session")
def two_database_settings(stack: Stack) -> Settings:
    """Two databases, hot and warm apart, shared by the session's tests."""
    return stack.settings(two_databases=True)


@pytest.fixture
def fresh_settings(stack: Stack) -> Iterator[Settings]:
    """Empty buckets, and one empty database of each kind for both hot and warm; removed after the test."""
    name = f"t{next(_numbers)}_{secrets.token_hex(3)}"
    yield _open_fresh(stack, name, name, name)
    _drop_fresh(stack, [name], name)


@pytest.fixture(scope="module")
def module_settings(stack: Stack) -> Iterator[Settings]:
    """Like `fresh_settings`, shared by the tests of one module."""
    name = f"t{next(_numbers)}_{secrets.token_hex(3)}"
    yield _open_fresh(stack, name, name, name)
    _drop_fresh(stack, [name], name)


@pytest.fixture
def fresh_two_database_settings(stack: Stack) -> Iterator[Settings]:
    """Empty buckets, and separate empty hot and warm databases; removed after the test."""
    name = f"t{next(_numbers)}_{secrets.token_hex(3)}"
    hot = f"{name}_hot"
    warm = f"{name}_warm"
    yield _open_fresh(stack, name, hot, warm)
    _drop_fresh(stack, [hot, warm], name)


@pytest.fixture
def site(fresh_settings: Settings, tmp_path: Path) -> Installation:
    """A new installation on the session's servers."""
    return Installation.on(fresh_settings, tmp_path)


def _open_fresh(stack: Stack, name: str, hot: str, warm: str) -> Settings:
    with stack.postgres.connect("postgres") as connection, connection.cursor() as cursor:
        for database in sorted({hot, warm}):
            cursor.execute(sql.SQL("CREATE DATABASE {}").format(sql.Identifier(database)))
    lake, backup = (bucket.format(name.replace("_", "-")) for bucket in ("{}-lake", "{}-backup"))
    files = f"{name.replace('_', '-')}-files"
    stack.s3.client().create_bucket(Bucket=files)
    stack.s3.client().put_bucket_versioning(Bucket=files, VersioningConfiguration={"Status": "Enabled"})
    for bucket in (lake, backup):
        stack.s3.client().create_bucket(Bucket=bucket, ObjectLockEnabledForBucket=bucket == lake)
    urls = {"hot_pg_url": stack.postgres.url(hot), "warm_pg_url": stack.postgres.url(warm)}
    urls |= {"hot_mongo_url": stack.mongo.url(hot), "warm_mongo_url": stack.mongo.url(warm)}
    changed = {key: SecretStr(url) for key, url in urls.items()} | {"lake_bucket": lake, "backup_bucket": backup}
    changed |= {"files_bucket": files}
    return stack.settings().model_copy(update=changed)


def _drop_fresh(stack: Stack, databases: list[str], name: str) -> None:
    with stack.postgres.connect("postgres") as connection, connection.cursor() as cursor:
        for database in databases:
            cursor.execute(sql.SQL("DROP DATABASE {} WITH (FORCE)").format(sql.Identifier(database)))
    with MongoClient[dict[str, object]](stack.mongo.url("admin")) as client:
        for database in databases:
            client.drop_database(database)
        client.tiering_recovery.archiver.delete_many({})  # or later moves would wait for this test's archiver
    for kind in ("lake", "backup", "files"):
        # SeaweedFS drops a bucket with its contents, except locked objects; those go with the session's stack.
        with contextlib.suppress(stack.s3.client().exceptions.ClientError):
            stack.s3.client().delete_bucket(Bucket=f"{name.replace('_', '-')}-{kind}")


@pytest.fixture(scope="session")
def azurite() -> Iterator[Any]:
    """Microsoft's emulator of Azure Blob Storage. Each test uses containers of its own."""
    from tests.support.servers.azurite import run_azurite, skip_without_azurite

    skip_without_azurite()
    with run_azurite() as server:
        yield server
