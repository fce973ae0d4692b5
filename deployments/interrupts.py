"""A process that starts servers: it ends at the first Ctrl-C, and leaves none of them.

Does not: import more than a moment's worth, so that Ctrl-C finds it ready from its first second on.
"""

from __future__ import annotations

import ctypes
import os
import resource
import signal
import sys
import time
from collections.abc import Callable
from typing import NoReturn

PR_SET_CHILD_SUBREAPER = 36
GRACE_SECONDS = 5.0


def take_charge() -> None:
    """End by KeyboardInterrupt on Ctrl-C, SIGTERM and a closed terminal; inherit what children leave behind."""
    for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
        signal.signal(number, _interrupt)
    if sys.platform == "linux":
        ctypes.CDLL(None).prctl(PR_SET_CHILD_SUBREAPER, 1, 0, 0, 0)


def run_in_charge(name: str, run: Callable[[], int]) -> int:
    """Run a program that starts servers; interrupted or terminated, it says so and leaves none of them."""
    take_charge()
    try:
        return run()
    except KeyboardInterrupt:
        print(f"{name}: interrupted", file=sys.stderr)
        return 1
    finally:
        ignore_interrupts()
        end_children()


def _interrupt(number: int, frame: object) -> NoReturn:
    ignore_interrupts()
    raise KeyboardInterrupt


def ignore_interrupts() -> None:
    """Let nothing disturb the stopping of servers: a second Ctrl-C would leave them behind.

    Not SIG_IGN: children would inherit it, and could not be asked to end either.
    """
    for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
        signal.signal(number, lambda number, frame: None)


def end_children() -> None:
    """Stop every process below this one: also what was interrupted between its start and its entry in a record."""
    from tiering.embedded.processes import find_descendants, stop

    for process in find_descendants(os.getpid()):
        stop(process, signal.SIGTERM, GRACE_SECONDS)


def say_cost(began: float) -> str:
    """Describe the time elapsed since `began`, and the CPU seconds of this process and its ended descendants."""
    _bury_children()
    used = [resource.getrusage(who) for who in (resource.RUSAGE_SELF, resource.RUSAGE_CHILDREN)]
    user, system = sum(one.ru_utime for one in used), sum(one.ru_stime for one in used)
    return (
        f"{time.monotonic() - began:.0f} s elapsed; {user + system:.0f} CPU seconds in all processes "
        f"({user:.0f} user, {system:.0f} system)"
    )


def _bury_children() -> None:
    """Take the exit codes of ended children: only then their time is added to ours."""
    try:
        while os.waitpid(-1, os.WNOHANG)[0]:
            pass
    except ChildProcessError:
        return
