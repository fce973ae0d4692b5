"""Child processes for kill tests. They are forked after all imports, so that kills hit the work itself."""

from __future__ import annotations

import multiprocessing
import signal
import threading
from collections.abc import Callable
from typing import Any

from tqdm import tqdm

# A new interpreter would spend longer on imports than on the work, and most kills would hit the imports.
_FORKS = multiprocessing.get_context("forkserver")
_FORKS.set_forkserver_preload(["tests.support.preloaded"])

GO = "go"
DONE = "done"


def share_no_lock_with_forks() -> None:
    """Call this before the first checkpoint in a process whose forks are killed.

    Great Expectations creates a progress bar even if it shows none, and tqdm's lock is shared with all forks: a fork
    that dies while holding it blocks the others forever. tqdm's monitor thread could also hold it during a fork.
    """
    tqdm.set_lock(threading.RLock())
    tqdm.monitor_interval = 0


class Child:
    """A process that runs `work(line, *arguments)` and reports its progress through the pipe `line`."""

    def __init__(self, work: Callable[..., None], *arguments: Any) -> None:
        self._line, theirs = _FORKS.Pipe(duplex=False)
        self.process = _FORKS.Process(target=work, args=(theirs, *arguments))
        self.process.start()
        theirs.close()

    def hear(self) -> object:
        """Wait for its next message; None if it has exited."""
        try:
            return self._line.recv()
        except EOFError:
            return None

    def kill(self) -> None:
        """Send SIGKILL and wait for it to exit."""
        self.process.kill()
        self.process.join()


def kill_after(seconds: float, work: Callable[..., None], *arguments: Any) -> bool:
    """Start a child and kill it `seconds` after it sends `GO`; return whether it sent `DONE` first.

    Raises:
        AssertionError: it failed by itself, so nothing was killed.
    """
    child = Child(work, *arguments)
    assert child.hear() == GO
    timer = threading.Timer(seconds, child.process.kill)
    timer.start()
    is_done = child.hear() == DONE
    timer.cancel()
    timer.join()
    child.process.join()
    assert is_done or child.process.exitcode == -signal.SIGKILL, f"it ended by itself, with {child.process.exitcode}"
    return is_done
