"""Each test has its own mirror, lock and empty cache, and none of the user's settings."""

from __future__ import annotations

import os
import shutil
import tempfile
from pathlib import Path

import pytest

from tests.embedded.install.mirror import Mirror


@pytest.fixture
def place(tmp_path, monkeypatch):
    """The working directory. Programs run from it, which Docker's /dev/shm does not allow."""
    is_noexec = os.statvfs(tmp_path).f_flag & getattr(os, "ST_NOEXEC", 0)
    directory = Path(tempfile.mkdtemp(dir="/var/tmp" if is_noexec else tmp_path)).resolve()
    monkeypatch.chdir(directory)
    yield directory
    shutil.rmtree(directory)


@pytest.fixture
def mirror(place, monkeypatch):
    for name in [name for name in os.environ if name.startswith("TIERING_") or name.lower().endswith("_proxy")]:
        monkeypatch.delenv(name)
    server = Mirror()
    server.postgres = server.add("postgresql", "18.1")
    server.redis = server.add("redis-server", "8.8.0")
    server.mongo = server.add("mongodb", "8.0.1")
    (place / "lock.json").write_text(server.lock().text())
    monkeypatch.setenv("TIERING_SERVERS_LOCK", str(place / "lock.json"))
    monkeypatch.setenv("TIERING_SERVERS_MIRROR", server.url)
    monkeypatch.setenv("TIERING_SERVERS_DIR", str(place / "cache"))
    yield server
    server.close()
