"""Count function calls, to compare an action at two sizes without depending on the machine's speed."""

from __future__ import annotations

import sys
from collections.abc import Callable
from types import FrameType
from typing import Any


def calls(action: Callable[[], object], name: str = "") -> int:
    """Return how many functions an action calls in this thread; with `name`, only those of exactly that name."""
    count = 0

    def note_call(frame: FrameType, event: str, builtin: Any) -> None:
        nonlocal count
        if event == "call":
            count += name in ("", frame.f_code.co_name)
        elif event == "c_call":
            count += not name or name == f"{builtin.__module__}.{builtin.__name__}"

    sys.setprofile(note_call)  # cProfile would count the calls of every thread
    try:
        action()
    finally:
        sys.setprofile(None)
    return count
