"""Plan the moves that take backfilled units to the lake immediately, without waiting for a schedule.

A backfill never shortens an age: a unit that the policy still keeps out of the lake is rejected.
"""

from __future__ import annotations

from collections.abc import Collection, Sequence
from dataclasses import replace
from datetime import datetime

from tiering import errors
from tiering.lifecycle.plan.moves import OPEN
from tiering.model import Dataset, Form, Move, Plan, Residence, Tier, Transition, Unit
from tiering.policy.spans import due


def require_due_for_lake(dataset: Dataset, units: Collection[Unit], now: datetime) -> None:
    """Reject units that do not belong in the lake at `now`.

    Raises:
        PermanentError: the dataset is not a table that moves to the lake, or a unit is too young.
    """
    span, hint = dataset.policy.warm_to_cold, "Write them with mode='real_time' or 'analytical'."
    if dataset.form is not Form.TABLE or not dataset.is_tiered or span is None:
        raise errors.PermanentError("write", dataset.name, "it is not a table that moves to the lake", hint)
    if dataset.wait_for_backup:
        cause = "its units wait for a backup before they leave their store"
        raise errors.PermanentError("write", dataset.name, cause, f"{hint} The schedules take them to the lake.")
    young = [unit for unit in sorted(units) if due(unit.end, span) > now]
    if young:
        cause = f"{young[0].name} is not due for the lake until {due(young[0].end, span):%Y-%m-%d %H:%M}Z"
        raise errors.PermanentError("write", dataset.name, cause, hint)


def plan_backfill(
    dataset: Dataset, residences: Sequence[Residence], units: Collection[Unit], now: datetime, *, is_first: bool
) -> Plan:
    """Plan the next move of each unit that is not yet in the lake with all its rows.

    With `is_first`, before the rows are written, plan only the units that have an open move or late rows.

    Raises:
        PermanentError: a unit has expired, is expiring, or overlaps another.
        VerificationError: a unit is in quarantine.
    """
    begins = {unit.begin for unit in units}
    wanted = [home for home in residences if home.unit.begin in begins]
    if is_first:
        wanted = [home for home in wanted if home.quarantine or home.move_state in OPEN or home.late_count]
    moves = [move for home in wanted if (move := _next_move(home))]
    return Plan(dataset.name, now, now, tuple(moves), ())


def _next_move(home: Residence) -> Move | None:
    if home.quarantine:
        hint = f"Its rows are stored and visible. Fix the cause, then `tiering release {home.unit.name}`."
        raise errors.VerificationError("write", str(home.unit), f"in quarantine: {home.quarantine}", hint)
    if home.tier is Tier.EXPIRED or home.move_transition is Transition.EXPIRE:
        raise errors.PermanentError("write", str(home.unit), "its retention is over", "It no longer accepts rows.")
    if home.overlaps:
        hint = "See docs/runbooks/stuck-unit.md."
        raise errors.PermanentError("write", str(home.unit), f"its range overlaps {home.overlaps}", hint)
    if home.move_state in OPEN and home.move_transition is not None:
        return Move(home.unit, home.move_transition, home.row_count, home.size_bytes)
    if home.tier is Tier.HOT:
        return Move(home.unit, Transition.HOT_TO_WARM, home.row_count, home.size_bytes)
    if home.late_count:
        unit = replace(home.unit, generation=home.unit.generation + 1)
        return Move(unit, Transition.MERGE, home.row_count + home.late_count, home.size_bytes)
    return Move(home.unit, Transition.WARM_TO_COLD, home.row_count, home.size_bytes) if home.tier is Tier.WARM else None
