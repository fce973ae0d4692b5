"""Grouping a plan's units, and naming the groups."""

from __future__ import annotations

from datetime import UTC, datetime, timedelta

from hypothesis import given
from hypothesis import strategies as st

from tiering.lifecycle.plan.steps import BYTES_MAX, ROWS_MAX, UNITS_MAX, group_moves, name_units
from tiering.model import Move, Transition, Unit

BEGIN = datetime(2024, 1, 3, tzinfo=UTC)


def move(day: int, rows: int = 10, size: int = 8192) -> Move:
    begin = BEGIN + timedelta(days=day)
    return Move(Unit("news", begin, begin + timedelta(days=1)), Transition.HOT_TO_WARM, rows, size)


amounts = st.tuples(st.integers(0, 2 * ROWS_MAX), st.integers(0, 2 * BYTES_MAX)) | st.just((10, 8192))


@given(st.lists(amounts, max_size=150), st.integers(1, 8))
def test_each_unit_is_in_one_group_in_order_and_no_group_is_too_large(sizes: list[tuple[int, int]], lanes: int) -> None:
    moves = [move(day, rows, size) for day, (rows, size) in enumerate(sizes)]
    groups = group_moves(moves, lanes)
    assert [one for group in groups for one in group] == moves
    for group in groups:
        assert 1 <= len(group) <= UNITS_MAX
        assert len(group) == 1 or sum(one.row_count for one in group) <= ROWS_MAX
        assert len(group) == 1 or sum(one.size_bytes for one in group) <= BYTES_MAX


def test_small_units_are_grouped_and_spread_over_the_lanes() -> None:
    assert [len(group) for group in group_moves([move(day) for day in range(80)], 2)] == [40, 40]
    assert [len(group) for group in group_moves([move(day) for day in range(20)], 2)] == [10, 10]
    assert [len(group) for group in group_moves([move(day) for day in range(5)], 2)] == [5]
    assert group_moves([], 2) == []


def test_large_unit_forms_its_own_group() -> None:
    moves = [move(0), move(1, rows=ROWS_MAX + 1), move(2), move(3), move(4, size=BYTES_MAX + 1)]
    assert [len(group) for group in group_moves(moves, 1)] == [1, 1, 2, 1]


def test_a_group_is_named_by_its_first_and_its_last_unit() -> None:
    units = [move(day).unit for day in range(24)]
    assert name_units(units) == "24 units of news, 2024-01-03 … 2024-01-26"
    assert name_units(units[:1]) == "news/2024-01-03"
    hours = [Unit("audit", BEGIN.replace(hour=hour), BEGIN.replace(hour=hour + 8)) for hour in (8, 0)]
    assert name_units(hours) == "2 units of audit, 2024-01-03T08 … 2024-01-03"
