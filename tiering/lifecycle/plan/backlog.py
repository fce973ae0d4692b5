"""Limit how many due moves one flow run handles, so that its memory and duration do not grow with the backlog."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

from tiering.model import Move, Transition

PASS_UNITS_MAX = 1000
SHORT_PASS_UNITS = 16
SHORT_PASS_BYTES = 128 << 20
"""The size of a pass in a run with a time limit. It takes seconds, unless a single time range is larger."""

_UNCOUNTED = (Transition.MERGE, Transition.EXPIRE)
"""The kinds of move that do not count against a run's size limit.

Merges are exempt because late rows may never stop arriving, and would use up every run. Expiries copy nothing, and must
be reviewed together.
"""


@dataclass(frozen=True, slots=True)
class PassBudget:
    """How many more bytes and time ranges the current batch of moves may include. If `size_bytes` is None, there is no
    limit.
    """

    size_bytes: int | None
    unit_count: int = PASS_UNITS_MAX

    def shortened(self) -> PassBudget:
        """Return the budget for a run with a time limit, which can only stop between two passes."""
        return PassBudget(min(self.size_bytes or SHORT_PASS_BYTES, SHORT_PASS_BYTES), SHORT_PASS_UNITS)

    def after(self, move: Move) -> PassBudget:
        """Return the budget that remains after a move."""
        if self.size_bytes is None or move.transition in _UNCOUNTED:
            return self
        return PassBudget(self.size_bytes - move.size_bytes, self.unit_count - 1)

    def take(self, moves: Sequence[Move]) -> tuple[Move, ...]:
        """Return the leading moves that fit into the remaining limit.

        The move that exceeds the limit is included, so that even a time range larger than the whole limit is eventually
        moved.
        """
        budget = self
        for count, move in enumerate(moves):
            if budget.size_bytes is not None and min(budget.size_bytes, budget.unit_count) <= 0:
                return tuple(moves[:count])
            budget = budget.after(move)
        return tuple(moves)
