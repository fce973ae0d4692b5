"""The steps of a move, and the grouping of a plan's units into groups that take them together."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from enum import StrEnum

from tiering.model import Move, Unit


class Step(StrEnum):
    """The steps of a move, in order."""

    SEAL = "seal"
    CHECK = "check"
    COPY = "copy"
    VERIFY = "verify"
    COMMIT = "commit"


UNITS_MAX = 40
ROWS_MAX = 400_000
BYTES_MAX = 128 << 20
"""A group within these limits finishes each step in seconds, so progress is visible and a crash loses little work."""

SHARED_FROM = 8
"""Groups are not made smaller than this just to fill the lanes: the extra task runs would cost more than they save."""


def group_moves(moves: Sequence[Move], lanes: int) -> list[tuple[Move, ...]]:
    """Split one dataset's moves into groups of consecutive units. A large unit forms a group by itself.

    `lanes` is the number of groups that run in parallel. Each lane gets a group if there are enough units.
    """
    units_max = min(UNITS_MAX, max(SHARED_FROM, -(-len(moves) // lanes)))
    groups: list[tuple[Move, ...]] = []
    rows = size = 0
    for move in moves:
        rows, size = rows + move.row_count, size + move.size_bytes
        if groups and len(groups[-1]) < units_max and rows <= ROWS_MAX and size <= BYTES_MAX:
            groups[-1] += (move,)
        else:
            groups.append((move,))
            rows, size = move.row_count, move.size_bytes
    return groups


def name_units(units: Iterable[Unit]) -> str:
    """Name ordered units of one dataset: `market_bars/2024-01-03`, or their count with the first and the last."""
    first, *others = units
    if not others:
        return first.name
    begins = [unit.name.partition("/")[2] for unit in (first, others[-1])]
    return f"{1 + len(others)} units of {first.dataset}, {' … '.join(begins)}"
