"""Wait for a condition, with a deadline."""

from __future__ import annotations

import time
from collections.abc import Callable
from typing import TypeVar

T = TypeVar("T")


def wait_while(pending: Callable[[], T], seconds: float, pause_seconds: float, *, extends_on_change: bool = False) -> T:
    """Poll until nothing is pending, or the time is up.

    Args:
        pending: returns what is still awaited, such as a reason or True. It is called at least once.
        seconds: the time limit.
        pause_seconds: the pause between two calls.
        extends_on_change: a different result is progress, and restarts the time limit.

    Returns:
        The last result of `pending`, which is true only after a timeout.
    """
    deadline = time.monotonic() + seconds
    previous: T | None = None
    while current := pending():
        if extends_on_change and current != previous:
            previous = current
            deadline = time.monotonic() + seconds
        elif time.monotonic() >= deadline:
            break
        time.sleep(pause_seconds)
    return current
