"""Decide which partitions of a hot table a query must check for duplicates, so that each row is seen once.

The partitions are classified by whether their rows may also exist in the warm or cold tier.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from datetime import datetime

from tiering.model import Unit
from tiering.policy.spans import merge_ranges, overlaps_any


@dataclass(frozen=True, slots=True)
class PartitionRange:
    """The name of a PostgreSQL partition, and the time range `[begin, end)` that it covers."""

    name: str
    begin: datetime
    end: datetime


@dataclass(frozen=True, slots=True)
class PartitionChoice:
    """The partitions that a query reads, classified by whether their rows may also exist in another tier.

    Each partition is in exactly one list.

    Attributes:
        late: Partitions of the hot table for a time range that has been or is being moved, for example because the
            application recreated them. Their rows replace any moved versions.
        hot: Partitions that hold the only copy of their rows.
        moved: Partitions that were moved just after the hot database's snapshot was taken. They are read like `sealed`.
        sealed: Read-only partitions that are being moved. Their rows replace any copies in another tier.
        departed_until: The end of the latest time range that has been or is being moved. Later rows have only one copy.
        attached_begins: The start time of each partition in `hot` and `moved`.
    """

    late: list[str]
    hot: list[str]
    moved: list[str]
    sealed: list[str]
    departed_until: datetime | None
    attached_begins: list[datetime]


def choose_partitions(
    attached: Sequence[PartitionRange],
    sealed: Sequence[PartitionRange],
    moved_units: Iterable[Unit],
    may_match: Callable[[datetime, datetime], bool],
    *,
    is_owners_table: bool,
) -> PartitionChoice:
    """Classify a hot table's partitions by whether their rows may also exist in the warm or cold tier.

    `attached` are the table's current partitions, and `sealed` are the partitions that are being moved. `may_match`
    returns whether a time range can contain rows that the query needs.
    """
    moved_ranges = merge_ranges((unit.begin, unit.end) for unit in moved_units)
    sealed_ranges = merge_ranges((partition.begin, partition.end) for partition in sealed)
    departed_ranges = merge_ranges([*moved_ranges, *sealed_ranges])
    late = []
    hot = []
    moved = []
    attached_begins = []
    for partition in attached:
        if overlaps_any(partition.begin, partition.end, departed_ranges if is_owners_table else sealed_ranges):
            late.append(partition.name)
        elif may_match(partition.begin, partition.end):
            attached_begins.append(partition.begin)
            if overlaps_any(partition.begin, partition.end, moved_ranges):
                moved.append(partition.name)
            else:
                hot.append(partition.name)
    matching_sealed = [partition.name for partition in sealed if may_match(partition.begin, partition.end)]
    departed_until = max((end for _, end in departed_ranges), default=None)
    return PartitionChoice(late, hot, moved, matching_sealed, departed_until, attached_begins)
