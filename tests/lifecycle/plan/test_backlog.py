"""The size of a pass through a backlog."""

from datetime import UTC, datetime, timedelta

import pytest

from tiering.lifecycle.plan.backlog import PassBudget
from tiering.model import Move, Transition, Unit

DAYS = [datetime(2016, 1, 1, tzinfo=UTC) + timedelta(days=number) for number in range(3650)]


@pytest.mark.parametrize(
    ("transition", "size_bytes", "count"),
    [
        (Transition.HOT_TO_WARM, 1, 1),
        (Transition.WARM_TO_COLD, 1000, 10),
        (Transition.HOT_TO_WARM, 10**9, 1000),
        (Transition.HOT_TO_WARM, None, 3650),
        (Transition.MERGE, 1, 3650),
        (Transition.EXPIRE, 1, 3650),
    ],
)
def test_a_pass_takes_the_oldest_of_ten_years(transition, size_bytes, count):
    moves = tuple(Move(Unit("events", day, day + timedelta(days=1)), transition, 1, 100) for day in DAYS)
    assert PassBudget(size_bytes).take(moves) == moves[:count]
