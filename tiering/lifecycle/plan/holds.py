"""Decide which time ranges of a dataset are under legal hold.

A time range is held if it overlaps a held period. This stays correct if the policy changes the length of the ranges.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import dataclass, replace
from datetime import datetime

from tiering.model import Dataset, Span, Unit
from tiering.model.definition import Definition
from tiering.model.holds import Hold
from tiering.policy.spans import add_span


@dataclass(frozen=True, slots=True)
class DatasetHolds:
    """The legal holds on a dataset. Each `reason_…` method returns the reason for a hold, or None if the data is not
    held.

    Attributes:
        unit_ends: The latest end that each moved time range has ever had, keyed by its start.
    """

    holds: tuple[Hold, ...]
    unit_length: Span
    unit_ends: Mapping[datetime, datetime]

    @classmethod
    def of(cls, dataset: Dataset, holds: Iterable[Hold], unit_ends: Mapping[datetime, datetime]) -> DatasetHolds:
        """Collect a dataset's legal holds, and work out the period that each of them covers in this dataset."""
        empty = cls((), dataset.unit, unit_ends)
        ranged_holds = []
        for hold in holds:
            if dataset.is_state_table:  # its rows are in no unit, so a range would protect none
                ranged_holds.append(replace(hold, begin=None, end=None))
            elif hold.begin and not hold.end:
                ranged_holds.append(replace(hold, end=empty._end_of(hold.begin)))
            else:
                ranged_holds.append(hold)
        return replace(empty, holds=tuple(ranged_holds))

    def reason_for(self, unit: Unit) -> str | None:
        """Return the reason for the legal hold on a time range, or None if it is not held."""
        return self.reason_between(unit.begin, unit.end)

    def reason_between(self, begin: datetime, end: datetime) -> str | None:
        """Return the reason of a hold that overlaps `[begin, end)`, preferring a range hold to a dataset-wide hold."""
        for hold in self.holds:
            if hold.begin and hold.overlaps(begin, end):
                return hold.reason
        return self.reason_for_dataset()

    def reason_for_copy(self, begin: datetime | None) -> str | None:
        """Return the reason for the legal hold on the time range that starts at `begin`, or None if it is not held.

        Use this for old copies and S3 keys, for which only the start is known.
        """
        if begin is None:
            return self.reason_for_dataset()
        if begin not in self.unit_ends:  # a key has no minutes, but local midnight may have some, as in India
            begin = next((known for known in self.unit_ends if known.replace(minute=0) == begin), begin)
        return self.reason_between(begin, self._end_of(begin))

    def reason_for_dataset(self) -> str | None:
        """Return the reason for a legal hold on the whole dataset, or None. Only such a hold covers rows without a
        timestamp.
        """
        return next((hold.reason for hold in self.holds if hold.begin is None), None)

    def _end_of(self, begin: datetime) -> datetime:
        return self.unit_ends.get(begin) or add_span(begin, self.unit_length)


def is_former_name(name: str, dataset: Dataset, definitions: Mapping[str, Definition]) -> bool:
    """Return whether `name`, which is no longer in the policy, may be an earlier name of this dataset.

    No source is recorded for datasets of files, so any former dataset of files matches every current one.
    """
    former = definitions.get(name)
    if former is None or former.hot != dataset.hot:
        return False
    if former.source == Definition.of(dataset).source:
        return True
    present = definitions.get(dataset.name)
    return bool(present and former.source_identity and former.source_identity == present.source_identity)
