"""Which program runs a data directory: the recorded one, never a stray one on PATH."""

from __future__ import annotations

import os
from dataclasses import replace

import pytest

from tiering.embedded import Stack
from tiering.embedded.binaries import find_postgres_bin
from tiering.embedded.errors import StackError
from tiering.embedded.ports import choose_port
from tiering.embedded.scratch.servers import scratch_mongo
from tiering.embedded.state import ProgramOrigin, ServerProgram
from tiering.upgrade.stack.writers import detect_writer

STRAYS = {
    "postgres": "postgres (PostgreSQL) 18.9",
    "initdb": "initdb (PostgreSQL) 18.9",
    "redis-server": "Redis server v=9.0.0",
    "mongod": "db version v8.0.99",
    "weed": "version 30GB 4.99",
}


@pytest.fixture
def strays(tmp_path, monkeypatch):
    """Programs that claim to be newer servers, first on PATH."""
    (directory := tmp_path / "bin").mkdir()
    for name, version in STRAYS.items():
        (directory / name).write_text(f"#!/bin/sh\necho '{version}'\n")
        (directory / name).chmod(0o755)
    monkeypatch.setenv("PATH", f"{directory}:{os.defpath}")
    return directory


@pytest.fixture
def offline(stack, tmp_path, monkeypatch):
    """An empty cache and a mirror that refuses connections. Returns where the real programs are."""
    programs = find_postgres_bin()
    monkeypatch.setenv("TIERING_SERVERS_DIR", str(tmp_path / "cache"))
    monkeypatch.setenv("TIERING_SERVERS_MIRROR", f"http://127.0.0.1:{choose_port(set())}")
    return programs


def test_recorded_programs_are_not_replaced_by_those_on_path(stack, strays):
    recorded = {name: stack.state.program(name) for name in ("postgres", "mongo", "s3")}
    assert [(one.product, one.origin) for one in recorded.values()] == [
        ("PostgreSQL", ProgramOrigin.CONDA),
        ("MongoDB", ProgramOrigin.CONDA),
        ("SeaweedFS", ProgramOrigin.WHEEL),
    ]
    with stack.postgres.connect("postgres") as connection:
        assert divmod(connection.server_version, 10_000) == recorded["postgres"].version
    assert Stack(stack.directory, recorded).changed_programs() == {}


def test_a_new_stack_takes_the_locked_servers_although_path_has_others(stack, strays, tmp_path):
    chosen = Stack(tmp_path / "new").changed_programs()
    assert len(chosen) == 4
    assert not [one for one in chosen.values() if one.origin is ProgramOrigin.PATH]


def test_path_comes_first_on_request_and_only_for_new_data(stack, strays, tmp_path, monkeypatch):
    monkeypatch.setenv("TIERING_SERVERS_PREFER_PATH", "true")
    chosen = Stack(tmp_path / "new").changed_programs()
    assert {name for name, one in chosen.items() if one.origin is ProgramOrigin.PATH} == {"postgres", "redis", "mongo"}
    assert find_postgres_bin() == strays
    assert Stack(stack.directory, {"postgres", "mongo"}).changed_programs() == {}


@pytest.mark.slow
def test_offline_a_new_stack_runs_on_path_and_stays_there(offline, tmp_path, monkeypatch):
    (tmp_path / "bin").mkdir()
    (tmp_path / "bin" / "mongod").symlink_to(offline / "mongod")
    monkeypatch.setenv("PATH", str(tmp_path / "bin"))
    news = []
    with Stack(tmp_path / "new", {"mongo"}, lambda name, text: news.append(text)) as new:
        assert new.state.program("mongo").path == str(tmp_path / "bin" / "mongod")
    assert any(text.startswith("using MongoDB 8.0") for text in news)
    monkeypatch.setenv("TIERING_SERVERS_DIR", str(offline.parents[1]))
    monkeypatch.setenv("PATH", "")
    assert new.changed_programs() == {}


def test_offline_an_existing_stack_does_not_fall_back_to_path(offline, strays, tmp_path):
    old = Stack(tmp_path / "old", {"redis"})
    old.state.record_program("redis", ServerProgram("Redis", (8, 8, 0), "/gone/redis-server", ProgramOrigin.CONDA))
    with pytest.raises(StackError, match="TIERING_SERVERS_MIRROR"):
        old.up()
    assert old.state.program("redis").path == "/gone/redis-server"


def test_scratch_servers_never_download(offline, tmp_path, monkeypatch):
    monkeypatch.setenv("PATH", "")
    with pytest.raises(StackError, match="tiering servers install"), scratch_mongo(tmp_path):
        pytest.fail("it started")
    assert not (tmp_path / "cache").exists()


@pytest.mark.parametrize(
    ("service", "product", "version"),
    [
        ("postgres", "PostgreSQL", (17, 2)),
        ("redis", "Redis", (9, 0)),
        ("redis", "Valkey", (8, 0)),
        ("mongo", "MongoDB", (7, 0)),
    ],
)
def test_data_that_the_locked_server_cannot_open_is_refused_by_name(stack, strays, tmp_path, service, product, version):
    old = Stack(tmp_path / "old", {service})
    writer = ServerProgram(product, version, "/gone/server", ProgramOrigin.PATH)
    old.state.record_program(service, writer)
    with pytest.raises(StackError, match=f"written by {writer}.*Put {writer} back at /gone/server"):
        old.up()


def test_a_newer_lock_replaces_an_older_one_of_the_same_major_version(stack, tmp_path):
    old = Stack(tmp_path / "old", {"postgres"})
    now = stack.state.program("postgres")
    old.state.record_program("postgres", replace(now, version=(18, 0), path="/gone/postgres"))
    assert old.changed_programs() == {"postgres": now}


def test_the_writers_of_unrecorded_directories_are_read_from_their_files(stack, redis_url):
    postgres = stack.state.program("postgres")
    assert detect_writer(stack.directory, "postgres") == ServerProgram(
        "PostgreSQL", (18,), postgres.path, ProgramOrigin.PATH
    )
    assert detect_writer(stack.directory, "s3").origin is ProgramOrigin.WHEEL
    assert str(detect_writer(stack.directory / "redis-cluster", "redis")) == "Redis 8.8"
