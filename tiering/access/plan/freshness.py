"""Choose how long a cache entry stays valid (its TTL).

The kind of key, the stock exchange's trading session and the price volatility can each set a limit. The shortest limit
applies.
"""

from __future__ import annotations

import math
from bisect import bisect_right
from collections.abc import Sequence
from dataclasses import dataclass
from datetime import date, datetime, timedelta
from enum import StrEnum


class ExchangePhase(StrEnum):
    """The state of an exchange."""

    TRADING = "trading"
    AFTER_HOURS = "after_hours"
    CLOSED = "closed"
    UNKNOWN = "unknown"


PHASE_SECONDS = {
    ExchangePhase.TRADING: 300,
    ExchangePhase.AFTER_HOURS: 1800,
    ExchangePhase.CLOSED: 3600,
    ExchangePhase.UNKNOWN: 300,
}
"""The TTL in seconds for each state of an exchange.

After hours is the rest of a trading day, including lunch. Closed is weekends and holidays, by local date. Unknown is a
weekday that the calendar does not cover; the exchange may be trading.
"""

VOLATILE = 0.40
LIVELY = 0.20
"""The annualised realised volatility from which a symbol counts as medium; VOLATILE is that for high.

The more volatile a symbol is, the shorter the TTL of its cache entries.
"""

VOLATILITY_SECONDS = ((VOLATILE, 60), (LIVELY, 300), (0.0, 900))

JITTER = 0.1
"""The largest fraction by which a TTL is shortened, so that entries written together do not expire together."""


@dataclass(frozen=True, slots=True)
class TradingHours:
    """An exchange's trading hours as sorted half-open intervals. A lunch break separates two intervals.

    Attributes:
        opens, closes: the interval bounds, in UTC.
        days: the local dates of trading days.
        offsets: sorted (start, UTC offset) pairs, for daylight saving time.
        begin, end: the period that the calendar covers.
    """

    market: str
    opens: tuple[datetime, ...]
    closes: tuple[datetime, ...]
    days: frozenset[date]
    offsets: tuple[tuple[datetime, timedelta], ...]
    begin: datetime
    end: datetime

    def local_date(self, now: datetime) -> date:
        """Return the date at the exchange."""
        index = bisect_right(self.offsets, now, key=lambda pair: pair[0]) - 1
        return (now + self.offsets[max(index, 0)][1]).date()

    def phase(self, now: datetime) -> ExchangePhase:
        """Return whether the exchange is trading, after hours or closed at `now`, or that this is unknown."""
        index = bisect_right(self.opens, now) - 1
        if index >= 0 and now < self.closes[index]:
            return ExchangePhase.TRADING
        day = self.local_date(now)
        if not self.may_trade(day):
            return ExchangePhase.CLOSED
        return ExchangePhase.AFTER_HOURS if self.covers(day) else ExchangePhase.UNKNOWN

    def covers(self, day: date) -> bool:
        """Return whether a local date is within the period that the calendar covers."""
        return self.begin.date() <= day < self.end.date()

    def may_trade(self, day: date) -> bool:
        """Return whether a local date is a trading day, or a weekday that the calendar does not cover."""
        return day in self.days if self.covers(day) else day.weekday() < 5

    def coverage_warning(self, now: datetime) -> str:
        """Return a warning with a remedy if the calendar does not cover `now`, and otherwise an empty string."""
        day = self.local_date(now)
        return "" if self.covers(day) else (
            f"the exchange calendar of {self.market} does not cover {day}, so its holidays and trading hours are "
            "unknown; upgrade the package exchange-calendars"
        )  # fmt: skip

    def next_open(self, now: datetime) -> datetime | None:
        """Return when trading next starts or resumes after lunch; None beyond the calendar."""
        index = bisect_right(self.opens, now)
        return self.opens[index] if index < len(self.opens) else None

    def seconds_between(self, begin: datetime, end: datetime) -> float:
        """Count the seconds of trading between two instants."""
        first = bisect_right(self.closes, begin)
        intervals = zip(self.opens[first:], self.closes[first:], strict=True)
        parts = ((min(closes, end) - max(opens, begin)).total_seconds() for opens, closes in intervals if opens < end)
        return sum(parts)


def session_seconds(sessions: TradingHours, now: datetime) -> float:
    """Return a cache TTL in seconds, according to whether the exchange is trading, after hours or closed.

    The TTL ends soon after the next opening. Otherwise a value that was stored just before the opening would be served
    for half an hour.
    """
    phase = sessions.phase(now)
    seconds = float(PHASE_SECONDS[phase])
    opens = sessions.next_open(now)
    if phase is not ExchangePhase.TRADING and opens is not None:
        seconds = min(seconds, (opens - now).total_seconds() + PHASE_SECONDS[ExchangePhase.TRADING])
    return seconds


def realised_volatility(closes: Sequence[float], per_year: float) -> float | None:
    """Return the annualised standard deviation of log returns; None with fewer than three positive prices.

    `closes` are evenly spaced and oldest first. `per_year` is the number of periods per trading year, 252 for days.
    """
    prices = [price for price in closes if price > 0 and math.isfinite(price)]
    if len(prices) < 3:
        return None
    returns = [math.log(after / before) for before, after in zip(prices, prices[1:], strict=False)]
    mean = math.fsum(returns) / len(returns)
    variance = math.fsum((r - mean) ** 2 for r in returns) / (len(returns) - 1)
    return math.sqrt(variance * per_year)


def volatility_seconds(volatility: float | None) -> float:
    """Choose a TTL by realised volatility. Unknown volatility counts as medium."""
    if volatility is None or not math.isfinite(volatility):
        volatility = LIVELY
    return float(next(seconds for threshold, seconds in VOLATILITY_SECONDS if volatility >= threshold))


def time_to_live(
    base: float,
    sessions: TradingHours | None,
    now: datetime,
    volatility: float | None = None,
    *,
    by_volatility: bool = False,
) -> float:
    """Return a cache entry's TTL in seconds: `base`, shortened for trading hours and volatility.

    `base` is the TTL of the key's kind. Trading hours apply only with `sessions`, and volatility only with
    `by_volatility`. The shortest limit wins.
    """
    limits = [base]
    if sessions is not None:
        limits.append(session_seconds(sessions, now))
    if by_volatility:
        limits.append(volatility_seconds(volatility))
    return min(limits)


def apply_jitter(seconds: float, dice: float) -> float:
    """Shorten a TTL by up to the fraction JITTER. `dice` is a random number in [0, 1)."""
    return seconds * (1.0 - JITTER * dice)
