"""A pytest plugin that runs each guard's tests with that guard disabled. All trials share the session's servers."""

from __future__ import annotations

import json
import signal
from functools import cache
from types import SimpleNamespace

import pytest
from _pytest.runner import runtestprotocol

from tests.suites.guards.probe import DISABLED

TRIALS = "guard-trials.json"
RESULTS = "guard-results.tsv"


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--trial-seconds", type=int, default=300, help="fail a test that hangs without its guard")


def find_failure(item: pytest.Item) -> str | None:
    """Run a test, and tear down its module's fixtures, which a disabled guard may have damaged."""
    next_item = SimpleNamespace(listchain=lambda: [item.session])
    signal.signal(signal.SIGALRM, lambda *_: pytest.fail("the test did not end"))
    signal.alarm(item.config.option.trial_seconds)
    try:
        reports = runtestprotocol(item, log=False, nextitem=next_item)
    finally:
        signal.alarm(0)
    return next((report.longreprtext for report in reports if report.failed), None)


@cache
def passes_with_guards(item: pytest.Item) -> bool:
    """A test that fails anyway, as when it needs an earlier test, notices nothing."""
    failure = find_failure(item)
    if failure is not None:
        print(f"{item.nodeid} also fails with its guard:\n{failure}", flush=True)
    return failure is None


@pytest.hookimpl(tryfirst=True)
def pytest_runtestloop(session: pytest.Session) -> bool:
    tree = session.config.rootpath
    items = {item.nodeid: item for item in session.items}
    for number, name, tests in json.loads((tree / TRIALS).read_text()):
        switch = tree / f"{DISABLED}-{number}"
        witness = ""
        for item in filter(None, map(items.get, tests)):
            switch.touch()
            failure = find_failure(item)
            switch.unlink()
            if failure is not None and passes_with_guards(item):
                witness = item.nodeid
                message = next((line for line in failure.splitlines() if line.startswith("E ")), "")
                print(f"noticed: {name}\n    {message[1:200].strip()}", flush=True)
                break
        else:
            print(f"MISSED: {name}", flush=True)
        with (tree / RESULTS).open("a", encoding="utf-8") as file:
            file.write(f"{number}\t{witness}\n")
    return True
