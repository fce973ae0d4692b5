"""Detect that a process being waited for is stuck, by watching its progress instead of using a fixed timeout.

The same work can take any amount of time on a slow, busy or suspended machine. A wait therefore fails in only two
cases. Either the processes have used no CPU and shown no other sign of progress for a while, or they have used far more
CPU since the last sign of progress than the work could need.

The caller must itself check whether the awaited condition is met, and whether the process is still alive.
"""

from __future__ import annotations

import os
import re
import threading
import time
from collections.abc import Callable, Iterable
from contextlib import suppress

import psutil

IDLE_SECONDS_MAX = 60.0
WORK_SECONDS_MAX = 600.0
POLL_SECONDS = 1.0
"""The minimum interval, in seconds, between two inspections of the processes. Each takes a few milliseconds."""

PAUSE_SECONDS = 0.03
PAUSE_SECONDS_MAX = 0.5
PAUSE_GROWTH = 1.05
"""The factor by which the pause between probes grows. Probes make a server work, so frequent ones would hide a hang."""

WORK_WEIGHT = 2.0
"""How many seconds of accumulated idle time one CPU second of work offsets.

An idle server's timers use less than a third of a core.
"""

_REPLAY_TITLE = re.compile(r"postgres: .*startup .*([0-9A-F]{24})")


class WaitProgress:
    """Waits for processes to reach some condition, and detects when they stop making progress.

    Call `wait`, or call `stall_reason` and `pause` in a loop.

    Args:
        pids: returns the processes that do the work; their descendants are included.
        markers: returns a value that changes as the work advances, such as a file size or a count.
        idle_seconds_max: the limit on time without progress. The time is added up poll by poll, so time during which
            the machine is suspended does not count.
        work_seconds_max: the limit on the CPU seconds of the work since the markers last changed.
    """

    def __init__(
        self,
        pids: Callable[[], Iterable[int]],
        markers: Callable[[], object] = lambda: None,
        idle_seconds_max: float = IDLE_SECONDS_MAX,
        work_seconds_max: float = WORK_SECONDS_MAX,
    ) -> None:
        self._pids = pids
        self._read_markers = markers
        self._idle_seconds_max = idle_seconds_max
        self._work_seconds_max = work_seconds_max
        self._idle_seconds = self._work_seconds = 0.0
        self._polled_at = time.monotonic()
        self._pause_seconds = PAUSE_SECONDS
        # Set by the first poll; most waits are over before it.
        self._markers: object = None
        self._used_seconds: float | None = None

    def wait(self, is_done: Callable[[], object]) -> str:
        """Wait for a condition; return an empty string once it holds, or the reason why the wait has stalled."""
        while not is_done():
            if cause := self.stall_reason():
                return cause
            self.pause()
        return ""

    def pause(self) -> None:
        """Sleep between two checks of the condition, a little longer each time."""
        time.sleep(self._pause_seconds)
        self._pause_seconds = min(self._pause_seconds * PAUSE_GROWTH, PAUSE_SECONDS_MAX)

    def stall_reason(self) -> str:
        """Return the reason why the wait has stalled, or an empty string while there is progress."""
        now = time.monotonic()
        if now - self._polled_at < POLL_SECONDS:
            return ""
        elapsed = min(now - self._polled_at, 2 * POLL_SECONDS)
        used_seconds, is_busy = measure_work(self._pids())
        # The total drops when an orphaned child exits, because no parent inherits its CPU time.
        work_seconds = 0.0 if self._used_seconds is None else max(0.0, used_seconds - self._used_seconds)
        markers = self._read_markers()
        self._work_seconds += work_seconds
        if markers != self._markers:
            self._work_seconds = 0.0
            self._idle_seconds = 0.0
        else:
            weight = WORK_WEIGHT * (elapsed if is_busy else min(work_seconds, elapsed))
            self._idle_seconds = max(0.0, self._idle_seconds + elapsed - weight)
        self._polled_at = now
        self._used_seconds = used_seconds
        self._markers = markers
        if self._idle_seconds > self._idle_seconds_max:
            return f"there was no progress for {self._idle_seconds_max:.0f} s"
        if self._work_seconds > self._work_seconds_max:
            return f"the work was not finished after {self._work_seconds_max:.0f} CPU seconds"
        return ""


def measure_work(pids: Iterable[int]) -> tuple[float, bool]:
    """Measure the CPU seconds that processes and their descendants have used, except the calling thread's.

    Returns:
        The CPU seconds, and whether any thread is runnable or waiting for the disk. On an overloaded machine, such a
        thread counts as progress. Only Linux reports thread states and the CPU seconds of children that have exited.
    """
    tree: dict[int, psutil.Process] = {}
    for pid in pids:
        if pid not in tree:
            tree |= {process.pid: process for process in list_process_tree(pid)}
    seconds = -time.thread_time() if os.getpid() in tree else 0.0
    for process in tree.values():
        with suppress(psutil.Error):
            times = process.cpu_times()
            seconds += times.user + times.system + times.children_user + times.children_system
    return max(0.0, seconds), any(map(_is_busy, tree))


def list_replayed_segments(pids: Iterable[int]) -> list[str]:
    """List the WAL segments that these PostgreSQL servers are replaying.

    The segments are read from process titles, because the servers do not accept connections yet.
    """
    segments = []
    for pid in pids:
        for process in list_process_tree(pid):
            with suppress(psutil.Error):
                segments += _REPLAY_TITLE.findall(" ".join(process.cmdline()))
    return segments


def list_process_tree(pid: int) -> list[psutil.Process]:
    """List a process and its descendants, parents before their children; empty if there is no such process."""
    try:
        root = psutil.Process(pid)
        return [root, *root.children(recursive=True)]
    except psutil.NoSuchProcess:
        return []
    except psutil.AccessDenied:
        # children() gives up at the first process that it may not inspect, as with /proc mounted hidepid=1.
        processes = list(psutil.process_iter(["ppid"]))
        tree = [process for process in processes if process.pid == pid]
        for parent in tree:
            tree += [child for child in processes if child.info["ppid"] == parent.pid and child not in tree]
        return tree


def read_stat(entry: str) -> list[str]:
    """Return the fields of Linux's /proc/ENTRY/stat, starting at the process state. Empty if the file cannot be
    read.
    """
    with suppress(OSError), open(f"/proc/{entry}/stat", "rb", buffering=0) as file:
        return file.read().rpartition(b")")[2].decode().split()
    return []


def _is_busy(pid: int) -> bool:
    """Return whether a thread other than the caller is runnable or in disk wait. psutil has no thread states."""
    with suppress(OSError):
        threads = set(os.listdir(f"/proc/{pid}/task")) - {str(threading.get_native_id())}
        return any(read_stat(f"{pid}/task/{thread}")[:1] in (["R"], ["D"]) for thread in threads)
    return False
