"""Count function calls, to compare an action at two sizes without depending on the machine's speed."""

from __future__ import annotations

import cProfile
from collections.abc import Callable
from types import CodeType


def calls(action: Callable[[], object], name: str = "") -> int:
    """Return how many functions an action calls in this thread; with `name`, only those of exactly that name."""
    profile = cProfile.Profile()
    profile.runcall(action)
    return sum(entry.callcount for entry in profile.getstats() if name in ("", _name_of(entry.code)))


def _name_of(code: CodeType | str) -> str:
    """Return a function's name. The profiler describes a built-in as `<built-in method builtins.any>`."""
    return code.removesuffix(">").rpartition(" ")[2] if isinstance(code, str) else code.co_name
