"""CI's share of the slow tests: what comes first, that the rest takes turns, and what it says of the remainder."""

import os
import sys
from pathlib import Path

from tests.support.budget import order_files
from tests.support.wait import run_program

FILES = ["tests/backup/test_mongo.py", "tests/backup/test_lake.py", "tests/query/test_reach.py"]
FILES += ["tests/lifecycle/test_fsck.py", "tests/access/test_client.py", "tests/flows/test_drill.py"]


def test_touched_features_come_first_and_the_others_take_turns():
    changed = ["tiering/backup/mongo/take.py", "tests/query/test_reach.py", "docs/guides/access.md"]
    orders = [order_files(FILES, changed, f"commit {number}") for number in range(30)]
    assert {tuple(order[:3]) for order in orders} == {(FILES[2], FILES[0], FILES[1])}
    assert {order[3] for order in orders} == set(FILES[3:])


def test_a_spent_budget_starts_nothing_and_names_the_rest(tmp_path):
    (tmp_path / "test_late.py").write_text("import pytest\ndef test_a(): 1\n@pytest.mark.slow\ndef test_b(): 1 / 0\n")
    (tmp_path / "test_quick.py").write_text("def test_c(): 1\n")
    environment = os.environ | {"PYTHONPATH": str(Path(__file__).parents[1]), "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}
    command = [sys.executable, "-m", "pytest", "-q", "-p", "tests.support.budget", "--budget"]
    spent, ample = (run_program([*command, minutes], tmp_path, environment) for minutes in ("0", "1000"))
    assert (spent.returncode, ample.returncode) == (0, 1)
    assert "not reached: test_late.py (2)" in spent.stdout
    assert "0 of 2 tests not reached" in ample.stdout
