"""Choose the dates of the sample data that `tiering seed` generates.

The policy assigns a range of ages to each tier. Some dates are chosen in each of these ranges, away from the range's
boundaries.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from datetime import UTC, datetime, time, timedelta
from itertools import pairwise
from math import ceil

from tiering.model import Dataset, Form, Policy, Span
from tiering.policy.spans import in_utc, subtract_span, unit_bounds

SESSION_BEGIN = time(14, 30)
SESSION_MINUTES = 390
"""The length in minutes of a sample trading session, which runs from 14:30 to 21:00 UTC."""

EDGE = timedelta(days=4)
"""The margin between sample days and a range's boundaries, so that a holiday cannot shift them into another tier."""

BEYOND_RETENTION = timedelta(days=365)
PUBLICATION_DELAY = timedelta(days=45, hours=21)


@dataclass(frozen=True, slots=True)
class AgeRange:
    """The interval `[begin, end)` whose rows a policy assigns to "hot", "warm", "cold" or "expired"."""

    name: str
    begin: datetime
    end: datetime


def age_ranges(policy: Policy, now: datetime) -> list[AgeRange]:
    """Divide the past into the policy's age ranges, oldest first. Tiers that the policy never reaches are omitted."""
    now = in_utc(now)
    edges: list[tuple[str, Span | None]] = [
        ("hot", policy.hot_age),
        ("warm", policy.warm_to_cold),
        ("cold", policy.retention),
    ]
    ranges = []
    end = now
    for name, span in edges:
        begin = subtract_span(now, span) if span else end - BEYOND_RETENTION
        if begin < end:
            ranges.append(AgeRange(name, begin, end))
            end = begin
        if span is None:
            return ranges[::-1]
    return [AgeRange("expired", end - BEYOND_RETENTION, end), *ranges[::-1]]


def trading_days(dataset: Dataset, now: datetime, per_range: int) -> list[datetime]:
    """Choose up to `per_range` trading days (midnights UTC) in each age range, oldest first, each day once.

    The hot range gets its newest days, up to the latest day whose session has started. That day's last row is the
    reference time for all ages.
    """
    days: set[datetime] = set()
    for span in age_ranges(dataset.policy, now):
        days.update(_newest_days(span, now, per_range) if span.name == "hot" else _spread_days(span, per_range))
    return sorted(days)


def sample_units(dataset: Dataset, now: datetime, per_range: int) -> list[tuple[datetime, datetime]]:
    """Choose up to `per_range` time ranges to fill with samples for each tier, and return them oldest first.

    The hot tier gets the newest time ranges, up to the one that contains `now`. The other time ranges lie well inside
    their tier's range of ages.
    """
    now = in_utc(now)
    newest, *older = _dataset_age_ranges(dataset, now)[::-1]
    unit = unit_bounds(now, dataset.unit)
    units = {unit}
    while len(units) < per_range and unit[1] > newest.begin:
        units.add(unit)
        unit = unit_bounds(unit[0] - timedelta(microseconds=1), dataset.unit)
    for span in older:
        edge = min(EDGE, (span.end - span.begin) / 8)
        begin = span.begin + edge
        length = span.end - span.begin - 2 * edge
        for number in range(per_range):
            unit = unit_bounds(begin + length * (number + 0.5) / per_range, dataset.unit)
            if span.begin <= unit[0] and unit[1] <= span.end - edge:
                units.add(unit)
    return sorted(units)


def _dataset_age_ranges(dataset: Dataset, now: datetime) -> list[AgeRange]:
    """Return a dataset's age ranges, oldest first. For files, these are the ranges of the storage classes."""
    if dataset.form is not Form.FILES:
        return age_ranges(dataset.policy, now)
    ages = [*(age for _, age in dataset.storage), *filter(None, [dataset.policy.retention])]
    edges = [now, *(subtract_span(now, age) for age in ages)]
    edges.append(edges[-1] - BEYOND_RETENTION)
    return [AgeRange("hot" if end == now else "older", begin, end) for end, begin in pairwise(edges)][::-1]


def days_for_rows(rows: int, symbols: int, ranges: int) -> int:
    """Return how many days of sample data each tier needs for a total of at least `rows` one-minute price bars."""
    return max(1, ceil(rows / (symbols * SESSION_MINUTES * max(1, ranges))))


def report_dates(dataset: Dataset, now: datetime) -> list[datetime]:
    """List the publication dates of sample quarterly reports, from a year before the retention period until `now`."""
    now = in_utc(now)
    oldest = age_ranges(dataset.policy, now)[0].begin
    dates = []
    for year in range(oldest.year, now.year + 1):
        for month, day in ((3, 31), (6, 30), (9, 30), (12, 31)):
            quarter = datetime(year, month, day, tzinfo=UTC)
            published = quarter + PUBLICATION_DELAY
            if oldest <= published <= now:
                dates.append(published)
    return dates


def is_trading_day(day: datetime) -> bool:
    """Return whether a day is Monday to Friday."""
    return day.weekday() < 5


def _newest_days(span: AgeRange, now: datetime, count: int) -> Sequence[datetime]:
    days: list[datetime] = []
    day = now.replace(hour=0, minute=0, second=0, microsecond=0)
    while len(days) < count and day >= span.begin:
        if is_trading_day(day) and datetime.combine(day, SESSION_BEGIN, UTC) <= now:
            days.append(day)
        day -= timedelta(days=1)
    return days


def _spread_days(span: AgeRange, count: int) -> Sequence[datetime]:
    # Twice the margin at the end: the whole unit must fit, and the reference time can lag `now` by a weekend.
    begin = span.begin + EDGE
    end = span.end - 2 * EDGE
    if end <= begin:
        begin = span.begin
        end = span.end
    days = []
    for number in range(count):
        day = begin + (end - begin) * (number + 0.5) / count
        day = day.replace(hour=0, minute=0, second=0, microsecond=0)
        while not is_trading_day(day):
            day -= timedelta(days=1)
        days.append(day)
    return days
