"""Backfill planning: the next move from each state, and which units are rejected."""

from __future__ import annotations

from datetime import UTC, datetime
from typing import Any

import pytest

from tests.support.builders import dataset, residence, unit
from tiering import errors
from tiering.lifecycle.plan.backfill import plan_backfill, require_due_for_lake
from tiering.model import State, Tier, Transition

NOW = datetime(2026, 6, 20, 12, tzinfo=UTC)
BARS = dataset()
DAY = unit("2020-01-02")


@pytest.mark.parametrize(
    ("tier", "more", "step"),
    [
        (Tier.HOT, {}, Transition.HOT_TO_WARM),
        (Tier.WARM, {}, Transition.WARM_TO_COLD),
        (Tier.WARM, {"late_count": 3}, Transition.MERGE),
        (Tier.COLD, {"late_count": 3}, Transition.MERGE),
        (Tier.COLD, {}, None),
        (Tier.WARM, {"move_state": State.SEALED, "move_transition": Transition.COMPRESS}, Transition.COMPRESS),
    ],
)
def test_next_move_from_every_state(tier: Tier, more: dict[str, Any], step: Transition | None) -> None:
    home = residence(DAY, tier, **more)
    plan = plan_backfill(BARS, [home, residence("2020-01-03")], [DAY], NOW, is_first=False)
    assert [move.transition for move in plan.moves] == ([step] if step else [])
    assert [move.unit.generation for move in plan.moves if move.transition is Transition.MERGE] == [2] * (
        step is Transition.MERGE
    )
    # Before the rows are written, only open moves and late rows are planned.
    first = plan_backfill(BARS, [home], [DAY], NOW, is_first=True)
    assert bool(first.moves) == bool(more)


@pytest.mark.parametrize(
    ("more", "problem"),
    [
        ({"quarantine": "prices"}, errors.VerificationError),
        ({"move_transition": Transition.EXPIRE, "move_state": State.SEALED}, errors.PermanentError),
        ({"overlaps": "market_bars/2020"}, errors.PermanentError),
    ],
)
def test_blocked_units_are_rejected_with_the_reason(more: dict[str, Any], problem: type[errors.TieringError]) -> None:
    with pytest.raises(problem):
        plan_backfill(BARS, [residence(DAY, Tier.WARM, **more)], [DAY], NOW, is_first=False)


def test_only_units_due_for_the_lake_are_accepted() -> None:
    require_due_for_lake(BARS, [DAY], NOW)
    for refused, units, problem in (
        (BARS, [DAY, unit("2026-06-01")], "is not due for the lake until"),
        (dataset(hot="mongodb", warm="mongodb"), [DAY], "is not a table that moves to the lake"),
        (dataset(state="state"), [DAY], "is not a table that moves to the lake"),
        (dataset(wait_for_backup=True), [DAY], "wait for a backup"),
    ):
        with pytest.raises(errors.PermanentError, match=problem):
            require_due_for_lake(refused, units, NOW)
