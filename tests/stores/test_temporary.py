"""The next process removes the temporary directories of killed processes, and no others."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

from tiering.stores.temporary import temporary_directory

KILLED = """
import os, pathlib, signal, sys
from tiering.stores.temporary import temporary_directory
with temporary_directory("query-", pathlib.Path(sys.argv[1])) as directory:
    (pathlib.Path(directory) / "spilled").write_text("rows")
    os.kill(os.getpid(), signal.SIGTERM)
"""


def test_next_process_removes_the_directory_of_a_killed_one(tmp_path: Path) -> None:
    subprocess.run([sys.executable, "-c", KILLED, tmp_path], check=False)
    (left,) = tmp_path.iterdir()
    assert (left / "spilled").exists()
    with temporary_directory("query-", tmp_path) as directory:
        assert list(tmp_path.iterdir()) == [Path(directory)]
    assert not list(tmp_path.iterdir())


def test_locked_new_and_unrelated_directories_are_kept(tmp_path: Path) -> None:
    fresh, other = tmp_path / "query-1", tmp_path / "files-1.held"  # the first is not locked yet
    fresh.mkdir()
    other.mkdir()
    with temporary_directory("query-", tmp_path) as first, temporary_directory("query-", tmp_path) as second:
        assert {*tmp_path.iterdir()} == {fresh, other, Path(first), Path(second)}
