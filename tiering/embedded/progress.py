"""Wait for as long as something moves: no verdict by the clock.

The same work takes any number of seconds on a slow, a busy or a paused machine. So a wait is in vain only when what
is waited for neither works nor leaves a sign for a while, or has worked far more than it ever needs.
Does not: know what is waited for; the caller looks at that himself, and at whether the process still lives.
"""

from __future__ import annotations

import os
import threading
import time
from collections.abc import Callable, Iterable
from contextlib import suppress

import psutil

IDLE_SECONDS_MAX = 60.0
WORK_SECONDS_MAX = 600.0
LOOK_SECONDS = 1.0
"""Inspecting processes costs milliseconds: not at every turn of a loop."""

PAUSE_SECONDS, PAUSE_SECONDS_MAX, PAUSE_GROWTH = 0.03, 0.5, 1.05
"""Asking makes who is asked work as well: it becomes rarer, or a server that hangs would look busy."""

WORK_WEIGHT = 2.0
"""A second of work makes up for so many idle ones: servers that only tick use less than a third of a processor."""


def _no_signs() -> None:
    """Leave it to the processes' work."""


class Progress:
    """Tells whether waiting on makes sense: `while not test(): if progress.stalled(): …; progress.pause()`.

    Args:
        pids: of the processes that work on what is waited for; their descendants are watched as well.
        signs: reads what changes as the work goes on: sizes of files, a state, a count.
        idle_seconds_max: how long nothing may move. Counted in short looks, so that a pause of the machine is none.
        work_seconds_max: how many processor seconds the work may take.
    """

    def __init__(
        self,
        pids: Callable[[], Iterable[int]],
        signs: Callable[[], object] = _no_signs,
        idle_seconds_max: float = IDLE_SECONDS_MAX,
        work_seconds_max: float = WORK_SECONDS_MAX,
    ) -> None:
        self._pids, self._read_signs = pids, signs
        self._idle_seconds_max, self._work_seconds_max = idle_seconds_max, work_seconds_max
        self._idle_seconds = self._work_seconds = 0.0
        self._looked_at, self._pause_seconds = time.monotonic(), PAUSE_SECONDS
        # Read at the first look, which most waits never come to.
        self._signs: object = None
        self._used_seconds: float | None = None

    def pause(self) -> None:
        """Sleep between two looks at what is waited for, a little longer each time."""
        time.sleep(self._pause_seconds)
        self._pause_seconds = min(self._pause_seconds * PAUSE_GROWTH, PAUSE_SECONDS_MAX)

    def stalled(self) -> str:
        """Say why nothing will come of it any more; empty while something moves."""
        now = time.monotonic()
        if now - self._looked_at < LOOK_SECONDS:
            return ""
        elapsed = min(now - self._looked_at, 2 * LOOK_SECONDS)
        used_seconds, is_busy = measure_work(self._pids())
        # Less than before: a child ended whose parent had ended, and took its count with it.
        worked = 0.0 if self._used_seconds is None else max(0.0, used_seconds - self._used_seconds)
        signs = self._read_signs()
        if signs != self._signs:
            self._idle_seconds = 0.0
        else:
            weight = WORK_WEIGHT * (elapsed if is_busy else min(worked, elapsed))
            self._idle_seconds = max(0.0, self._idle_seconds + elapsed - weight)
        self._work_seconds += worked
        self._looked_at, self._used_seconds, self._signs = now, used_seconds, signs
        if self._idle_seconds > self._idle_seconds_max:
            return f"nothing has moved for {self._idle_seconds_max:.0f} s"
        if self._work_seconds > self._work_seconds_max:
            return f"{self._work_seconds_max:.0f} s of processor time were not enough"
        return ""


def measure_work(pids: Iterable[int]) -> tuple[float, bool]:
    """Measure the CPU seconds that processes and their descendants have used, except the calling thread's.

    Returns:
        The seconds, and whether a thread is runnable or waits for its disk: on an overloaded machine, slow work is
        still work. Only Linux reports thread states and the CPU seconds of children that have ended.
    """
    family: dict[int, psutil.Process] = {}
    for pid in pids:
        if pid not in family:
            family |= {process.pid: process for process in list_family(pid)}
    seconds = -time.thread_time() if os.getpid() in family else 0.0
    for process in family.values():
        with suppress(psutil.Error):
            used = process.cpu_times()
            seconds += used.user + used.system + used.children_user + used.children_system
    return max(0.0, seconds), any(map(_is_busy, family))


def list_family(pid: int) -> list[psutil.Process]:
    """List a process and its descendants, parents before their children; empty if there is no such process."""
    try:
        root = psutil.Process(pid)
        return [root, *root.children(recursive=True)]
    except psutil.NoSuchProcess:
        return []
    except psutil.AccessDenied:
        # children() gives up at the first process that it may not inspect, as with /proc mounted hidepid=1.
        visible = list(psutil.process_iter(["ppid"]))
        family = [process for process in visible if process.pid == pid]
        for parent in family:
            family += [child for child in visible if child.info["ppid"] == parent.pid and child not in family]
        return family


def read_stat(entry: str) -> list[str]:
    """Read the fields of Linux's /proc/ENTRY/stat from the state on; empty if it is gone or may not be read."""
    with suppress(OSError), open(f"/proc/{entry}/stat", "rb", buffering=0) as file:
        return file.read().rpartition(b")")[2].decode().split()
    return []


def _is_busy(pid: int) -> bool:
    """Return whether a thread other than the caller is runnable or in disk wait. psutil has no thread states."""
    with suppress(OSError):
        threads = set(os.listdir(f"/proc/{pid}/task")) - {str(threading.get_native_id())}
        return any(read_stat(f"{pid}/task/{thread}")[:1] in (["R"], ["D"]) for thread in threads)
    return False
