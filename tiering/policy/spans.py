"""Parse lengths of time such as `7d` or `6mo` ("spans"), do date arithmetic with them, and divide time into ranges.

All times are UTC. A month is a calendar month, not 30 days: 31 March minus one month is the last day of February.
Spans shorter than an hour are rejected, so `6m` can only mean six months.
"""

from __future__ import annotations

import functools
import re
from bisect import bisect_left
from calendar import monthrange
from collections.abc import Iterable, Sequence
from datetime import UTC, datetime, timedelta
from operator import itemgetter

from tiering.errors import PolicyError
from tiering.model import Span

EPOCH = datetime(1970, 1, 1, tzinfo=UTC)
EARLIEST = datetime.min.replace(tzinfo=UTC)
LATEST = datetime.max.replace(tzinfo=UTC)

YEARS_MAX = 1000
"""The longest accepted length of time, in years. It exceeds any retention, and keeps dates within `datetime`'s
range.
"""

_PART = re.compile(r"\s*(\d+)\s*([a-z]+)\s*")
_HOURS = dict.fromkeys(("h", "hr", "hrs", "hour", "hours"), Span(hours=1))
_DAYS = dict.fromkeys(("d", "day", "days"), Span(days=1)) | dict.fromkeys(("w", "week", "weeks"), Span(days=7))
_MONTHS = dict.fromkeys(("m", "mo", "mon", "month", "months"), Span(months=1))
_YEARS = dict.fromkeys(("y", "yr", "yrs", "year", "years"), Span(months=12))
_UNITS = _HOURS | _DAYS | _MONTHS | _YEARS
_TOO_SHORT = {"min", "mins", "minute", "minutes", "s", "sec", "secs", "second", "seconds", "ms", "us", "ns"}
_HINT = "Write a whole number and h, d, w, mo or y, for example 4h, 7d, 6mo, 2y."

# The first of every month in a leap cycle: enough dates to find out whether one span is ever longer than another.
_LEAP_CYCLE = tuple(datetime(year, month, 1, tzinfo=UTC) for year in range(2021, 2025) for month in range(1, 13))


def parse_span(text: str) -> Span:
    """Parse a span such as `7d`, `4h`, `2y`, `6m` (the same as `6mo`), `3 months` or `1y6mo`.

    Raises:
        PolicyError: the text is not a span, or is in minutes or seconds.
    """
    total = Span()
    position = 0
    lower_text = text.strip().lower() if isinstance(text, str) else ""
    while position < len(lower_text):
        part = _PART.match(lower_text, position)
        if part is None:
            raise _span_error(text, "the value is not a length of time")
        total = _add_span_part(total, int(part[1]), part[2], text)
        position = part.end()
    if not lower_text:
        raise _span_error(text, "the value is not a length of time")
    if total.months > YEARS_MAX * 12 or total.days > YEARS_MAX * 366 or total.hours > YEARS_MAX * 8784:
        raise _span_error(text, f"the value is longer than {YEARS_MAX} years, which is the maximum")
    return total


def _add_span_part(total: Span, count: int, suffix: str, text: str) -> Span:
    if suffix in _TOO_SHORT:
        raise _span_error(
            text, "minutes and seconds are not supported: `m` means months, and the shortest length is one hour"
        )
    unit = _UNITS.get(suffix)
    if unit is None:
        raise _span_error(text, f"{suffix!r} is not a unit of time")
    return Span(
        months=total.months + unit.months * count,
        days=total.days + unit.days * count,
        hours=total.hours + unit.hours * count,
    )


def _span_error(text: object, cause: str) -> PolicyError:
    return PolicyError("read length", repr(text), cause, _HINT)


def in_utc(instant: datetime) -> datetime:
    """Convert a timestamp to UTC. Raises ValueError if it has no time zone."""
    if instant.tzinfo is UTC:
        return instant
    if instant.utcoffset() is None:
        raise ValueError(f"{instant.isoformat()} has no time zone; write it with one, e.g. {instant.isoformat()}Z")
    return instant.astimezone(UTC)


def subtract_span(instant: datetime, span: Span) -> datetime:
    """Subtract a span: first the months (clamped to the month's last day), then the days and hours.

    The result is clamped to `datetime`'s range.
    """
    shifted_time = _months_later(in_utc(instant), -span.months)
    delta = _to_timedelta(span)
    return EARLIEST if shifted_time - EARLIEST < delta else shifted_time - delta


def add_span(instant: datetime, span: Span) -> datetime:
    """Add a span: first the days and hours, then the months, which is the reverse of `subtract_span`."""
    delta = _to_timedelta(span)
    start = in_utc(instant)
    return _months_later(LATEST if LATEST - start < delta else start + delta, span.months)


@functools.lru_cache(maxsize=8192)  # called for every unit of every plan
def due_time(end: datetime, span: Span) -> datetime:
    """Return the earliest time at which data that ends at `end` is at least `span` old, according to `subtract_span`.

    This differs from `add_span`: 31 January plus a month is 28 February, but 28 February minus a month is 28 January.
    So 31 January is a month old only on 1 March.
    """
    instant = add_span(end, span)
    if not span.months:
        return instant
    if subtract_span(instant, span) >= in_utc(end) or instant.year == LATEST.year:
        return instant
    return _months_later(instant.replace(day=1, hour=0, minute=0, second=0, microsecond=0), 1)


@functools.lru_cache(maxsize=1024)  # called with the same few pairs whenever the policy file is parsed
def is_never_longer(span: Span, other: Span) -> bool:
    """Return whether `span` is at most as long as `other` on every date.

    Every month of a leap cycle is tested, because 30d is longer than February and shorter than March.
    """
    return all(subtract_span(day, span) >= subtract_span(day, other) for day in _LEAP_CYCLE)


def unit_bounds(instant: datetime, unit: Span) -> tuple[datetime, datetime]:
    """Return the `[begin, end)` of the time range of length `unit` that contains `instant`, such as its day or month.

    Ranges of several days are counted from 1970-01-01 UTC.

    Raises:
        ValueError: `instant` has no time zone, or `unit` is not a valid length (see `unit_problem`).
    """
    utc_time = in_utc(instant)
    problem = unit_problem(unit)
    if problem:
        raise ValueError(f"unit {unit}: {problem}")
    if unit.months:
        first_month = (utc_time.year * 12 + utc_time.month - 1) // unit.months * unit.months
        return _month_start(first_month), _month_start(first_month + unit.months)
    length = _to_timedelta(unit)
    elapsed = (utc_time - EPOCH) % length
    begin = EARLIEST if utc_time - EARLIEST < elapsed else utc_time - elapsed
    return begin, LATEST if LATEST - utc_time < length - elapsed else utc_time + (length - elapsed)


def merge_ranges[Bound: (datetime, int)](ranges: Iterable[tuple[Bound, Bound]]) -> list[tuple[Bound, Bound]]:
    """Merge ranges that touch or overlap, and return the result in order."""
    merged_ranges: list[tuple[Bound, Bound]] = []
    for begin, end in sorted(ranges):
        if merged_ranges and begin <= merged_ranges[-1][1]:
            merged_ranges[-1] = (merged_ranges[-1][0], max(end, merged_ranges[-1][1]))
        else:
            merged_ranges.append((begin, end))
    return merged_ranges


def overlaps_any(begin: datetime, end: datetime, merged_ranges: Sequence[tuple[datetime, datetime]]) -> bool:
    """Return whether `[begin, end)` overlaps any of the ranges that `merge_ranges` returned."""
    position = bisect_left(
        merged_ranges, end, key=itemgetter(0)
    )  # of the ranges that start before `end`, the last ends last
    return position > 0 and merged_ranges[position - 1][1] > begin


def unit_problem(unit: Span) -> str:
    """Return why this length is not valid as a dataset's `unit`, the size of its time ranges, or "" if it is valid."""
    set_fields = [name for name in ("months", "days", "hours") if getattr(unit, name)]
    if len(set_fields) != 1:
        return "`unit` must be a positive number of either hours, days, months or years, not a mixture"
    if unit.hours and 24 % unit.hours:
        return "the number of hours must divide the day evenly (1, 2, 3, 4, 6, 8, 12, 24)"
    if unit.months and 12 % unit.months and unit.months % 12:
        return "the number of months must divide the year evenly (1, 2, 3, 4, 6, 12) or be whole years"
    return ""


def _to_timedelta(span: Span) -> timedelta:
    return timedelta(days=span.days, hours=span.hours)


def _months_later(instant: datetime, months: int) -> datetime:
    if not months:
        return instant
    first_month = _month_start(instant.year * 12 + instant.month - 1 + months)
    if first_month in (EARLIEST, LATEST):
        return first_month
    return instant.replace(
        year=first_month.year, month=first_month.month, day=min(instant.day, _days_in_month(first_month))
    )


def _days_in_month(month: datetime) -> int:
    return monthrange(month.year, month.month)[1]


def _month_start(index: int) -> datetime:
    """Return the start of the month `index` months after year 0, clamped to `datetime`'s range."""
    year, month = divmod(index, 12)
    if year < EARLIEST.year:
        return EARLIEST
    return LATEST if year > LATEST.year else datetime(year, month + 1, 1, tzinfo=UTC)
