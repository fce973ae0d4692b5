"""Run a command, stop whatever it leaves running, and print the CPU seconds of it all.

    python -m tests.support.reaper COMMAND...

Servers are daemons, so they outlive a test process that is killed or interrupted twice. On Linux, this process becomes
the parent of every orphan below it. Elsewhere it only runs the command.
"""

from __future__ import annotations

import ctypes
import os
import signal
import subprocess
import sys
import time
from collections.abc import Sequence
from contextlib import suppress

import psutil

PR_SET_CHILD_SUBREAPER = 36
STOP_SECONDS = 10


def run_command(command: Sequence[str]) -> int:
    """Return the command's exit code, and reap the orphans that end meanwhile."""
    child = subprocess.Popen(command)
    # A terminal sends Ctrl-C to the command too. A second one would interrupt its cleanup.
    signal.signal(signal.SIGINT, signal.SIG_IGN)
    for number in (signal.SIGTERM, signal.SIGHUP):
        signal.signal(number, lambda *_: os.kill(child.pid, signal.SIGTERM))
    pid, status = os.wait()
    while pid != child.pid:
        pid, status = os.wait()
    for number in (signal.SIGTERM, signal.SIGHUP):
        signal.signal(number, signal.SIG_IGN)
    child.returncode = os.waitstatus_to_exitcode(status)
    return child.returncode if child.returncode >= 0 else 128 - child.returncode


def stop_descendants() -> None:
    """Ask them first, so that PostgreSQL frees its shared memory. A supervisor may start new ones meanwhile."""
    number = signal.SIGTERM
    while processes := psutil.Process().children(recursive=True):
        for process in processes:
            with suppress(psutil.NoSuchProcess):
                process.send_signal(number)
        psutil.wait_procs(processes, timeout=STOP_SECONDS)
        number = signal.SIGKILL


def main(command: Sequence[str]) -> int:
    if sys.platform == "linux":
        ctypes.CDLL(None).prctl(PR_SET_CHILD_SUBREAPER, 1, 0, 0, 0)
    began = time.monotonic()
    code = run_command(command)
    stop_descendants()
    times = os.times()
    cpu_seconds = times.children_user + times.children_system
    print(f"{cpu_seconds:,.0f} CPU seconds, servers included, in {time.monotonic() - began:,.0f} s")
    return code


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
