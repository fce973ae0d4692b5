"""Wait for a condition, with a deadline."""

from __future__ import annotations

import time
from collections.abc import Callable


def wait_while[T](
    pending: Callable[[], T], seconds: float, pause_seconds: float, *, extends_on_change: bool = False
) -> T:
    """Call `pending` repeatedly until it returns a false value or the time limit is reached.

    Args:
        pending: Returns a true value, such as a reason, while waiting must continue. It is called at least once.
        seconds: The time limit.
        pause_seconds: The pause between two calls.
        extends_on_change: Whether to restart the time limit each time `pending` returns a different value.

    Returns:
        The last result of `pending`. A true value means that the time limit was reached.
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
