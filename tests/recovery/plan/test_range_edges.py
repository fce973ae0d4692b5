"""Decisions of the planner that the exhaustive test cannot see.

That test takes its backups between operations, and accepts any rows for a time range that is reported.
"""

from dataclasses import replace
from datetime import UTC, datetime

import pytest

from tiering.model.versions import Cause, Place, RangeHistory, Version
from tiering.recovery.plan.range_facts import Positions, RangeFacts, Step
from tiering.recovery.plan.ranges import plan_range

MOVED = Version(
    "moved",
    "",
    "orders",
    datetime(2024, 1, 1, tzinfo=UTC),
    datetime(2024, 2, 1, tzinfo=UTC),
    Cause.MOVE,
    Place.COLD,
    key="first.parquet",
    row_count=2,
    move_id=1,
    mark_number=1,
    number=1,
)


def after(parent, cause, place, key="", row_count=0):
    """The next version. Every operation writes one mark before its change and one after it."""
    number = parent.number + 1
    changed = replace(parent, token=f"version-{number}", parent=parent.token, cause=cause, place=place, key=key)
    return replace(changed, row_count=row_count, move_id=number, mark_number=parent.mark_number + 2, number=number)


@pytest.mark.parametrize(("hot_mark", "step"), [(3, Step.KEEP), (4, Step.TAKE_FILE)])
def test_a_database_has_seen_a_change_only_with_the_mark_that_follows_it(hot_mark, step):
    deleted = after(MOVED, Cause.DELETE, Place.COLD, "second.parquet", row_count=1)
    facts = RangeFacts(
        Positions(seen_below=hot_mark, is_complete=True),
        RangeHistory([MOVED, deleted]),
        recorded=frozenset({MOVED.token}),
        files=frozenset({MOVED.key, deleted.key}),
        unknown_files=((deleted.key, deleted.move_id),),
    )
    assert deleted.mark_number == 3
    assert plan_range(facts).step is step


def test_a_file_from_before_all_rows_were_deleted_never_stands_in_for_later_rows_that_are_lost():
    emptied = after(MOVED, Cause.DELETE, Place.EMPTY)
    refilled = after(emptied, Cause.MOVE, Place.WARM, row_count=1)
    facts = RangeFacts(
        Positions(seen_below=refilled.mark_number + 2, is_complete=True, is_rebuilding=True),
        RangeHistory([MOVED, emptied, refilled]),
        recorded=frozenset(),
        files=frozenset({MOVED.key}),
        unknown_files=((MOVED.key, MOVED.move_id),),
    )
    plan = plan_range(facts)
    assert plan.step is not Step.TAKE_FILE
    assert plan.doubt is not None
