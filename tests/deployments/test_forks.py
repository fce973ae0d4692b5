"""A fork that is killed takes nothing with it that its parent or the other forks wait for."""

from __future__ import annotations

import sys
from pathlib import Path

import pytest

from tests.wait import run_program

pytestmark = pytest.mark.slow

RESIDENT = "from deployments.forks import preload; assert preload()"
CHECKPOINT = """
from tiering.lifecycle.checkpoints import Metric, check_metrics
assert check_metrics("unit", "COPIED", [Metric("size", 1, 0, 9, "there is a size")]).passed
"""
CAMPAIGN = "from tests.children import share_no_lock_with_forks; share_no_lock_with_forks()" + CHECKPOINT
LOOK = """
import threading
shared = [line for line in open("/proc/self/maps") if line.split()[1] == "rw-s"]
print(len(shared), threading.active_count())
"""


@pytest.mark.parametrize("parent", [RESIDENT, CAMPAIGN], ids=["the resident process", "a campaign"])
def test_whoever_forks_has_one_thread_and_no_memory_that_its_forks_write_to(parent: str) -> None:
    done = run_program([sys.executable, "-c", parent + LOOK], Path(__file__).parents[2])
    assert done.stdout.split() == ["0", "1"], done.stderr
