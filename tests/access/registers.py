"""A linearizability checker for one register: Wing and Gong's search with Lowe's memoization.

A write that timed out may take effect at any time after it started, or never.
"""

from __future__ import annotations

from bisect import bisect_left
from dataclasses import dataclass, replace
from math import inf


@dataclass(frozen=True)
class Operation:
    """One call: its start, its end (inf if the outcome is unknown), and the value written or read."""

    began: float
    ended: float
    is_write: bool
    value: int | None


def explain(history: list[Operation], first: int | None = None) -> str:
    """Return why a history is not linearizable, with the operations around the violation; empty if it is."""
    if _fits(history, first):
        return ""
    # The violation starts at one instant: the history up to any earlier instant is still linearizable.
    ends = sorted(operation.ended for operation in history if operation.ended < inf)
    place = bisect_left(ends, True, key=lambda end: not _fits(_until(history, end), first))
    around = [o for o in sorted(history, key=lambda o: o.began) if o.ended > ends[max(0, place - 20)]]
    lines = [
        f"{o.began:.4f}..{o.ended:.4f} {'write' if o.is_write else 'read'} {o.value}"
        for o in around if o.began <= ends[min(place + 5, len(ends) - 1)]
    ]  # fmt: skip
    return f"no order fits what ended until {ends[place]:.4f}; around it:\n" + "\n".join(lines)


def _until(history: list[Operation], end: float) -> list[Operation]:
    """Return the history as known at an instant. A write that had not ended may have taken effect."""
    known = [o for o in history if o.began <= end and (o.is_write or o.ended <= end)]
    return [o if o.ended <= end else replace(o, ended=inf) for o in known]


def _fits(history: list[Operation], first: int | None) -> bool:
    """Return whether some order of the operations explains all reads."""
    todo = [o for o in sorted(history, key=lambda o: o.began) if o.is_write or o.ended < inf]
    seen: set[tuple[int, int | None]] = set()
    stack: list[tuple[int, int | None]] = [(0, first)]
    everything = sum(1 << i for i, o in enumerate(todo) if o.ended < inf)
    while stack:
        done, value = stack.pop()
        if done & everything == everything:
            return True
        # The next operation must have started before any remaining one ended.
        limit = min((o.ended for i, o in enumerate(todo) if not done >> i & 1), default=inf)
        for i, operation in enumerate(todo):
            if done >> i & 1 or operation.began > limit:
                continue
            if not operation.is_write and operation.value != value:
                continue
            state = (done | 1 << i, operation.value if operation.is_write else value)
            if state not in seen:
                seen.add(state)
                stack.append(state)
    return False
