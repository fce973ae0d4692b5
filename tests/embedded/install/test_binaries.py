"""Which programs are found: the locked ones, then suitable ones of the system, and never by downloading."""

from __future__ import annotations

import sys
from pathlib import Path

import pytest

from tiering.embedded.binaries import find_mongod, find_postgres_bin, find_redis_server, find_script, read_version
from tiering.embedded.errors import StackError
from tiering.embedded.install import install_servers


def write_programs(directory, **lines):
    directory.mkdir()
    for name, line in lines.items():
        program = directory / name.replace("_", "-")
        program.write_text(f"#!/bin/sh\necho '{line}'\n")
        program.chmod(0o755)
    return directory


def test_the_real_programs_report_product_and_version():
    programs = (find_postgres_bin() / "postgres", find_redis_server(), find_mongod(), find_script("weed"))
    versions = [read_version(program) for program in programs]
    assert [product for product, _ in versions] == ["PostgreSQL", "Redis", "MongoDB", "SeaweedFS"]
    assert all(len(version) >= 2 for _, version in versions)


@pytest.mark.slow
def test_path_is_used_only_without_the_locked_programs(mirror, place, monkeypatch):
    old = write_programs(
        place / "old",
        postgres="postgres (PostgreSQL) 15.8 (Debian 15.8-0+deb12u1)",
        initdb="",
        redis_server="Valkey server v=9.1.0 sha=0:0",
        mongod="db version v5.0.9",
    )
    new = write_programs(
        place / "new",
        postgres="postgres (PostgreSQL) 17.2",
        initdb="",
        redis_server="Redis server v=8.2.3 sha=0:0",
        mongod="db version v7.0.1",
        weed="version 30GB 4.18 linux amd64",
    )
    monkeypatch.setenv("PATH", f"{old}:{new}")
    assert (find_postgres_bin(), find_redis_server().parent, find_mongod().parent) == (new, new, new)
    assert find_script("weed").parent == Path(sys.executable).parent
    assert mirror.requests == []
    locked = install_servers(lambda *report: None)
    assert (find_postgres_bin(), find_redis_server().parent, find_mongod().parent) == (locked, locked, locked)


@pytest.mark.parametrize("find", [find_redis_server, find_mongod])
def test_a_missing_program_names_the_command_and_downloads_nothing(mirror, place, monkeypatch, find):
    monkeypatch.setenv("PATH", str(write_programs(place / "broken", mongod="error while loading shared libraries")))
    with pytest.raises(StackError, match="tiering servers install"):
        find()
    assert mirror.requests == []
