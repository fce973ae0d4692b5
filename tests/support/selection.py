"""A pytest plugin that selects test files: those of `make test`, one shard, or those of the changed code.

A file runs whole, because its tests may build on each other. Recorded costs decide the selection, never the clock.
Only `--deadline`, the last resort on a slow machine, leaves out tests that were selected, and it names them.
"""

from __future__ import annotations

import hashlib
import os
import subprocess
import time
from collections import Counter
from collections.abc import Collection, Mapping, Sequence
from pathlib import Path, PurePosixPath

import pytest

from tests.support.durations import TOTALS, file_of, read_costs

SHARDS = range(1, 9)
RECENT_COMMITS = 50
"""Without CHANGED_SINCE, the changed code is that of this many commits."""
QUICK_FILE = "tests/quick.txt"
UNRECORDED_SECONDS = 40.0
"""The cost of a file that has no record yet: about the mean of those that have one."""
LAYERS = {
    "tiering",
    "tests",
    "suites",
    "support",
    "plan",
    "stores",
    "api",
    "tasks",
    "flows",
    "deployments",
    "cli",
    "__init__",
}
"""Parts of a path that name no feature."""
SHARED_INPUTS = {"constraints.txt", "pyproject.toml", "deployments/policies.yaml", "tests/conftest.py"}
"""A change of these can affect any test."""


def read_file_costs(root: Path) -> dict[str, float]:
    """Return the CPU seconds of every test file."""
    recorded: Counter[str] = Counter()
    for (file, _), cost in read_costs(root / TOTALS).items():
        recorded[file] += cost.cpu
    files = sorted(path.relative_to(root).as_posix() for path in root.glob("tests/**/test_*.py"))
    return {file: recorded.get(file, UNRECORDED_SECONDS) for file in files}


def read_quick_files(root: Path) -> set[str]:
    """Return the files of `make test`."""
    files = set()
    for line in (root / QUICK_FILE).read_text().splitlines():
        if pattern := line.partition("#")[0].strip():
            matches = {path.relative_to(root).as_posix() for path in root.glob(pattern.removeprefix("!"))}
            if not matches:
                raise pytest.UsageError(f"{QUICK_FILE}: {pattern} matches no file")
            files = files - matches if pattern.startswith("!") else files | matches
    return files


def split_into_shards(costs: Mapping[str, float]) -> dict[int, set[str]]:
    """Cut the files, in the order of their hashes, into parts of equal cost.

    A new file or cost moves only the files next to a cut. A greedy split would reshuffle them all, and a test could
    then miss its turn again and again.
    """
    shard_seconds = sum(costs.values()) / len(SHARDS)
    shards: dict[int, set[str]] = {number: set() for number in SHARDS}
    position = 0.0
    for file in sorted(costs, key=lambda file: hashlib.sha256(file.encode()).digest()):
        middle = position + costs[file] / 2
        shards[min(int(middle / shard_seconds) + 1, SHARDS[-1])].add(file)
        position += costs[file]
    return shards


def features_of(path: str) -> set[str]:
    """Name the features of a source or test file: `tiering/backup/mongo/take.py` has backup, mongo and take."""
    file = PurePosixPath(path)
    return {*file.parent.parts, file.stem.removeprefix("test_")} - LAYERS if file.suffix in (".py", ".sql") else set()


def choose_for_changes(costs: Mapping[str, float], changed_paths: Collection[str], seconds: float) -> set[str]:
    """Fill a budget with changed test files, and then with those that share most features with a change."""
    changed_features = [features_of(path) for path in changed_paths]
    ranked_files = []
    for file, cost in costs.items():
        file_features = features_of(file)
        shared_count = max((len(file_features & features) for features in changed_features), default=0)
        if shared_count or file in changed_paths or SHARED_INPUTS.intersection(changed_paths):
            ranked_files.append((file not in changed_paths, -shared_count, cost, file))
    chosen_files = set()
    for *_, cost, file in sorted(ranked_files):
        if cost <= seconds:
            chosen_files.add(file)
            seconds -= cost
    return chosen_files


def list_changed_paths(root: Path) -> set[str]:
    """List what differs from CHANGED_SINCE, or else what the recent commits have changed."""
    for base in (os.environ.get("CHANGED_SINCE"), f"HEAD~{RECENT_COMMITS}"):
        if base and _git(root, "rev-parse", "--verify", "--quiet", f"{base}^{{commit}}"):
            return set(_git(root, "diff", "--name-only", base, "--"))
    return set(_git(root, "ls-files"))


def _git(root: Path, *arguments: str) -> list[str]:
    done = subprocess.run(["git", *arguments], cwd=root, capture_output=True, text=True, check=False)
    return done.stdout.splitlines()


class Selection:
    """Keeps the other files from being imported, which would take longer than many of the selected tests."""

    def __init__(self, ignored_paths: Collection[Path]) -> None:
        self._ignored_paths = ignored_paths

    def pytest_ignore_collect(self, collection_path: Path) -> bool | None:
        return True if collection_path in self._ignored_paths else None


class Deadline:
    """Workers leave out what would start after the deadline; the controller counts what reported nothing."""

    def __init__(self, minutes: float) -> None:
        self._minutes = minutes
        self._deadline = time.monotonic() + 60 * minutes
        self._selected: list[str] = []
        self._reached: set[str] = set()

    def pytest_collection_finish(self, session: pytest.Session) -> None:
        self._selected = [item.nodeid for item in session.items]

    @pytest.hookimpl(optionalhook=True)
    def pytest_xdist_node_collection_finished(self, ids: Sequence[str]) -> None:
        self._selected = list(ids)

    @pytest.hookimpl(tryfirst=True)
    def pytest_runtest_protocol(self) -> bool | None:
        return True if time.monotonic() > self._deadline else None

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        self._reached.add(report.nodeid)

    def pytest_sessionfinish(self, session: pytest.Session) -> None:
        is_incomplete = not self._reached.issuperset(self._selected)
        if is_incomplete and session.config.option.require_complete and session.exitstatus == pytest.ExitCode.OK:
            session.exitstatus = pytest.ExitCode.TESTS_FAILED

    def pytest_terminal_summary(self, terminalreporter: pytest.TerminalReporter) -> None:
        left = Counter(file_of(nodeid) for nodeid in self._selected if nodeid not in self._reached)
        if left:
            title = f"INCOMPLETE: {left.total()} of {len(self._selected)} tests not reached in {self._minutes:g} min"
            terminalreporter.section(title, red=True)
        for file, count in sorted(left.items()):
            terminalreporter.line(f"not reached: {file} ({count})")


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--quick", action="store_true", help=f"only the files of {QUICK_FILE}")
    parser.addoption("--shard", type=int, choices=SHARDS, help="only this part of all files")
    parser.addoption("--changed", type=float, metavar="SECONDS", help="the changed code's files, up to this CPU time")
    parser.addoption("--deadline", type=float, metavar="MINUTES", help="start no test after so many minutes")
    parser.addoption("--require-complete", action="store_true", help="fail if the deadline leaves out a test")


def pytest_configure(config: pytest.Config) -> None:
    option = config.option
    root = config.rootpath
    if option.deadline is not None:
        config.pluginmanager.register(Deadline(option.deadline))
    if not (option.quick or option.shard or option.changed is not None):
        return
    costs = read_file_costs(root)
    files = read_quick_files(root) if option.quick else set()
    if option.shard:
        files |= split_into_shards(costs)[option.shard]
    if option.changed is not None:
        other_costs = {file: cost for file, cost in costs.items() if file not in files}
        files |= choose_for_changes(other_costs, list_changed_paths(root), option.changed)
    config.pluginmanager.register(Selection({root / file for file in costs.keys() - files}))


def pytest_sessionfinish(session: pytest.Session) -> None:
    """A change of the manual alone selects no test, which is no error."""
    if session.config.option.changed is not None and session.exitstatus == pytest.ExitCode.NO_TESTS_COLLECTED:
        session.exitstatus = pytest.ExitCode.OK
