"""Decide whether an expiry (the removal of rows past their retention period) is unusual, and so might be a mistake.

An expiry is unusual if it follows a shortened retention, removes too large a share of its dataset, or removes rows that
were already past their retention when they arrived.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from datetime import datetime, timedelta

from tiering.model import Policy, Span, Unit
from tiering.model.recorded_retention import RecordedRetention
from tiering.policy.spans import is_never_longer, subtract_span

SHARE_MAX = 0.1
"""The fraction of a dataset's rows or time ranges above which an expiry is flagged as a possible mistake.

The limit only applies if more time ranges expire than the elapsed time explains.
"""

USUAL_PAUSE = timedelta(days=1)
"""The shortest assumed interval between two expiry runs, which matches the default schedule."""


@dataclass(frozen=True, slots=True)
class ExpiryRun:
    """The number of time ranges and rows that one run expired, or is about to expire."""

    at: datetime
    units: int
    row_count: int


def update_retention(
    record: RecordedRetention | None, current: Span | None, accepted_before: datetime
) -> RecordedRetention:
    """Update a dataset's remembered retention period with the one in the policy.

    A longer period is accepted at once. A shorter period is only accepted if it has been in use since
    `accepted_before`.
    """
    if record and record.shortened_at and record.shortened_at <= accepted_before:
        record = RecordedRetention(record.shorter)
    if record is None or current is None or (record.usual is not None and is_never_longer(record.usual, current)):
        return RecordedRetention(current)
    return record


def arrived_overdue(policy: Policy, unit: Unit, left_hot_at: datetime) -> bool:
    """Return whether rows that left the hot tier at `left_hot_at` were already past their retention when they were
    inserted.

    Insert times are not recorded, but old rows leave the hot tier with the next run. Rows that leave on schedule do not
    count, even if their retention is no longer than their time in the hot tier.
    """
    if policy.retention is None or policy.hot_age is None:
        return False
    is_on_time = unit.end > subtract_span(left_hot_at - 2 * USUAL_PAUSE, policy.hot_age)
    return not is_on_time and unit.end <= subtract_span(left_hot_at, policy.retention)


def find_excess_expiries(expiries: Sequence[ExpiryRun], unit: Span, window: timedelta) -> Iterator[ExpiryRun]:
    """Yield the totals of each recent period in which more time ranges expired than the elapsed time explains, longest
    first.

    Args:
        expiries: The expiry runs, oldest first, ending with the planned one.
        unit: The length of the dataset's time ranges.
        window: How far back a period may start.
    """
    # The shortest month gives the most units that can have come due, so a regular expiry is never an excess.
    length = timedelta(days=28 * unit.months + unit.days, hours=unit.hours)
    now = expiries[-1].at
    units = sum(run.units for run in expiries)
    rows = sum(run.row_count for run in expiries)
    for before, first in zip((expiries[0], *expiries), expiries, strict=False):
        due_count = 1 + (now - min(before.at, first.at - USUAL_PAUSE)) // length
        if units > due_count and now - first.at < window:
            yield ExpiryRun(first.at, units, rows)
        units -= first.units
        rows -= first.row_count


def expired_share(expired_part: ExpiryRun, remainder: ExpiryRun) -> float:
    """Return the fraction of a dataset that expires, by rows or by time ranges, whichever is larger."""
    rows = expired_part.row_count / max(expired_part.row_count + remainder.row_count, 1)
    return max(rows, expired_part.units / (expired_part.units + remainder.units))
