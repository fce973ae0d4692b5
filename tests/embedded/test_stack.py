"""The embedded stack on real servers: repeated starts, crashes, changed ports, non-root users, private secrets."""

from __future__ import annotations

import base64
import json
import os
import shutil
import socket
import subprocess
import sys
import tempfile
import textwrap
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import boto3
import psycopg2
import pytest
from botocore.exceptions import ClientError
from pydantic import SecretStr
from pymongo import MongoClient
from pymongo.errors import OperationFailure
from redis.cluster import RedisCluster

from tiering.cli.commands import run
from tiering.embedded import SERVICES, Stack, find_given_services
from tiering.embedded.binaries import find_postgres_bin
from tiering.embedded.errors import StackError
from tiering.embedded.processes import (
    NOBODY,
    ProcessIdentity,
    ServerCommand,
    is_open_to_all,
    is_running,
    read_start_token,
    run_tool,
)
from tiering.scaling.redis import EmbeddedMasters

PROJECT = Path(__file__).resolve().parents[2]


@pytest.fixture(scope="module")
def full() -> Iterator[Stack]:
    """A private stack with all services, which the tests may kill."""
    directory = Path(tempfile.mkdtemp(prefix="tiering-stack-"))
    stack = Stack(directory)
    try:
        stack.up()
        yield stack
    finally:
        stack.down()
        shutil.rmtree(directory, ignore_errors=True)


def _all_pids(stack: Stack) -> dict[str, int]:
    return {name: process.pid for name, process in stack.status().items() if process}


def _mongo(stack: Stack) -> MongoClient[dict[str, Any]]:
    return MongoClient(stack.mongo.url("trading"), serverSelectionTimeoutMS=5000)


def _redis(stack: Stack) -> RedisCluster:
    return RedisCluster.from_url(stack.redis.url, decode_responses=True)


def test_up_is_idempotent(full: Stack) -> None:
    before = _all_pids(full)
    Stack(full.directory).up()
    assert _all_pids(full) == before
    assert len(before) == 9


def test_redis_is_a_cluster_of_three_masters_with_a_replica_each(full: Stack) -> None:
    cluster = _redis(full)
    assert len(cluster.get_primaries()) == 3
    assert len(cluster.get_replicas()) == 3
    assert {info["cluster_state"] for info in cluster.cluster_info(target_nodes="all").values()} == {"ok"}
    for number in range(100):
        cluster.set(f"key:{number}", number)
    policies = cluster.config_get("maxmemory-policy", target_nodes="primaries")
    assert all("volatile-lru" in str(policy) for policy in policies.values())
    cluster.close()


@pytest.mark.slow
def test_redis_survives_the_loss_of_a_master(full: Stack) -> None:
    full.kill("redis-2")
    assert full.pids("redis-2") == []
    full.restart("redis-2")
    cluster = _redis(full)
    assert len(cluster.get_primaries()) == 3
    assert cluster.set("after", "kill")
    cluster.close()


def test_s3_conditional_write_refuses_an_existing_key(full: Stack) -> None:
    settings = full.settings()
    client = boto3.client(
        "s3",
        endpoint_url=settings.s3_url,
        region_name=settings.s3_region,
        aws_access_key_id=settings.s3_access_key.get_secret_value(),
        aws_secret_access_key=settings.s3_secret_key.get_secret_value(),
    )
    client.put_object(Bucket="tiering-lake", Key="once", Body=b"first", IfNoneMatch="*")
    with pytest.raises(ClientError) as caught:
        client.put_object(Bucket="tiering-lake", Key="once", Body=b"second", IfNoneMatch="*")
    assert caught.value.response["ResponseMetadata"]["HTTPStatusCode"] == 412


def test_mongo_is_a_replica_set_and_requires_authentication(full: Stack) -> None:
    with _mongo(full) as client:
        assert client.admin.command("hello")["setName"]
    stranger = MongoClient[dict[str, Any]]("127.0.0.1", full.port("mongo"), serverSelectionTimeoutMS=2000)
    with stranger, pytest.raises(OperationFailure, match="requires authentication"):
        stranger.trading.anything.find_one()


def test_acknowledged_writes_survive_sigkill_of_all_servers(full: Stack) -> None:
    with full.postgres.connect("trading") as connection, connection.cursor() as cursor:
        cursor.execute("CREATE TABLE kept AS SELECT generate_series(1, 1000) AS n")
    with _mongo(full) as client:
        client.trading.kept.insert_many([{"n": n} for n in range(100)])
    full.s3.client().put_object(Bucket="tiering-lake", Key="kept", Body=b"x" * 100_000)
    for service in SERVICES:
        full.kill(service)
    assert _all_pids(full) == {}

    Stack(full.directory).up()

    with full.postgres.connect("trading") as connection, connection.cursor() as cursor:
        cursor.execute("SELECT count(*) FROM kept")
        assert cursor.fetchall() == [(1000,)]
    with _mongo(full) as client:
        assert client.trading.kept.count_documents({}) == 100
    assert len(full.s3.client().get_object(Bucket="tiering-lake", Key="kept")["Body"].read()) == 100_000


@pytest.mark.slow
def test_a_port_taken_meanwhile_is_replaced(full: Stack) -> None:
    full.stop("s3")
    full.stop("redis")
    old = full.port("redis-1")
    with socket.socket() as other:
        other.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        other.bind(("127.0.0.1", full.port("s3")))
        other.listen()
        with socket.socket() as another:
            another.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            another.bind(("127.0.0.1", old))
            another.listen()
            full.up()
    assert full.port("redis-1") != old
    assert len(_redis(full).get_primaries()) == 3
    assert full.s3.is_ready()


def test_no_secret_appears_on_a_command_line(full: Stack) -> None:
    secrets = [full.state.secret(name) for name in ("postgres", "redis", "mongo", "s3")]
    lines = [Path(f"/proc/{pid}/cmdline").read_bytes() for pid in _all_pids(full).values()]
    assert lines
    assert not [line for line in lines if any(secret.encode() in line for secret in secrets)]


def test_state_and_env_files_are_private(full: Stack, tmp_path: Path) -> None:
    (tmp_path / ".env").write_text("MINE=1\nTIERING_S3_URL=http://before:1\n")
    full.write_env(tmp_path / ".env")
    text = (tmp_path / ".env").read_text()
    assert "MINE=1" in text
    assert "http://before" not in text
    for file in (tmp_path / ".env", full.directory / "stack.json"):
        assert file.stat().st_mode & 0o777 == 0o600


def test_backup_key_is_generated_once_and_a_rotated_one_is_kept(full: Stack, tmp_path: Path) -> None:
    full.write_env(tmp_path / ".env")
    key = full.state.key("backup")
    assert len(base64.b64decode(key)) == 32
    assert f"TIERING_BACKUP_KEY={key}\n" in (tmp_path / ".env").read_text()
    (tmp_path / ".env").write_text(f"TIERING_BACKUP_KEY=newer,{key}\n")
    full.write_env(tmp_path / ".env")
    assert f"TIERING_BACKUP_KEY=newer,{key}\n" in (tmp_path / ".env").read_text()
    assert full.s3.client().get_bucket_versioning(Bucket="tiering-backup")["Status"] == "Enabled"


def test_reused_pid_is_not_mistaken_for_our_server() -> None:
    mine = os.getpid()
    assert is_running(ProcessIdentity(mine, str(read_start_token(mine))))
    assert not is_running(ProcessIdentity(mine, "another boot/1"))


@pytest.mark.slow
def test_start_failure_includes_the_server_log(tmp_path_factory: pytest.TempPathFactory) -> None:
    directory = Path(tempfile.mkdtemp(prefix="tiering-stack-"))
    stack = Stack(directory, services={"postgres"})
    stack.up()
    stack.down()
    with (directory / "postgres" / "postgresql.conf").open("a") as file:
        file.write("no_such_setting = 1\n")
    with pytest.raises(StackError, match="no_such_setting"):
        stack.up()
    stack.down()
    shutil.rmtree(directory)


@pytest.mark.slow
def test_start_failure_stops_the_other_servers(tmp_path: Path) -> None:
    stack = Stack(tmp_path, services={"mongo", "s3"})
    (tmp_path / "s3").rmdir()
    (tmp_path / "s3").write_text("a file where its directory goes")
    with pytest.raises((StackError, OSError)), stack:
        pytest.fail("it came up")
    assert _all_pids(stack) == {}


def test_an_unknown_service_is_named(tmp_path: Path) -> None:
    with pytest.raises(StackError, match="oracle"):
        Stack(tmp_path, services={"oracle"})


@pytest.mark.slow
@pytest.mark.skipif(os.geteuid() != 0, reason="not root: every other test here is already the one for a normal user")
def test_a_normal_user_can_run_it() -> None:
    directory = Path(tempfile.mkdtemp(prefix="tiering-stack-"))
    os.chown(directory, NOBODY, NOBODY)
    script = textwrap.dedent("""\
        import sys
        from pathlib import Path
        from tiering.embedded import Stack
        with Stack(Path(sys.argv[1])) as stack:
            print(len([1 for process in stack.status().values() if process]))
    """)
    # The interpreter may be under root's private home directory: grant the capability to traverse it.
    lend = ["setpriv", "--inh-caps=+dac_override", "--ambient-caps=+dac_override", "--reuid", str(NOBODY)]
    lend += ["--securebits=+no_setuid_fixup", "--clear-groups", "--"]
    servers = find_postgres_bin()
    reach = [] if is_open_to_all(Path(sys.executable)) and is_open_to_all(servers) else lend
    done = subprocess.run(
        [*reach, sys.executable, "-c", script, str(directory)],
        user=None if reach else NOBODY,
        env={"PATH": os.defpath, "HOME": "/nonexistent", "PYTHONPATH": str(PROJECT), "PYTHONDONTWRITEBYTECODE": "1"}
        | {"TIERING_SERVERS_DIR": str(servers.parents[1])},
        cwd=directory,
        capture_output=True,
        text=True,
        check=False,
    )
    shutil.rmtree(directory)
    assert done.returncode == 0, done.stderr
    assert done.stdout.strip() == "9"


@pytest.mark.slow
@pytest.mark.skipif(os.geteuid() != 0, reason="only root hands PostgreSQL to another user")
def test_root_can_run_it_under_a_private_directory() -> None:
    closed = Path(tempfile.mkdtemp(prefix="tiering-closed-"))  # 0700, as root's home is
    with Stack(closed / "stack", services={"postgres"}) as stack, stack.postgres.connect("trading") as connection:
        assert connection.info.dbname == "trading"
    assert closed.stat().st_mode & 0o777 == 0o700
    shutil.rmtree(closed)


@pytest.mark.skipif(os.geteuid() != 0, reason="only root hands PostgreSQL to another user")
def test_program_under_a_private_directory_can_access_its_siblings(tmp_path: Path) -> None:
    # initdb finds postgres with access(2), which ignores capabilities by default.
    closed = tmp_path / "closed"
    closed.mkdir(mode=0o700)
    program = Path(shutil.copy(shutil.which("env") or "", closed))
    look = "import os, sys; print(os.getuid(), os.access(sys.argv[1], os.X_OK))"
    arguments = [program, sys.executable, "-c", look, program]
    seen = run_tool(ServerCommand("look", arguments, Path(os.devnull), {"PATH": os.defpath}, closed, unprivileged=True))
    assert seen.split() == [str(NOBODY), "True"]


def test_hot_and_warm_urls_differ_with_two_databases(full: Stack) -> None:
    urls = full.settings(two_databases=True)
    for url, name in ((urls.hot_pg_url, "trading"), (urls.warm_pg_url, "trading_warm")):
        connection = psycopg2.connect(url.get_secret_value())
        assert connection.info.dbname == name
        connection.close()


def test_exported_urls_of_the_stack_itself_are_not_external(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    for name, value in Stack(tmp_path / "ours").variables().items():
        monkeypatch.setenv(name, value)
    monkeypatch.setenv("TIERING_WARM_MONGO_URL", "mongodb://db.example/warm")
    assert find_given_services(tmp_path / "ours") == {"mongo"}
    assert find_given_services(tmp_path / "other") == set(SERVICES)


@pytest.mark.slow
def test_a_redis_cluster_whose_creation_was_interrupted_is_created_again(tmp_path: Path) -> None:
    with Stack(tmp_path, {"redis"}) as stack:
        (tmp_path / "redis" / "formed").unlink()
        stack.up()
        assert _redis(stack).set("key", 1)


def _command(capsys: pytest.CaptureFixture[str], stack: Stack, *words: str) -> tuple[int, dict[str, Any]]:
    code = run([*words, "--dir", str(stack.directory), "--json"])
    return code, json.loads(capsys.readouterr().out)


def test_one_server_is_stopped_and_started_alone(full: Stack, capsys: pytest.CaptureFixture[str]) -> None:
    others = {name: pid for name, pid in _all_pids(full).items() if name != "postgres"}
    assert _command(capsys, full, "stack", "stop", "postgresql")[0] == 0
    code, status = _command(capsys, full, "stack", "status")
    assert (code, [row["server"] for row in status["servers"] if row["is_stopped"]]) == (1, ["postgres"])
    with pytest.raises(psycopg2.OperationalError):
        full.postgres.query("SELECT 1")
    assert _command(capsys, full, "stack", "start", "postgres")[0] == 0
    assert full.postgres.query("SELECT 1") == [(1,)]
    assert others.items() < _all_pids(full).items()
    code, refused = _command(capsys, full, "stack", "stop", "oracle")
    assert code == 2
    assert "redis-6" in refused["error"]["hint"]


@pytest.mark.slow
def test_a_stopped_node_stays_down_until_it_is_started(full: Stack, capsys: pytest.CaptureFixture[str]) -> None:
    for words in (("stop", "redis-5"), ("stop", "redis-6"), ("start", "redis-5")):
        assert _command(capsys, full, "stack", *words)[0] == 0
    assert [name for name, process in full.status().items() if process is None] == ["redis-6"]
    assert "redis-6 was stopped" in EmbeddedMasters(SecretStr(full.redis.url)).blocking_reason()
    assert _command(capsys, full, "stack", "start", "redis")[0] == 0
    assert None not in full.status().values()
    assert not EmbeddedMasters(SecretStr(full.redis.url)).blocking_reason()
