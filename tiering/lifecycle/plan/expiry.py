"""Decide whether an expiry is unusual.

It is if it follows a shortened retention, takes too large a share of its dataset, or takes rows that were already past
their retention when they arrived.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from datetime import datetime, timedelta

from tiering.model import Policy, Span, Unit
from tiering.policy.spans import never_longer, subtract

SHARE_MAX = 0.1
"""An expiry of more units than came due is unusual if it takes more than this share of the units or rows."""

USUAL_PAUSE = timedelta(days=1)
"""The shortest time between two runs that is assumed, which is the shipped schedule's."""


@dataclass(frozen=True, slots=True)
class RecordedRetention:
    """The retention that a dataset's expiries are compared with.

    Attributes:
        usual: None means forever.
        shorter, shortened_at: a shorter one that has expired units since then, and is not yet the usual one.
    """

    usual: Span | None
    shorter: Span | None = None
    shortened_at: datetime | None = None


@dataclass(frozen=True, slots=True)
class ExpiryRun:
    """The units that one run expired, or is about to."""

    at: datetime
    units: int
    row_count: int


def follow(known: RecordedRetention | None, current: Span | None, accepted_before: datetime) -> RecordedRetention:
    """Update the record with the policy's retention. A longer one counts at once, a shorter one after it was in use."""
    if known and known.shortened_at and known.shortened_at <= accepted_before:
        known = RecordedRetention(known.shorter)
    if known is None or current is None or (known.usual is not None and never_longer(known.usual, current)):
        return RecordedRetention(current)
    return known


def arrived_overdue(policy: Policy, unit: Unit, left_hot_at: datetime) -> bool:
    """Return whether rows that left the hot tier at this time count as having arrived past their retention.

    Arrivals are not recorded, but old rows leave with the next run. A unit that leaves on time does not count, even if
    its retention is no longer than its time in the hot tier.
    """
    if policy.retention is None or policy.hot_age is None:
        return False
    is_on_time = unit.end > subtract(left_hot_at - 2 * USUAL_PAUSE, policy.hot_age)
    return not is_on_time and unit.end <= subtract(left_hot_at, policy.retention)


def excesses(expiries: Sequence[ExpiryRun], unit: Span, window: timedelta) -> Iterator[ExpiryRun]:
    """Yield the sums of the latest expiries that took more units than came due meanwhile, the longest period first.

    Args:
        expiries: oldest first, ending with the planned one.
        unit: the length of the dataset's units.
        window: how far back a sum may start.
    """
    length, now = timedelta(days=28 * unit.months + unit.days, hours=unit.hours), expiries[-1].at
    units, rows = sum(one.units for one in expiries), sum(one.row_count for one in expiries)
    for before, first in zip((expiries[0], *expiries), expiries, strict=False):
        came_due = 1 + (now - min(before.at, first.at - USUAL_PAUSE)) // length
        if units > came_due and now - first.at < window:
            yield ExpiryRun(first.at, units, rows)
        units, rows = units - first.units, rows - first.row_count


def share_of(taken: ExpiryRun, left: ExpiryRun) -> float:
    """Return the share of a dataset that is taken, in rows or in units, whichever is larger."""
    rows = taken.row_count / max(taken.row_count + left.row_count, 1)
    return max(rows, taken.units / (taken.units + left.units))
