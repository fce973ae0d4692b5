"""Trading hours from `exchange-calendars`: Shanghai for CN, Hong Kong for HK, New York for US.

The package supplies holidays, half days, lunch breaks and daylight saving time without any I/O.
"""

from __future__ import annotations

import contextlib
import warnings
from datetime import UTC, date, datetime, time, timedelta
from functools import lru_cache
from typing import Any
from zoneinfo import ZoneInfo

from tiering.access.plan.freshness import TradingHours

EXCHANGES = {"CN": "XSHG", "HK": "XHKG", "US": "XNYS"}
ZONES = {"CN": ZoneInfo("Asia/Shanghai"), "HK": ZoneInfo("Asia/Hong_Kong"), "US": ZoneInfo("America/New_York")}

USUAL_HOURS = {
    "CN": ((time(9, 30), time(11, 30)), (time(13), time(15))),
    "HK": ((time(9, 30), time(12)), (time(13), time(16))),
    "US": ((time(9, 30), time(16)),),
}
"""The local trading hours of an ordinary day."""

MARGIN = timedelta(days=31)
"""A calendar covers one year plus this margin on each side, so that it knows the first opening after New Year."""


def local_date(market: str, now: datetime) -> date:
    """Return the date at a market's exchange, or the UTC date if it has no exchange."""
    return now.astimezone(ZONES.get(market, UTC)).date()


def sessions_for(market: str, now: datetime) -> TradingHours | None:
    """Return a market's sessions around `now`; None for a market without a calendar, such as "CRYPTO".

    The first call for a year takes about a second. The result is cached.
    """
    return _sessions_for_year(market, now.astimezone(UTC).year) if market in EXCHANGES else None


def trading_seconds(sessions: TradingHours, begin: datetime, end: datetime) -> float:
    """Count the seconds of trading between two instants. Beyond the calendar, every weekday has its usual hours."""
    zone = ZONES[sessions.market]
    seconds = sessions.seconds_between(begin, end)
    day = max(begin.astimezone(zone).date(), sessions.end.date())
    while day <= end.astimezone(zone).date():
        for opens, closes in USUAL_HOURS[sessions.market] if sessions.may_trade(day) else ():
            overlap = min(datetime.combine(day, closes, zone), end) - max(datetime.combine(day, opens, zone), begin)
            seconds += max(0.0, overlap.total_seconds())
        day += timedelta(days=1)
    return seconds


@lru_cache(maxsize=16)
def _sessions_for_year(market: str, year: int) -> TradingHours:
    begin = datetime(year, 1, 1, tzinfo=UTC) - MARGIN
    # Shanghai announces holidays one year at a time. Beyond that the calendar is empty.
    for end in (datetime(year + 1, 1, 1, tzinfo=UTC) + MARGIN, datetime(year + 1, 1, 1, tzinfo=UTC)):
        with contextlib.suppress(ValueError):
            return _load_trading_hours(market, begin, end)
    return TradingHours(market, (), (), frozenset(), _utc_offset_changes(ZONES[market], begin, end), begin, begin)


def _load_trading_hours(market: str, begin: datetime, end: datetime) -> TradingHours:
    import exchange_calendars  # deferred: with pandas, the import takes a second

    with warnings.catch_warnings():
        warnings.simplefilter("ignore")  # the package's pandas deprecation warnings
        calendar = exchange_calendars.get_calendar(
            EXCHANGES[market], start=begin.date().isoformat(), end=(end - timedelta(days=1)).date().isoformat()
        )
        intervals = [part for row in calendar.schedule.itertuples() for part in _trading_intervals(row)]
        days = frozenset(session.date() for session in calendar.sessions)
    opens, closes = zip(*intervals, strict=True)
    return TradingHours(market, opens, closes, days, _utc_offset_changes(ZONES[market], begin, end), begin, end)


def _trading_intervals(row: Any) -> list[tuple[datetime, datetime]]:
    """Return a day's trading intervals: one, or two around lunch. A half day may close before the break ends."""
    opens = _to_datetime(row.open)
    closes = _to_datetime(row.close)
    break_start = _to_datetime(row.break_start)
    break_end = _to_datetime(row.break_end)
    assert opens is not None
    assert closes is not None
    if break_start is None or break_end is None or break_start >= closes:
        return [(opens, closes)]
    return [(opens, break_start), *([(break_end, closes)] if break_end < closes else [])]


def _to_datetime(value: object) -> datetime | None:
    """Convert a pandas timestamp to a datetime, and NaT to None."""
    text = str(value)
    return None if text == "NaT" else datetime.fromisoformat(text).astimezone(UTC)


def _utc_offset_changes(zone: ZoneInfo, begin: datetime, end: datetime) -> tuple[tuple[datetime, timedelta], ...]:
    """List the changes of a time zone's UTC offset, to the hour."""
    offsets: list[tuple[datetime, timedelta]] = []
    at = begin
    while at < end:
        offset = at.astimezone(zone).utcoffset() or timedelta()
        if not offsets or offsets[-1][1] != offset:
            offsets.append((at, offset))
        at += timedelta(hours=1)
    return tuple(offsets)
