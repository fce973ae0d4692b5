"""Compaction planning: consecutive small files of one partition, up to the target size, and none twice."""

from __future__ import annotations

from datetime import UTC, datetime, timedelta

import pytest

from tiering.lifecycle.plan.compact import CompactionPart, compacted_key, plan_groups
from tiering.model import Unit

START = datetime(2024, 1, 29, tzinfo=UTC)


def days(count: int, size: int = 10) -> list[CompactionPart]:
    begins = [START + timedelta(days=at) for at in range(count)]
    return [
        CompactionPart(Unit("bars", b, b + timedelta(days=1)), f"s3://lake/{at}", size, 5)
        for at, b in enumerate(begins)
    ]


@pytest.mark.parametrize(("partition", "sizes"), [("month", [3, 3]), ("day", []), ("year", [6]), ("", [6])])
def test_groups_stay_within_a_partition(partition: str, sizes: list[int]) -> None:
    assert [len(group.parts) for group in plan_groups(days(6), partition, [])] == sizes


def test_groups_end_at_the_target_size() -> None:
    assert [len(group.parts) for group in plan_groups(days(7), "", [], target_bytes=30)] == [3, 3]


def test_large_files_and_lone_ones_are_left_alone() -> None:
    parts = days(4)
    parts[1] = CompactionPart(parts[1].unit, parts[1].location, 100, 5)
    [group] = plan_groups(parts, "", [], small_bytes=100)
    assert [part.location for part in group.parts] == ["s3://lake/0", "s3://lake/2", "s3://lake/3"]
    assert plan_groups(parts[:2], "", [], small_bytes=100) == ()


def test_compacted_group_is_skipped_until_a_part_changes() -> None:
    parts = days(3)
    joined = [[part.location for part in parts]]
    assert plan_groups(parts, "month", joined) == ()
    parts[1] = CompactionPart(parts[1].unit, "s3://lake/1-g2", 10, 6)
    assert len(plan_groups(parts, "month", joined)) == 1


def test_compacted_file_is_named_by_its_range_and_hash() -> None:
    [group] = plan_groups(days(3), "month", [])
    assert compacted_key(group, "0123456789abcdef0123") == "lake/bars/joined/20240129-20240131-0123456789abcdef.parquet"
    assert (group.begin, group.end) == (START, START + timedelta(days=3))


def test_files_without_a_default_are_rewritten_alone_or_again() -> None:
    parts = days(3)
    first = parts[0].location
    together = [[part.location for part in parts]]
    assert [group.parts for group in plan_groups(parts, "month", [], {first}, small_bytes=1)] == [(parts[0],)]
    assert [len(group.parts) for group in plan_groups(parts, "month", together, {first})] == [3]
