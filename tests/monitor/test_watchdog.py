"""The cases of watchdog_cases.py, in a process of their own.

The watchdog counts the CPU time of its whole process as progress, and other tests leave threads behind.
"""

import os
import sys
from pathlib import Path

from tests.support.wait import run_program


def test_the_watchdog_stops_hung_work_and_spares_slow_work(stack):
    command = [sys.executable, "-m", "pytest", "-q", "-m", "", "tests/monitor/watchdog_cases.py"]
    done = run_program(command, Path(__file__).parents[2], os.environ | {"WATCHDOG_STACK": str(stack.directory)})
    assert done.returncode == 0, done.stdout + done.stderr
