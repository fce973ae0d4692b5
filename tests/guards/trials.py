"""A pytest plugin that runs each guard's tests with that guard disabled. All trials share the session's servers."""

from __future__ import annotations

import json
from types import SimpleNamespace

import pytest
from _pytest.runner import runtestprotocol

from tests.guards.probe import DISABLED

TRIALS = "guard-trials.json"
RESULTS = "guard-results.tsv"


def passes(item: pytest.Item) -> bool:
    """Run a test, and tear down its module's fixtures, which a disabled guard may have damaged."""
    next_item = SimpleNamespace(listchain=lambda: [item.session])
    return not any(report.failed for report in runtestprotocol(item, log=False, nextitem=next_item))


@pytest.hookimpl(tryfirst=True)
def pytest_runtestloop(session: pytest.Session) -> bool:
    tree = session.config.rootpath
    items = {item.nodeid: item for item in session.items}
    for number, name, tests in json.loads((tree / TRIALS).read_text()):
        switch = tree / f"{DISABLED}-{number}"
        witness = ""
        for item in filter(None, map(items.get, tests)):
            switch.touch()
            has_passed = passes(item)
            switch.unlink()
            # A test that also fails with the guard, as when it needs an earlier test, has noticed nothing.
            if not has_passed and passes(item):
                witness = item.nodeid
                break
        print(f"{'noticed' if witness else 'MISSED'}: {name}", flush=True)
        with (tree / RESULTS).open("a", encoding="utf-8") as file:
            file.write(f"{number}\t{witness}\n")
    return True
