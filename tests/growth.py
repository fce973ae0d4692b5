"""Count function calls, to compare an action at two sizes without depending on the machine's speed."""

from __future__ import annotations

import cProfile
from collections.abc import Callable


def calls(action: Callable[[], object], name: str = "") -> int:
    """Return how many functions an action calls in this thread; only those whose name or description has `name`."""
    profile = cProfile.Profile()
    profile.runcall(action)
    return sum(entry.callcount for entry in profile.getstats() if name in getattr(entry.code, "co_name", entry.code))
