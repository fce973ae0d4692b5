"""Resolve local times around daylight saving changes, and parse times of day written as numbers (`93100`)."""

from __future__ import annotations

from collections.abc import Collection, Sequence
from datetime import datetime, timedelta, tzinfo
from itertools import pairwise
from typing import Any

import numpy as np

from tiering.ingest.files.plan.names import ParseError

SECOND = 1_000_000
DAY = 86_400 * SECOND
"""Durations in microseconds. Local times in this module are microseconds since 1970-01-01 00:00, without a zone."""

CLOCKS = {"hh": 2, "hhmm": 4, "hhmmss": 6, "hhmmssmmm": 9}
"""The numeric time-of-day formats, each with its number of digits including leading zeros."""

_EPOCH = datetime(1970, 1, 1)  # noqa: DTZ001 - a local time
_MICROSECOND = timedelta(microseconds=1)
_FIRST, _LAST = ((day - _EPOCH) // _MICROSECOND for day in (datetime.min, datetime.max))


def utc_offsets(local: Any, zone: tzinfo) -> tuple[Any, Any]:
    """Return two arrays with the UTC offset of each local time, before and after a daylight saving change.

    The first offset is larger for a time that occurs twice, and smaller for a time that is skipped. Otherwise they are
    equal.
    """
    days, indexes = np.unique(local // DAY, return_inverse=True)
    ends = np.array(
        [(*_utc_offsets_at(day * DAY, zone), *_utc_offsets_at(day * DAY + DAY, zone)) for day in days.tolist()],
        np.int64,
    )
    ends = ends.reshape(-1, 4)
    before = ends[indexes, 0]
    after = ends[indexes, 0]
    for row in np.flatnonzero((ends.min(axis=1) != ends.max(axis=1))[indexes]):
        before[row], after[row] = _utc_offsets_at(int(local[row]), zone)
    return before, after


def _utc_offsets_at(local: int, zone: tzinfo) -> tuple[int, int]:
    time = _EPOCH + min(max(local, _FIRST), _LAST) * _MICROSECOND
    before, after = (zone.utcoffset(time.replace(fold=fold)) or timedelta() for fold in (0, 1))
    return before // _MICROSECOND, after // _MICROSECOND


def second_pass_flags(local: Sequence[int], shifts: Sequence[int], bar: int | None) -> list[bool] | None:
    """Decide which rows of a series fall in the second occurrence of the hour that repeats when clocks go back.

    Args:
        local: the times of the series around the change, in the order of the file, ascending or descending.
        shifts: for each row, the difference between the two instants that its local time can mean. It is zero outside
            the repeated hour.
        bar: the length of a price bar, if known.

    Returns:
        A flag for each row of the repeated hour, or None if the order of the rows fits no assignment, or more than one.
    """
    rising = _ascending_readings(local, shifts, bar)
    falling = [flags[::-1] for flags in _ascending_readings(local[::-1], shifts[::-1], bar)]
    readings = {tuple(flags) for flags in (*rising, *falling)}
    return list(readings.pop()) if len(readings) == 1 else None


def _ascending_readings(local: Sequence[int], shifts: Sequence[int], bar: int | None) -> list[list[bool]]:
    """List every consistent way to assign ascending rows to the first or second occurrence of the hour that repeats."""
    rows = [row for row, shift in enumerate(shifts) if shift]
    first = rows[0]
    end = rows[-1] + 1
    shift = shifts[rows[0]]
    hour = local[first:end]
    before = local[max(first - 1, 0) : first]
    after = local[end : end + 1]
    if len(hour) != len(rows) or any(time > hour[0] for time in before) or any(time < hour[-1] for time in after):
        return []
    backward = [index for index, (time, later) in enumerate(pairwise(hour), 1) if later <= time]
    if len(backward) == 1:
        (split,) = backward
        is_doubled_row = hour[split] == hour[split - 1] and len(hour) > 2
        return [] if is_doubled_row else [[index >= split for index in range(len(hour))]]
    if backward or bar is None:
        return []
    # One pass is missing. The other is the one that continues its neighbour without a gap.
    is_first = any(hour[0] - time <= bar for time in before)
    is_second = any(time - hour[-1] <= bar for time in after)
    is_unbroken = all(later - time < shift for time, later in pairwise(hour))
    readings = []
    if is_first:
        readings.append([False] * len(hour))
    if is_second:
        readings.append([True] * len(hour))
    return readings if is_unbroken else []


def parse_clock_number(digits: str, width: int) -> timedelta:
    """Read a time of day that may have lost its leading zeros. Raises ParseError if it is out of range."""
    padded = f"{digits.zfill(width):0<9}"
    hour = int(padded[:2])
    minute = int(padded[2:4])
    second = int(padded[4:6])
    time_of_day = timedelta(hours=hour, minutes=minute, seconds=second, milliseconds=int(padded[6:9]))
    if len(digits) > width or minute > 59 or second > 59 or time_of_day > timedelta(days=1):
        raise ParseError(f"expected a time of day as {format_of(width)}", "Correct these lines, or use --time-format")
    return time_of_day


def format_of(width: int) -> str:
    """Return the name of the time format that has this many digits, such as HHMMSS for 6."""
    return "HHMMSSmmm"[:width]


def choose_width(numbers: Collection[str], bar_seconds: int | None) -> int:
    """Infer the format of a column of numeric times of day, and return its width, such as 6 for HHMMSS.

    The shortest format that fits every number is preferred. Read in a longer format, the same numbers would all be
    times just after midnight. The column counts as ambiguous if those times are also plausible for price bars that are
    `bar_seconds` long.

    Raises:
        ParseError: the column is ambiguous.
    """
    longest = max(map(len, numbers))
    shortest, *longer = (width for width in CLOCKS.values() if width >= longest)
    usual_times = _parse_clock_numbers(numbers, shortest)
    is_padded = any(len(digits) == shortest and digits.startswith("0") for digits in numbers)
    if usual_times and (is_padded or (bar_seconds or 0) * SECOND >= DAY or not usual_times[-1]):
        return shortest
    grid = timedelta(seconds=min(bar_seconds or 60, 60))
    for width in longer:
        times = _parse_clock_numbers(numbers, width)
        gaps = [later - earlier for earlier, later in pairwise(times)]
        if not times or any(time % grid for time in times) or any(gap.seconds < (bar_seconds or 0) for gap in gaps):
            continue
        if not usual_times:
            return width
        digits = max(numbers, key=int)
        readings = [f"{parse_clock_number(digits, size)} ({format_of(size)})" for size in (shortest, width)]
        options = [f"--time-format {format_of(size).lower()}" for size in (shortest, width)]
        raise ParseError(f"the time {digits} could be {' or '.join(readings)}", f"Use {' or '.join(options)}")
    return shortest  # any invalid values are reported with their lines


def _parse_clock_numbers(numbers: Collection[str], width: int) -> list[timedelta]:
    try:
        return sorted({parse_clock_number(digits, width) for digits in numbers})
    except ParseError:
        return []
