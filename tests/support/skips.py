"""A pytest plugin with which a skip fails the run, unless tests/skips.tsv allows its reason in that run."""

from __future__ import annotations

from pathlib import Path

import pytest

TABLE = Path(__file__).parents[1] / "skips.tsv"
RUNS = ("ci", "engines", "timescale")
EVERYWHERE = "everywhere"
NOWHERE = "-"


def read_skips() -> dict[str, str]:
    """Map each known reason to the run in which its tests must not skip."""
    lines = [line.split("\t") for line in TABLE.read_text().splitlines() if line and not line.startswith("#")]
    return {reason: run for run, reason in lines}


class StrictSkips:
    """Collects the forbidden skips. With parallel workers, the controller gets all their reports."""

    def __init__(self, run: str) -> None:
        self._allowed = {reason for reason, required in read_skips().items() if required not in (run, EVERYWHERE)}
        self._forbidden: dict[str, str] = {}

    def pytest_runtest_logreport(self, report: pytest.TestReport | pytest.CollectReport) -> None:
        if report.skipped and isinstance(report.longrepr, tuple):
            reason = report.longrepr[2].removeprefix("Skipped: ")
            if reason not in self._allowed:
                self._forbidden[report.nodeid] = reason

    def pytest_collectreport(self, report: pytest.CollectReport) -> None:
        self.pytest_runtest_logreport(report)

    def pytest_sessionfinish(self, session: pytest.Session) -> None:
        if self._forbidden and session.exitstatus in (pytest.ExitCode.OK, pytest.ExitCode.NO_TESTS_COLLECTED):
            session.exitstatus = pytest.ExitCode.TESTS_FAILED

    def pytest_terminal_summary(self, terminalreporter: pytest.TerminalReporter) -> None:
        if self._forbidden:
            terminalreporter.section("FAILED: tests/skips.tsv does not allow these skips in this run", red=True)
        for nodeid, reason in self._forbidden.items():
            terminalreporter.line(f"{nodeid}: {reason}")


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--strict-skips", choices=RUNS, help="fail on a skip that tests/skips.tsv forbids in this run")


def pytest_configure(config: pytest.Config) -> None:
    if config.option.strict_skips:
        config.pluginmanager.register(StrictSkips(config.option.strict_skips))
