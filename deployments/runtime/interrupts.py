"""Interrupt handling for commands that start servers: exit at the first Ctrl-C, and leave no server running.

This module has few imports, so that the signal handlers are installed within a second of the command's start.
"""

from __future__ import annotations

import ctypes
import os
import signal
import sys
from typing import NoReturn

PR_SET_CHILD_SUBREAPER = 36
GRACE_SECONDS = 5.0
SIGNALS = (signal.SIGINT, signal.SIGTERM, signal.SIGHUP)


def install_handlers() -> None:
    """Raise KeyboardInterrupt on SIGINT, SIGTERM and SIGHUP, and become the parent of orphaned descendants."""
    for number in SIGNALS:
        signal.signal(number, _interrupt)
    if sys.platform == "linux":
        ctypes.CDLL(None).prctl(PR_SET_CHILD_SUBREAPER, 1, 0, 0, 0)


def _interrupt(number: int, frame: object) -> NoReturn:
    ignore_interrupts()
    raise KeyboardInterrupt


def ignore_interrupts() -> None:
    """Ignore further interrupts, so that a second Ctrl-C cannot abort the shutdown of the servers."""
    for number in SIGNALS:
        signal.signal(number, lambda number, frame: None)  # children would inherit SIG_IGN, and ignore SIGTERM


def stop_children() -> None:
    """Stop all descendants of this process, including any that were started but not yet recorded."""
    from tiering.embedded import find_descendants, stop_process

    for process in find_descendants(os.getpid()):
        stop_process(process, signal.SIGTERM, GRACE_SECONDS)
