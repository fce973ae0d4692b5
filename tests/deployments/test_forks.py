"""A killed fork cannot hold a lock that its parent or other forks wait for."""

from __future__ import annotations

import sys
from pathlib import Path

import pytest

from tests.support.wait import run_program

pytestmark = pytest.mark.slow

FORK_SERVER = "from deployments.runtime.forks import preload; assert preload()"
CHECKPOINT = """
import pyarrow
from tiering.lifecycle.checkpoints.in_gx import BatchValidator
validator = BatchValidator([{"type": "expect_column_values_to_not_be_null", "kwargs": {"column": "size"}}], ())
validator.add(pyarrow.record_batch({"size": [1]}))
assert validator.results()[0]["success"]
"""
CAMPAIGN = "from tests.support.children import share_no_lock_with_forks; share_no_lock_with_forks()" + CHECKPOINT
INSPECT = """
import threading
shared = [line for line in open("/proc/self/maps") if line.split()[1] == "rw-s"]
print(len(shared), threading.active_count())
"""


@pytest.mark.parametrize("parent", [FORK_SERVER, CAMPAIGN], ids=["the fork server", "a campaign"])
def test_forking_parent_has_one_thread_and_no_writable_shared_memory(parent: str) -> None:
    done = run_program([sys.executable, "-c", parent + INSPECT], Path(__file__).parents[2])
    assert done.stdout.split() == ["0", "1"], done.stderr


def test_a_fork_prints_the_message_that_it_exits_with():
    program = """
import os, sys
from deployments.runtime.forks import fork
for code in (None, 3, "no policy"):
    print(os.waitstatus_to_exitcode(os.waitpid(fork(lambda: sys.exit(code)), 0)[1]), flush=True)
"""
    done = run_program([sys.executable, "-c", program], Path(__file__).parents[2])
    assert (done.stdout.split(), done.stderr) == (["0", "3", "1"], "no policy\n")
