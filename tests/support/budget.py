"""A pytest plugin: `--budget MINUTES` runs as many files with slow tests as fit, and lists what it did not reach.

A file runs whole, because its tests may build on each other.
Test files of the features that the latest commits touched come first. The other files follow in an order that changes
with every commit, so that each gets its turn. The budget decides only which tests start, never whether one passes.
"""

from __future__ import annotations

import hashlib
import subprocess
import time
from collections import Counter
from collections.abc import Iterable, Sequence
from pathlib import Path, PurePosixPath

import pytest

from tests.support.durations import file_of

COMMITS = 20
LAYERS = {"tiering", "tests", "support", "plan", "stores", "api", "tasks", "flows", "deployments", "cli", "__init__"}
"""Parts of a path that name no feature."""


def features_of(path: str) -> set[str]:
    """Name the features of a source or test file: `tiering/backup/mongo/take.py` has backup, mongo and take."""
    file = PurePosixPath(path)
    return {*file.parent.parts, file.stem.removeprefix("test_")} - LAYERS if file.suffix in (".py", ".sql") else set()


def order_files(files: Iterable[str], changed: Sequence[str], head: str) -> list[str]:
    """Order test files: changed ones, then by the number of features shared with a change, then in rotation."""
    touched = [features_of(path) for path in set(changed)]

    def rank(file: str) -> tuple[bool, int, bytes]:
        shared = max((len(features_of(file) & features) for features in touched), default=0)
        return file not in changed, -shared, hashlib.sha256(f"{head} {file}".encode()).digest()

    return sorted(files, key=rank)


def _git(root: Path, *arguments: str) -> str:
    return subprocess.run(["git", *arguments], cwd=root, capture_output=True, text=True, check=False).stdout


class Budget:
    """Workers leave out what would start after the deadline; the controller counts what reported nothing."""

    def __init__(self, minutes: float) -> None:
        self._minutes = minutes
        self._deadline = time.monotonic() + 60 * minutes
        self._selected: list[str] = []
        self._reached: set[str] = set()

    @pytest.hookimpl(trylast=True)
    def pytest_collection_modifyitems(self, config: pytest.Config, items: list[pytest.Item]) -> None:
        changed = _git(config.rootpath, "log", f"-{COMMITS}", "--name-only", "--format=").splitlines()
        head = _git(config.rootpath, "rev-parse", "HEAD")
        files = order_files({file_of(item.nodeid) for item in items if item.get_closest_marker("slow")}, changed, head)
        items[:] = [item for item in items if file_of(item.nodeid) in files]
        items.sort(key=lambda item: files.index(file_of(item.nodeid)))
        self._selected = [item.nodeid for item in items]

    @pytest.hookimpl(optionalhook=True)
    def pytest_xdist_node_collection_finished(self, ids: Sequence[str]) -> None:
        self._selected = list(ids)

    @pytest.hookimpl(tryfirst=True)
    def pytest_runtest_protocol(self) -> bool | None:
        return True if time.monotonic() > self._deadline else None

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        self._reached.add(report.nodeid)

    def pytest_terminal_summary(self, terminalreporter: pytest.TerminalReporter) -> None:
        left = Counter(file_of(nodeid) for nodeid in self._selected if nodeid not in self._reached)
        title = f"{left.total()} of {len(self._selected)} tests not reached within {self._minutes:g} minutes"
        terminalreporter.section(title)
        for file, count in sorted(left.items()):
            terminalreporter.line(f"not reached: {file} ({count})")


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--budget", type=float, metavar="MINUTES", help="start no test after so many minutes")


def pytest_configure(config: pytest.Config) -> None:
    if (minutes := config.getoption("--budget")) is not None:
        config.pluginmanager.register(Budget(minutes))
