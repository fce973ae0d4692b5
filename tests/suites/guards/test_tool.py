"""The tool tells a test that notices a disabled guard from one that only reaches it, or that always fails."""

import json
import os
import sys
from pathlib import Path

from tests.suites.guards.find import find_guards
from tests.suites.guards.tree import add_probes
from tests.suites.guards.trials import RESULTS, TRIALS
from tests.support.wait import run_program

PRODUCT = """
def require_old(age):
    if (is_young := age < 1):
        raise ValueError(is_young)

def sweep(rows, age, holds):
    require_old(age)
    if "é" in holds or (
        len(holds) > 1
    ):
        return
    delete_rows(rows)
    if rows:
        return

delete_rows = list.clear
"""
TESTS = """
from tiering.lifecycle.sweep import sweep
def test_reaches(): sweep([1], 2, ["é"])
def test_broken(): assert False
def test_notices():
    rows = [1]
    sweep(rows, 2, ["é"])
    assert rows
"""


def test_a_broken_guard_fails_only_the_test_that_depends_on_it(tmp_path):
    (tmp_path / "tiering" / "lifecycle").mkdir(parents=True)
    (tmp_path / "tiering" / "__init__.py").touch()
    (tmp_path / "tiering" / "lifecycle" / "sweep.py").write_text(PRODUCT)
    (tmp_path / "test_it.py").write_text(TESTS)
    guards = find_guards(tmp_path)
    assert [guard.condition.lineno for guard in guards] == [3, 8]
    add_probes(tmp_path, guards)
    tests = [f"test_it.py::test_{name}" for name in ("reaches", "broken", "notices")]
    (tmp_path / TRIALS).write_text(json.dumps([(0, "young", tests), (1, "held", tests)]))
    environment = os.environ | {"PYTHONPATH": str(Path(__file__).parents[3]), "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}

    ran = run_program([sys.executable, "-m", "pytest", "-p", "tests.suites.guards.trials"], tmp_path, environment)

    assert ran.returncode == 0, ran.stdout
    assert (tmp_path / RESULTS).read_text() == "0\t\n1\ttest_it.py::test_notices\n"
