"""Recording what tests cost, and ordering them by it."""

import os
import sys
from pathlib import Path

import pytest

from tests.support.durations import DETAILS, TOTALS, Cost, read_costs, write_costs
from tests.support.wait import run_program

CONFTEST = """
from tests.support.durations import file_of, sort_longest_first

def pytest_collection_modifyitems(config, items):
    sort_longest_first(items, config.rootpath, file_of)
"""
BUSY_CHILD = """
import subprocess, sys, pytest

@pytest.fixture
def child():
    subprocess.run([sys.executable, "-c", "import time\\nwhile time.process_time() < 0.6: pass"])

def test_busy(child): pass
"""


@pytest.mark.slow
def test_the_longest_file_runs_first_and_is_charged_for_its_children(tmp_path):
    (tmp_path / "conftest.py").write_text(CONFTEST)
    (tmp_path / "test_a.py").write_text("def test_idle(): pass")
    (tmp_path / "test_b.py").write_text(BUSY_CHILD)
    (tmp_path / "test_not_run.py").touch()
    files = ["test_a.py", "test_b.py", "test_not_run.py", "test_removed.py"]
    write_costs(tmp_path / TOTALS, {(file, "quick"): Cost(0, seconds) for seconds, file in enumerate(files)})
    command = [sys.executable, "-m", "pytest", "-v", "-n1", "-p", "tests.support.durations", "--record-durations"]

    done = run_program(command, tmp_path, os.environ | {"PYTHONPATH": str(Path(__file__).parents[1])})

    assert done.returncode == 0, done.stdout + done.stderr
    assert done.stdout.index("test_busy") < done.stdout.index("test_idle")
    totals = read_costs(tmp_path / TOTALS)
    assert [file for file, _ in totals] == files[:3]
    assert totals["test_b.py", "quick"].cpu >= read_costs(tmp_path / DETAILS)["test_b.child", "fixture"].cpu >= 0.5
