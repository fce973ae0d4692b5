"""Find the time range (unit) that a timestamp belongs to, even if existing ranges have irregular boundaries.

For example, an application's partitions may begin at local midnight, or the range length in the policy may have
changed.
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from datetime import datetime
from operator import itemgetter

from tiering.model import Span
from tiering.policy.spans import merge_ranges, overlaps_any, unit_bounds

Bounds = tuple[datetime, datetime]


@dataclass(frozen=True, slots=True)
class UnitGrid:
    """How a dataset's timeline is divided into the time ranges that are moved together.

    Existing ranges and partitions (`known`, sorted) keep their boundaries. All other time is divided into ranges of
    `length`.
    """

    length: Span
    known: tuple[Bounds, ...] = ()
    taken: tuple[Bounds, ...] = ()
    """The periods that moved time ranges or partitions already cover, sorted and with overlaps merged."""
    fills_gaps: bool = False
    """Whether a new time range may end early where an existing one begins. This is only allowed if it needs no
    partition.
    """

    @classmethod
    def of(cls, length: Span, moved_ranges: Iterable[Bounds], partitions: Iterable[Bounds] = ()) -> UnitGrid:
        """Build the division of a dataset's timeline from its moved time ranges and its partitions. Moved ranges win
        any overlap.
        """
        units = list(moved_ranges)
        partition_ranges = list(partitions)
        covered_ranges = merge_ranges(units)
        known_ranges = units + [bounds for bounds in partition_ranges if not overlaps_any(*bounds, covered_ranges)]
        return cls(length, tuple(sorted(known_ranges)), tuple(merge_ranges(covered_ranges + partition_ranges)))

    def unit_at(self, instant: datetime) -> Bounds:
        """Return the start and end of the time range that contains `instant`. A new range never starts inside an
        existing one.
        """
        begin, end = unit_bounds(instant, self.length)
        position = bisect_right(self.known, instant, key=itemgetter(0))
        if self.fills_gaps and position < len(self.known):
            end = min(end, self.known[position][0])
        if position:
            previous_range = self.known[position - 1]
            return previous_range if instant < previous_range[1] else (max(begin, previous_range[1]), end)
        return begin, end

    @property
    def odd_edges(self) -> list[datetime]:
        """The boundaries of existing time ranges that are not on a full hour, or not at midnight for ranges of a day or
        more.

        They need special handling, because rows are counted per hour or per day.
        """
        edges = {edge for bounds in self.known for edge in bounds}
        return sorted(e for e in edges if e.minute or e.second or e.microsecond or (e.hour and not self.length.hours))


def find_overlaps(ranges: Iterable[Bounds]) -> Iterator[tuple[Bounds, Bounds]]:
    """Yield (earlier range, range) for each range that overlaps an earlier one. Equal ranges count as one."""
    longest: Bounds | None = None
    for bounds in sorted(set(ranges)):
        if longest and bounds[0] < longest[1]:
            yield longest, bounds
        if longest is None or bounds[1] > longest[1]:
            longest = bounds
