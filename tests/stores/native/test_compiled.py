"""Kernels cached on a read-only disk, as in an image, are loaded instead of recompiled."""

from __future__ import annotations

import ctypes
import os
import subprocess
import sys
from pathlib import Path

import pytest

pytestmark = pytest.mark.slow

PR_CAPBSET_DROP = 24
CAP_DAC_OVERRIDE = 1
CAP_DAC_READ_SEARCH = 2
SOURCE = """
from tiering.stores.native.compiled import compiled

@compiled
def double(number):
    return number * 2
"""
PROGRAM = """
import doubling
assert doubling.double(21) == 42
print(sum(doubling.double.stats.cache_hits.values()))
"""


def obey_modes() -> None:
    """Make file permissions apply to a child process of root."""
    for capability in (CAP_DAC_OVERRIDE, CAP_DAC_READ_SEARCH):
        ctypes.CDLL(None).prctl(PR_CAPBSET_DROP, capability, 0, 0, 0)


def run(directory: Path, **more: str) -> subprocess.CompletedProcess[str]:
    environment = {name: value for name, value in os.environ.items() if not name.startswith("NUMBA_")}
    environment |= {"PYTHONPATH": f"{directory}{os.pathsep}{environment.get('PYTHONPATH', os.getcwd())}", **more}
    command = [sys.executable, "-c", PROGRAM]
    return subprocess.run(command, env=environment, preexec_fn=obey_modes, capture_output=True, text=True, check=True)


@pytest.mark.parametrize(("place", "has_home"), [("beside the source", False), ("NUMBA_CACHE_DIR", True)])
def test_read_only_cache_is_loaded(tmp_path: Path, place: str, has_home: bool) -> None:
    code = tmp_path / "code"
    home = tmp_path / "home"
    code.mkdir()
    home.mkdir()
    (code / "doubling.py").write_text(SOURCE)
    given = {"NUMBA_CACHE_DIR": str(tmp_path / "kept")} if place == "NUMBA_CACHE_DIR" else {}
    assert "compiling functions" in run(code, HOME=str(home), **given).stderr
    (kept,) = {file.parent for file in tmp_path.rglob("*.nbi")}
    if not has_home:
        home.chmod(0o500)
    for folder in (kept, kept.parent):
        folder.chmod(0o500)
    try:
        again = run(code, HOME=str(home), **given)
    finally:
        for folder in (kept.parent, kept, home):
            folder.chmod(0o700)
    assert (again.stdout, again.stderr) == ("1\n", "")


def test_unreadable_cache_is_recompiled(tmp_path: Path) -> None:
    (tmp_path / "doubling.py").write_text(SOURCE)
    run(tmp_path, HOME=str(tmp_path))
    kept = tmp_path / "__pycache__"
    for file in kept.glob("*.nb*"):
        file.chmod(0)
    kept.chmod(0o500)
    try:
        again = run(tmp_path, HOME=str(tmp_path))
    finally:
        kept.chmod(0o700)
    assert again.stdout == "0\n"
    assert "compiling functions" in again.stderr
