"""Estimate the time of a dataset's newest row, so that the monitor can tell whether new data is arriving.

The estimate also works for tables in which the newest row cannot be looked up directly.
"""

from __future__ import annotations

from dataclasses import dataclass
from datetime import datetime


@dataclass(frozen=True, slots=True)
class NewestRow:
    """The time of the newest row found in a dataset, which may be an estimate.

    Attributes:
        insert_count: The server's count of inserts into the table. It is set only if `at` was estimated from the
            table's last page and statistics.
        has_free_space: Whether rows were deleted or updated in such a table, so that new rows need not be on its last
            page.
    """

    at: datetime
    market: str = ""
    insert_count: int | None = None
    has_free_space: bool = False


class FreshnessTracker:
    """Corrects estimates of each dataset's newest row, so that an active table never looks stale.

    If the table's insert count grows but no newer row is found, the data is assumed to be current.
    """

    def __init__(self) -> None:
        self._polls: dict[str, tuple[NewestRow, datetime]] = {}

    def newest_at(self, dataset: str, row: NewestRow, now: datetime) -> datetime | None:
        """Record a poll's result, and return the newest row's presumed time, or None if another poll is needed."""
        if row.insert_count is None:
            return row.at
        if dataset not in self._polls:
            self._polls[dataset] = row, now if row.has_free_space else row.at
            return None if row.has_free_space else row.at
        previous_row, newest = self._polls[dataset]
        if row.insert_count > (previous_row.insert_count or 0) and row.at <= newest:
            newest = now
        newest = max(newest, row.at)
        self._polls[dataset] = row, newest
        return newest
