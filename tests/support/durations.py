"""A pytest plugin that records what tests cost, and the order in which they balance the workers.

`--record-durations` writes the seconds of each test and fixture to build/durations.tsv, and updates the files' totals
in tests/durations.tsv. CPU seconds are those of the worker and its descendants, such as servers and commands. Servers
that outlive the command that started them are not counted.

PYTEST_DONT_REWRITE, because conftest.py imports this module before pytest loads it as a plugin.
"""

from __future__ import annotations

import csv
import os
import time
from collections import Counter, defaultdict
from collections.abc import Callable, Generator, Iterable
from dataclasses import dataclass
from pathlib import Path

import pytest

from tiering.embedded.progress import measure_work

TOTALS = "tests/durations.tsv"
DETAILS = "build/durations.tsv"
_PROPERTY = "cpu_seconds"


@dataclass
class Cost:
    """The seconds that something took."""

    cpu: float = 0.0
    elapsed: float = 0.0


Costs = dict[tuple[str, str], Cost]
"""By name and kind: quick, slow or fixture."""

UNKNOWN_COST = Cost(cpu=10, elapsed=20)


def file_of(nodeid: str) -> str:
    """Return the file of a test."""
    return nodeid.partition("::")[0]


def _kind_of(keywords: Iterable[str]) -> str:
    return "slow" if "slow" in keywords else "quick"


def read_costs(path: Path) -> Costs:
    """Read a file of durations; a missing one is empty."""
    if not path.exists():
        return {}
    rows = csv.DictReader(path.read_text().splitlines(), delimiter="\t")
    return {(row["name"], row["kind"]): Cost(float(row["cpu_seconds"]), float(row["elapsed_seconds"])) for row in rows}


def write_costs(path: Path, costs: Costs) -> None:
    """Write a file of durations, sorted by name."""
    path.parent.mkdir(exist_ok=True)
    with path.open("w") as file:
        writer = csv.writer(file, delimiter="\t", lineterminator="\n")
        writer.writerow(["cpu_seconds", "elapsed_seconds", "kind", "name"])
        for (name, kind), cost in sorted(costs.items()):
            writer.writerow([f"{cost.cpu:.1f}", f"{cost.elapsed:.1f}", kind, name])


def sort_longest_first(items: list[pytest.Item], root: Path, group_of: Callable[[str], str]) -> None:
    """Sort the groups of tests, so that no worker begins a long one at the end. A group keeps its own order."""
    costs = read_costs(root / TOTALS)
    seconds: Counter[str] = Counter()
    # Sorted, because every worker must arrive at the same sums.
    for file, kind in sorted({(file_of(item.nodeid), _kind_of(item.keywords)) for item in items}):
        seconds[group_of(file)] += costs.get((file, kind), UNKNOWN_COST).elapsed
    items.sort(key=lambda item: (-seconds[group_of(item.nodeid)], group_of(item.nodeid)))


def _cpu_seconds() -> float:
    return measure_work([os.getpid()])[0] + time.thread_time()


class Recorder:
    """Workers attach their measurements to each test's last report; the controller adds them up."""

    def __init__(self) -> None:
        self._cpu_before = 0.0
        self._fixtures: list[tuple[str, float, float]] = []
        self._costs: Costs = defaultdict(Cost)

    def pytest_collection_finish(self) -> None:
        self._cpu_before = _cpu_seconds()

    @pytest.hookimpl(wrapper=True)
    def pytest_fixture_setup(self, fixturedef: pytest.FixtureDef) -> Generator[None, object, object]:
        module = fixturedef.func.__module__
        if module.startswith("_pytest."):  # each parameter is one of these
            return (yield)
        cpu_before = _cpu_seconds()
        began = time.monotonic()
        value = yield
        self._fixtures.append((f"{module}.{fixturedef.argname}", _cpu_seconds() - cpu_before, time.monotonic() - began))
        return value

    @pytest.hookimpl(tryfirst=True)
    def pytest_runtest_makereport(self, item: pytest.Item, call: pytest.CallInfo) -> None:
        if call.when == "teardown":
            cpu_now = _cpu_seconds()
            item.user_properties.append((_PROPERTY, (max(0.0, cpu_now - self._cpu_before), self._fixtures)))
            self._cpu_before = cpu_now
            self._fixtures = []

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        test_cpu, fixtures = dict(report.user_properties).get(_PROPERTY, (0.0, []))
        _add(self._costs[report.nodeid, _kind_of(report.keywords)], test_cpu, report.duration)
        for name, cpu, elapsed in fixtures:
            _add(self._costs[name, "fixture"], cpu, elapsed)

    def pytest_sessionfinish(self, session: pytest.Session) -> None:
        if hasattr(session.config, "workerinput"):
            return
        root = session.config.rootpath
        write_costs(root / DETAILS, self._costs)
        totals: Costs = defaultdict(Cost)
        for (name, kind), cost in self._costs.items():
            if kind != "fixture":  # its cost is part of the test that first needed it
                _add(totals[file_of(name), kind], cost.cpu, cost.elapsed)
        # With `-m`, a file's other kind of tests still exists, although it was not measured.
        measured_files = set() if session.config.option.markexpr else {file for file, _ in totals}
        for (file, kind), cost in read_costs(root / TOTALS).items():
            if file not in measured_files and (root / file).exists():
                totals.setdefault((file, kind), cost)
        write_costs(root / TOTALS, totals)


def _add(cost: Cost, cpu: float, elapsed: float) -> None:
    cost.cpu += cpu
    cost.elapsed += elapsed


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--record-durations", action="store_true", help=f"update {TOTALS}, and write {DETAILS}")


def pytest_configure(config: pytest.Config) -> None:
    if config.getoption("--record-durations"):
        config.pluginmanager.register(Recorder())
