"""Compute the start times that a backup schedule produces, and the intervals between consecutive backups."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from datetime import UTC, date, datetime, time, timedelta
from functools import lru_cache
from itertools import count, pairwise, product
from zoneinfo import ZoneInfo

from tiering.model.backup import BackupSchedule, ZonedCron
from tiering.policy.schedules import Schedule, expand_cron

_SAMPLE_BEGINS = date(2023, 1, 1)
_SAMPLE_DAYS = 3 * 366  # with a leap year
_COUNTED_DAYS = 52 * 7
_RAREST_PAUSE = timedelta(days=4 * 366)  # February 29


def daily_times(cron: ZonedCron) -> set[time]:
    """Return the times of day at which a daily UTC cron expression fires. Return an empty set for any other
    expression.
    """
    if cron.timezone != "UTC" or cron.expression.split()[2:] != ["*"] * 3:
        return set()
    return {start.time() for start in _cron_starts(cron, _SAMPLE_BEGINS)}


def sample_starts(schedule: BackupSchedule, *, is_daily: bool) -> set[datetime]:
    """Return a schedule's start times in a fixed sample period, long enough to show every gap and collision.

    Two days are enough if all schedules are daily (`is_daily`).
    """
    days = (_SAMPLE_BEGINS + timedelta(days=number) for number in range(2 if is_daily else _SAMPLE_DAYS))
    return {start for day in days for start in _starts_on(schedule, day)}


@lru_cache(maxsize=64)
def find_pauses(*schedules: BackupSchedule) -> frozenset[timedelta]:
    """Return the distinct intervals between consecutive backups when these schedules are combined."""
    is_daily = not any(schedule.crons for schedule in schedules)
    starts = sorted({start for schedule in schedules for start in sample_starts(schedule, is_daily=is_daily)})
    if len(starts) == 1:
        return frozenset({_RAREST_PAUSE})
    return frozenset(later - earlier for earlier, later in pairwise(starts))


@lru_cache(maxsize=64)
def count_starts(cron: ZonedCron, period: timedelta) -> float:
    """Return how often a cron expression fires in a period, on average."""
    minutes, hours, *_ = expand_cron(cron.expression)
    days = (_SAMPLE_BEGINS + timedelta(days=number) for number in range(_COUNTED_DAYS))
    due_count = sum(1 for day in days if next(_cron_starts(cron, day), None))
    return due_count * len(hours) * len(minutes) * (period / timedelta(days=_COUNTED_DAYS))


def find_next_and_previous(schedule: BackupSchedule, now: datetime) -> tuple[datetime, datetime]:
    """Return the schedule's first start time after `now`, and its last start time at or before `now`."""
    for power in count(1):
        days = (now.date() + timedelta(days=number) for number in range(-(2**power), 2**power + 1))
        starts = [start for day in days for start in _starts_on(schedule, day)]
        if starts and min(starts) <= now < max(starts):
            break
    return min(at for at in starts if at > now), max(at for at in starts if at <= now)


def find_previous_start(schedules: Sequence[Schedule], at: datetime) -> datetime:
    """Return the last start time of any of a deployment's schedules at or before `at`."""
    crons = [ZonedCron(schedule.cron, schedule.timezone) for schedule in schedules]
    starts: list[datetime] = []
    day = at.date() + timedelta(days=1)  # in a time zone to the east, it may be tomorrow already
    # One more day is read after the first find, because another time zone may have a later start on it.
    while not starts or day >= max(starts).date() - timedelta(days=1):
        for cron in crons:
            starts += [start for start in _cron_starts(cron, day) if start <= at]
        day -= timedelta(days=1)
    return max(starts)


def _starts_on(schedule: BackupSchedule, day: date) -> Iterator[datetime]:
    yield from (datetime.combine(day, start, UTC) for start in schedule.times)
    for cron in schedule.crons:
        yield from _cron_starts(cron, day)


def _cron_starts(cron: ZonedCron, day: date) -> Iterator[datetime]:
    minutes, hours, month_days, months, weekdays = expand_cron(cron.expression)
    matches = (day.day in month_days, not weekdays.isdisjoint({day.isoweekday(), day.isoweekday() % 7}))
    # If both the day of the month and the weekday are restricted, cron runs on either.
    is_due = all(matches) if "*" in cron.expression.split()[2::2] else any(matches)
    if is_due and day.month in months:
        for hour, minute in product(hours, minutes):
            yield datetime.combine(day, time(hour, minute), ZoneInfo(cron.timezone)).astimezone(UTC)
