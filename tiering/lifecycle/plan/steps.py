"""The steps of a move, and which of a plan's units take them together.

Does not: know how a step is taken (lifecycle/steps.py).
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from enum import StrEnum

from tiering.model import Move, Unit


class Step(StrEnum):
    """What is done with a move, in this order; the checkpoint stands between the fence and the copy."""

    SEAL = "seal"
    CHECK = "check"
    COPY = "copy"
    VERIFY = "verify"
    COMMIT = "commit"


UNITS_MAX = 40
ROWS_MAX = 400_000
BYTES_MAX = 128 << 20
"""A group that is no larger ends each of its steps in a few seconds: progress shows, and little is left half done."""

SHARED_FROM = 8
"""Fewer units than this for each lane are not worth the task runs of a group of their own."""


def group_moves(moves: Sequence[Move], lanes: int) -> list[tuple[Move, ...]]:
    """Cut a plan into groups of neighbours, in its order; a unit that is large enough by itself stays alone.

    Args:
        moves: of one dataset.
        lanes: how many groups are worked on at once: each is given something to do, where there is enough.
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
    """Name units of one dataset, in their order: `market_bars/2024-01-03`, or how many, and from which to which."""
    first, *others = units
    if not others:
        return first.name
    begins = [unit.name.partition("/")[2] for unit in (first, others[-1])]
    return f"{1 + len(others)} units of {first.dataset}, {' … '.join(begins)}"
