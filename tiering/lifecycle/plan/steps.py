"""Define the steps of a move between tiers, and group small moves so that each step handles several at once."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from copy import copy
from datetime import datetime
from enum import StrEnum

from tiering.model import Move, Unit


class MoveStep(StrEnum):
    """The steps of moving rows, in order: make them read-only (seal), check their quality, copy, verify and commit."""

    SEAL = "seal"
    CHECK = "check"
    COPY = "copy"
    VERIFY = "verify"
    COMMIT = "commit"


UNITS_MAX = 40
ROWS_MAX = 400_000
BYTES_MAX = 128 << 20
"""The size limit for a group of moves, chosen so that each step takes seconds and a crash loses little work."""

UNITS_MIN = 8
"""The number of moves below which a group is not split for parallelism, because extra tasks would cost more than they
save.
"""


def group_moves(moves: Sequence[Move], lanes: int) -> list[tuple[Move, ...]]:
    """Split a dataset's moves into groups of consecutive time ranges. A large range forms a group by itself.

    `lanes` is the number of groups that run in parallel. There is at least one group per lane if there are enough
    moves.
    """
    units_per_lane = (len(moves) + lanes - 1) // lanes
    units_max = min(UNITS_MAX, max(UNITS_MIN, units_per_lane))
    groups: list[tuple[Move, ...]] = []
    group_rows = 0
    group_bytes = 0
    for move in moves:
        group_rows += move.row_count
        group_bytes += move.size_bytes
        if groups and len(groups[-1]) < units_max and group_rows <= ROWS_MAX and group_bytes <= BYTES_MAX:
            groups[-1] += (move,)
        else:
            groups.append((move,))
            group_rows = move.row_count
            group_bytes = move.size_bytes
    return groups


def name_units(units: Iterable[Unit]) -> str:
    """Return a short label for sorted time ranges: the name of a single range, or their count with the first and the
    last.
    """
    first, *others = units
    if not others:
        return first.name
    begins = [unit.name.partition("/")[2] for unit in (first, others[-1])]
    return f"{1 + len(others)} units of {first.dataset}, {' … '.join(begins)}"


class MoveGroup:
    """A group of moves that run each step together. Each step's Prefect task receives a group and returns the next one.

    This is not a dataclass, because Prefect would follow its fields and link any two tasks that share `now`.

    Attributes:
        units: The time ranges that go on to the next step, by move ID.
        now: The time from which the undo window is counted.
        owner: The run's name in locks and in the audit trail.
        name: A label for the remaining time ranges, or for the last ones if none remain.
        size: The number of time ranges at the start.
        failed: The error for each time range that failed in an earlier step.
        leased: A message for each time range that was skipped because another run is moving it.
    """

    def __init__(self, units: Mapping[int, Unit], now: datetime, owner: str) -> None:
        self.units = units
        self.now = now
        self.owner = owner
        self.name = name_units(units.values())
        self.size = len(units)
        self.dataset = next(iter(units.values())).dataset
        self.failed: Mapping[str, str] = {}
        self.leased: Mapping[str, str] = {}

    def after_step(
        self, remaining: Iterable[int], failed: Mapping[int, Exception], leased: Mapping[int, Exception]
    ) -> MoveGroup:
        """Return the group after a step: only the `remaining` moves go on."""
        group = copy(self)
        group.units = {move_id: self.units[move_id] for move_id in remaining}
        group.name = name_units(group.units.values()) if group.units else self.name
        group.failed = {**self.failed, **{str(self.units[move_id]): str(error) for move_id, error in failed.items()}}
        group.leased = {**self.leased, **{str(self.units[move_id]): str(error) for move_id, error in leased.items()}}
        return group


class StepFailed(Exception):
    """Raised when a step fails for some or all moves of a group. The moves in `group` continue to the next step."""

    def __init__(self, message: str, group: MoveGroup) -> None:
        # Pickle rebuilds an exception from its `args`, so both are needed to pass it between processes.
        super().__init__(message, group)
        self.group = group

    def __str__(self) -> str:
        return str(self.args[0])


def group_of(result: MoveGroup | StepFailed) -> MoveGroup:
    """Return the group of moves that continues after a step, whether the step succeeded or failed."""
    return result.group if isinstance(result, StepFailed) else result
