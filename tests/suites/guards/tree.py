"""Make a copy of the checkout in which each guard goes through the probe, and run pytest there."""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
from collections.abc import Sequence
from pathlib import Path

from tests.suites.guards import probe
from tests.suites.guards.find import Guard


def copy_tree(root: Path, tree: Path) -> None:
    """Copy the working files with their compiled kernels, and the history that tests/suites/upgrade needs."""
    shutil.rmtree(tree, ignore_errors=True)
    subprocess.run(["git", "clone", "--quiet", "--shared", "--no-checkout", root, tree], check=True)
    ignored = shutil.ignore_patterns(".git", ".venv", ".stack", ".env", "build", ".*_cache", "*-pytest-*.pyc")
    shutil.copytree(root, tree, ignore=ignored, dirs_exist_ok=True)
    subprocess.run(["git", "reset", "--quiet"], cwd=tree, check=True)
    (tree / ".venv").symlink_to(sys.prefix)


def add_probes(tree: Path, guards: Sequence[Guard]) -> None:
    """Wrap each condition in place, so that line numbers stay. A guard's number is its position in `guards`."""
    shutil.copy(probe.__file__, tree / "tiering" / "guard_probe.py")
    for number, guard in enumerate(guards):
        condition = guard.condition
        lines = (tree / guard.file).read_bytes().splitlines(keepends=True)
        opening = f'__import__("tiering.guard_probe").guard_probe.probe({number}, ('.encode()
        # The end comes first, because both may be on one line.
        for row, column, text in (
            (condition.end_lineno - 1, condition.end_col_offset, b"))"),
            (condition.lineno - 1, condition.col_offset, opening),
        ):
            lines[row] = lines[row][:column] + text + lines[row][column:]
        (tree / guard.file).write_bytes(b"".join(lines))


def run_pytest(tree: Path, arguments: Sequence[str]) -> int:
    """Run tests on the copy's code, and return the exit code."""
    command = [sys.executable, "-m", "tests.support.reaper", sys.executable, "-m", "pytest", "-q", *arguments]
    with subprocess.Popen(command, cwd=tree, env=os.environ | {"PYTHONPATH": str(tree)}) as process:
        try:
            return process.wait()
        except KeyboardInterrupt:  # pytest has received it too, and what it has recorded is kept
            return process.wait()
