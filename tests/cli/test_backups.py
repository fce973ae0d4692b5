"""`tiering backups`, `backup`, `verify` and `restore` as users run them, on real servers."""

from __future__ import annotations

import json
import subprocess
import sys
from base64 import b64encode
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest
from pydantic import SecretStr

import tiering.sql
from tests.support.commands import environment, run_in_process
from tests.support.wait import run_program
from tiering.embedded.scratch.servers import scratch_mongo
from tiering.settings import Settings
from tiering.stores.mongo.server.connection import MongoServer
from tiering.stores.postgres.connection import Postgres, execute, fetch

pytestmark = pytest.mark.slow

KEY = b64encode(b"cli" + bytes(29)).decode()
CANARY = "c4n4ry-secret"
Run = Callable[..., "subprocess.CompletedProcess[str]"]


@pytest.fixture(scope="module")
def mongo_url() -> Iterator[SecretStr]:
    """A dedicated MongoDB, because a backup covers a whole server."""
    with scratch_mongo() as url:
        with MongoServer(url, "test") as server:
            server.client["shop"]["orders"].insert_many([{"_id": number, "by": "x" * 50} for number in range(500)])
        yield url


@pytest.fixture(scope="module")
def variables(module_settings: Settings, mongo_url: SecretStr) -> dict[str, str]:
    database = Postgres(module_settings.warm_pg_url, "warm PostgreSQL")
    with database.transaction("prepare", "ledger") as connection:
        execute(connection, tiering.sql.read("ledger"))
    database.close()
    return environment(module_settings) | {
        "TIERING_BACKUP_BUCKET": module_settings.backup_bucket,
        "TIERING_BACKUP_KEY": KEY,
        "TIERING_HOT_MONGO_URL": mongo_url.get_secret_value(),
        "TIERING_WARM_MONGO_URL": mongo_url.get_secret_value(),
    }


@pytest.fixture
def run(variables: dict[str, str], tmp_path: Path) -> Run:
    def run(*words: str, **more: str) -> subprocess.CompletedProcess[str]:
        return run_in_process(variables | more, tmp_path, *words)

    return run


def document(done: subprocess.CompletedProcess[str]) -> dict[str, Any]:
    assert done.returncode == 0, done.stderr
    found: dict[str, Any] = json.loads(done.stdout)
    return found


def test_backup_verify_retain_and_restore(run: Run, module_settings: Settings) -> None:
    empty = document(run("backups", "--json"))
    assert empty["backups"] == []
    assert {one["store"] for one in empty["due"] if one["is_overdue"]} >= {"postgresql", "mongodb", "redis"}

    [taken] = document(run("backup", "mongodb", "--no-prove", "--json"))["backups"]
    assert (taken["source"], taken["kind"], taken["state"]) == ("main", "full", "VERIFIED")
    listed = document(run("backups", "--store", "mongodb", "--json"))
    assert [one["backup_id"] for one in listed["backups"]] == [taken["backup_id"]]
    assert [one["is_overdue"] for one in listed["due"]] == [False]
    assert listed["gaps"] == []

    [proven] = document(run("backups", "verify", "--store", "mongodb", "--prove", "--json"))["backups"]
    assert proven["state"] == "PROVEN"
    assert mirrored(module_settings) == [(taken["backup_id"], "PROVEN")]

    [retention] = document(run("backups", "retention", "--apply", "--json"))["retention"]
    assert retention["is_applied"]
    [verdict] = retention["backups"]
    assert verdict["is_kept"]
    assert "kept for 30 d" in verdict["reasons"][0]

    with scratch_mongo() as url:
        place = {"RESTORE_URL": url.get_secret_value()}
        done = document(run("restore", "--store", "mongodb", "--into", "env:RESTORE_URL", "--json", **place))
        assert "500 documents" in done["what"]
        with MongoServer(url, "test") as server:
            assert server.client["shop"]["orders"].count_documents({}) == 500
        again = run("restore", "--store", "mongodb", "--into", "env:RESTORE_URL", **place)
        assert again.returncode == 1
        assert "HINT" in again.stderr


def mirrored(settings: Settings) -> list[tuple[object, ...]]:
    database = Postgres(settings.warm_pg_url, "warm PostgreSQL")
    with database.transaction("read", "mirror", read_only=True) as connection:
        rows = [tuple(row) for row in fetch(connection, "SELECT backup_id, state FROM tiering.backup")]
    database.close()
    return rows


@pytest.mark.parametrize(
    ("words", "code", "message"),
    [
        (("restore", "--store", "mongodb", "--into", "x", "--to", "2026-11-22T08:00:00"), 2, "no time zone"),
        (("restore", "--store", "mongodb", "--into", "env:NOT_SET"), 2, "NOT_SET"),
        (("restore", "--store", "nothing", "--into", "x"), 2, "nothing"),
        (("backup", "mongodb", "--kind", "incremental"), 1, "not support incremental backups"),
        (("backup", "mongodb", "--source", "other"), 1, "no such source"),
        (("backups", "verify", "20260101T000000Z-full-000000"), 1, "tiering backups"),
    ],
)
def test_errors_give_a_message_and_an_exit_code(run: Run, words: tuple[str, ...], code: int, message: str) -> None:
    done = run(*words)
    assert done.returncode == code, done.stderr
    assert message in done.stderr


def test_missing_backup_key_names_the_variable(run: Run) -> None:
    done = run("backups", TIERING_BACKUP_KEY="")
    assert done.returncode == 2
    assert "TIERING_BACKUP_KEY" in done.stderr


def test_errors_contain_no_secret(variables: dict[str, str]) -> None:
    """In a real process, whose stderr also has the log and the warnings of the drivers."""
    url = f"mongodb://user:{CANARY}@127.0.0.1:1/?serverSelectionTimeoutMS=500"
    urls = dict.fromkeys(("TIERING_HOT_MONGO_URL", "TIERING_WARM_MONGO_URL", "PLACE"), url)
    for words in (("backup", "mongodb"), ("restore", "--store", "mongodb", "--into", "env:PLACE")):
        done = run_program([sys.executable, "-m", "tiering.cli", *words], environment=variables | urls)
        assert done.returncode == 1
        assert CANARY not in done.stdout + done.stderr
        assert KEY not in done.stdout + done.stderr
