"""The way of old units into the lake: each step from wherever a unit is, and what is refused."""

from __future__ import annotations

from datetime import UTC, datetime
from typing import Any

import pytest

from tests.builders import dataset, residence, unit
from tiering import errors
from tiering.lifecycle.plan.backfill import demand_old, plan_backfill
from tiering.model import State, Tier, Transition

NOW = datetime(2026, 6, 20, 12, tzinfo=UTC)
BARS, DAY = dataset(), unit("2020-01-02")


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
def test_the_next_step_from_anywhere(tier: Tier, more: dict[str, Any], step: Transition | None) -> None:
    home = residence(DAY, tier, **more)
    plan = plan_backfill(BARS, [home, residence("2020-01-03")], [DAY], NOW, is_first=False)
    assert [move.transition for move in plan.moves] == ([step] if step else [])
    assert [move.unit.generation for move in plan.moves if move.transition is Transition.MERGE] == [2] * (
        step is Transition.MERGE
    )
    # Before rows are written, only what stands between two tables is brought to its end.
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
def test_what_stands_in_the_way_is_said(more: dict[str, Any], problem: type[errors.TieringError]) -> None:
    with pytest.raises(problem):
        plan_backfill(BARS, [residence(DAY, Tier.WARM, **more)], [DAY], NOW, is_first=False)


def test_who_may_go_to_the_lake() -> None:
    demand_old(BARS, [DAY], NOW)
    for refused, units, problem in (
        (BARS, [DAY, unit("2026-06-01")], "belongs into the lake from"),
        (dataset(hot="mongodb", warm="mongodb"), [DAY], "never go to the lake as a table"),
        (dataset(state="state"), [DAY], "never go to the lake as a table"),
        (dataset(wait_for_backup=True), [DAY], "wait for a backup"),
    ):
        with pytest.raises(errors.PermanentError, match=problem):
            demand_old(refused, units, NOW)
