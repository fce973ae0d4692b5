"""Wait for a condition, or for a program to exit.

There is no wall-clock timeout, because everything takes longer on a slow or busy machine. A wait fails when this
process and its descendants make no more progress (tiering/embedded/progress.py).
"""

from __future__ import annotations

import asyncio
import os
import subprocess
from collections.abc import Awaitable, Callable, Mapping, Sequence
from pathlib import Path
from typing import Any

from tiering.embedded.progress import POLL_SECONDS, WORK_SECONDS_MAX, WaitProgress

LOOP_SECONDS = 0.01
IDLE_SECONDS_MAX = 120.0
"""Longer than a minute, the longest interval of any timer that a test may wait for."""


def _progress(work_seconds_max: float = WORK_SECONDS_MAX) -> WaitProgress:
    return WaitProgress(lambda: [os.getpid()], idle_seconds_max=IDLE_SECONDS_MAX, work_seconds_max=work_seconds_max)


def wait_until[T](test: Callable[[], T], what: str = "", work_seconds_max: float = WORK_SECONDS_MAX) -> T:
    """Poll until `test()` is true and return its value; fail on a stall or after `work_seconds_max` CPU seconds."""
    progress = _progress(work_seconds_max)
    while not (found := test()):
        cause = progress.stall_reason()
        assert not cause, f"{cause}, and still not so: {what or test}"
        progress.pause()
    return found


async def eventually(test: Callable[[], object]) -> None:
    """Let the loop run until `test()` is true."""
    progress = _progress()
    while not test():
        cause = progress.stall_reason()
        assert not cause, f"{cause}, and still not so: {test}"
        await asyncio.sleep(LOOP_SECONDS)


async def finish[T](work: Awaitable[T]) -> T:
    """Await something, and fail with a message if it hangs."""
    task = asyncio.ensure_future(work)
    progress = _progress()
    while not (await asyncio.wait([task], timeout=POLL_SECONDS))[0]:
        # Poll from another thread: the polling thread's CPU time is not counted as progress, but the loop's is.
        if cause := await asyncio.to_thread(progress.stall_reason):
            task.cancel()
            await asyncio.wait([task])
            raise AssertionError(f"{cause}, and it has not ended: {work}")
    return task.result()


def run_program(
    arguments: Sequence[str | Path], directory: Path | None = None, environment: Mapping[str, str] | None = None
) -> subprocess.CompletedProcess[str]:
    """Run a program to its end, whatever its exit code; AssertionError when it hangs."""
    options: dict[str, Any] = {"cwd": directory, "env": environment, "text": True}
    with subprocess.Popen(arguments, stdout=subprocess.PIPE, stderr=subprocess.PIPE, **options) as program:
        progress = WaitProgress(lambda: [program.pid])
        while True:
            try:
                out, err = program.communicate(timeout=POLL_SECONDS)
            except subprocess.TimeoutExpired:
                if cause := progress.stall_reason():
                    program.kill()
                    raise AssertionError(f"{cause}, and it has not ended: {arguments}") from None
            else:
                return subprocess.CompletedProcess(arguments, program.returncode, out, err)
