"""The next process removes the temporary directories of killed processes, and no others."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

from tiering.stores.temporary import FRESH_SECONDS, temporary_directory

KILLED = """
import os, pathlib, signal, sys
from tiering.stores.temporary import temporary_directory
with temporary_directory("query-", pathlib.Path(sys.argv[1])) as directory:
    (pathlib.Path(directory) / "spilled").write_text("rows")
    os.kill(os.getpid(), signal.SIGTERM)
"""


def age(directory: Path) -> None:
    made_at = directory.stat().st_mtime - FRESH_SECONDS - 1
    os.utime(directory, (made_at, made_at))


def test_next_process_removes_the_directory_of_a_killed_one(tmp_path: Path) -> None:
    subprocess.run([sys.executable, "-c", KILLED, tmp_path], check=False)
    (left,) = tmp_path.iterdir()
    assert (left / "spilled").exists()
    age(left)
    with temporary_directory("query-", tmp_path) as directory:
        assert list(tmp_path.iterdir()) == [Path(directory)]
    assert not list(tmp_path.iterdir())


def test_locked_recent_and_unrelated_directories_are_kept(tmp_path: Path) -> None:
    fresh, other = tmp_path / "query-1.held", tmp_path / "files-1.held"
    fresh.mkdir()
    other.mkdir()
    age(other)
    with temporary_directory("query-", tmp_path) as first:
        age(Path(first))
        with temporary_directory("query-", tmp_path) as second:
            assert {*tmp_path.iterdir()} == {fresh, other, Path(first), Path(second)}
