"""Which partitions a query reads, and as what."""

from datetime import UTC, datetime

from tiering.model import Unit
from tiering.query.plan.partitions import PartitionChoice, PartitionRange, choose_partitions


def day(number):
    return datetime(2024, 1, number, tzinfo=UTC)


def choose(first_day, is_owners_table):
    """Days 1 to 3 have an attached partition, although day 1 has moved and day 2 is sealed."""
    attached = [PartitionRange(f"p{number}", day(number), day(number + 1)) for number in (1, 2, 3)]
    sealed = [PartitionRange("s2", day(2), day(3))]
    moved = [Unit("bars", day(1), day(2))]
    return choose_partitions(
        attached, sealed, moved, lambda _, end: end > day(first_day), is_owners_table=is_owners_table
    )


def test_partition_that_moved_between_the_snapshots_is_not_read_as_the_only_copy():
    assert choose(1, False) == PartitionChoice(["p2"], ["p3"], ["p1"], ["s2"], day(3), [day(1), day(3)])


def test_partitions_outside_the_query_are_left_out():
    assert choose(3, False) == PartitionChoice(["p2"], ["p3"], [], [], day(3), [day(3)])


def test_partitions_that_the_owner_created_again_hold_late_rows():
    assert choose(3, True) == PartitionChoice(["p1", "p2"], ["p3"], [], [], day(3), [day(3)])
