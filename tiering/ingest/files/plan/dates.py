"""Times as files write them: tell which spelling a column has, and read it. What can be read in two ways is not read.

A column's values decide together: 13/01/2024 says that the day comes first in 02/01/2024 too, and so do the steps
between daily bars. Does not: know today's date.
"""

from __future__ import annotations

import re
import unicodedata
from collections.abc import Collection, Iterable
from dataclasses import dataclass, field
from datetime import UTC, datetime, timedelta, tzinfo
from itertools import pairwise

from tiering.ingest.files.plan.names import Unclear
from tiering.ingest.files.plan.zones import AMBIGUOUS, parse_zone, readings_of

ORDERS = {"dmy": "day/month/year", "mdy": "month/day/year", "ymd": "year/month/day"}
STEPS = {"d": (1, 4), "w": (5, 10), "mo": (27, 33), "q": (85, 95), "y": (350, 380)}
"""Length of a bar → how many days the next one is later, at least and at most, weekends and holidays counted."""

MONTHS = ("jan", "feb", "mar", "apr", "may", "jun", "jul", "aug", "sep", "oct", "nov", "dec")
AS_POSTGRESQL_HAS_IT = re.compile(r"[+-]?infinity|epoch|now|today|yesterday|tomorrow|.*\d BC|\d{5,6}-\d\d-\d\d.*", re.I)
"""What only PostgreSQL reads, and in one way."""

_WEEKDAY = re.compile(
    r"^(?:mon|tues?|wed(?:nes)?|thu(?:rs)?|fri|sat(?:ur)?|sun)(?:day)?\b[,. ]*"
    r"|[,，(（ ]*(?:星期|周|礼拜)?[一二三四五六日天][)）]?(?=$|\s)",
    re.I,
)
_YEAR_FIRST = re.compile(r"(\d{4})(?:([-/.])(\d{1,2})\2(\d{1,2})|年\s*(\d{1,2})月\s*(\d{1,2})[日号]?)")
_OPEN = re.compile(r"(\d{1,2})([-/.])(\d{1,2})\2(\d{4}|\d{2})(?!\d)")
_DAY_MONTH = re.compile(r"(\d{1,2})(?:st|nd|rd|th)?[-/. ]*([a-z]{3,9})\.?[-/, ]*(\d{4}|\d{2})(?!\d|:)", re.I)
_MONTH_DAY = re.compile(r"([a-z]{3,9})\.?[-/ ]*(\d{1,2})(?:st|nd|rd|th)?[-/, ]+(\d{4})(?!\d|:)", re.I)
_COMPACT = re.compile(r"((?:19|20)\d\d)(\d\d)(\d\d)(?:[T ]?(\d\d)(\d\d)(?:(\d\d)(\d{3})?)?)?(?!\d|:)")
_TIME = re.compile(
    r"(?:T|[,\s]+|(?<=[日号]))(上午|下午)?\s*(\d{1,2})(?:[:时](\d\d)(?:[:分](\d\d)(?:[.,](\d{1,9}))?秒?)?分?|(\d\d)(\d\d)?)\s*"
    r"(?:([ap])\.?m\.?(?![a-z]))?",
    re.I,
)
_NUMBER = re.compile(r"(\d+)(?:\.(\d+))?")
_EXCEL_DAYS = (25569, 73050)
_EPOCHS = {10: 1, 13: 1_000, 16: 1_000_000, 19: 1_000_000_000, 9: 1, 12: 1_000, 15: 1_000_000, 18: 1_000_000_000}
"""Digits of a count since 1970 → its parts in a second: 10 digits are the seconds from 2001 on, 9 those before."""


@dataclass(frozen=True, slots=True)
class Moment:
    """A time as it was written.

    Attributes:
        local: date and hour as they stand there.
        zone: as it stands there; None: the text says none.
        has_time: False: it is a date.
        fraction: digits of a second beyond microseconds, kept for PostgreSQL to judge.
    """

    local: datetime
    zone: tzinfo | None = None
    has_time: bool = False
    fraction: str = ""


def plain_text(text: str) -> str:
    """Write full-width digits and signs as usual ones, and take blanks and a text sign of spreadsheets off."""
    return unicodedata.normalize("NFKC", text).strip().strip("'\ufeff").strip()


def parse_moment(text: str, order: str = "", zone: tzinfo | None = None) -> Moment:
    """Read a time; `order` says how numbers stand in dates that leave it open, `zone` what an open abbreviation means.

    Raises:
        Unclear: it is no time, or more than one.
    """
    text = plain_text(text)
    if _NUMBER.fullmatch(text) and (counted := _counted(text)):
        return counted
    text = re.sub(r"^(\d+)\.0+$", r"\1", text)  # 20240105.0: pandas, where a date is missing
    text = _WEEKDAY.sub("", text, count=1).strip()
    day, end, rest = _day(text, order)
    if rest is not None:
        return Moment(day + rest, None, has_time=True)
    if not text[end:].strip():
        return Moment(day)
    found = _TIME.match(text, end)
    if found is None:
        raise Unclear("no time")
    since, fraction = _clock(found)
    named = text[found.end() :].strip()
    return Moment(day + since, _zone(named, zone) if named else None, has_time=True, fraction=fraction)


def _counted(text: str) -> Moment | None:
    """Read a number alone: since 1970, as spreadsheets count days, or None: its digits may still be a date."""
    digits, _, part = text.partition(".")
    if len(digits) == 5 and _EXCEL_DAYS[0] <= int(digits) < _EXCEL_DAYS[1]:
        seconds = round(float(f"0.{part or 0}") * 86_400)
        return Moment(datetime(1899, 12, 30) + timedelta(days=int(digits), seconds=seconds), None, bool(seconds))
    if part.strip("0"):
        if len(digits) in (9, 10):
            return Moment(
                datetime(1970, 1, 1) + timedelta(seconds=int(digits), microseconds=int(f"{part:0<6}"[:6])), UTC, True
            )
        raise Unclear("no time")
    if _is_compact(digits) or len(digits) not in _EPOCHS:
        return None
    seconds, rest = divmod(int(digits), _EPOCHS[len(digits)])
    microseconds, lost = divmod(rest * 1_000_000, _EPOCHS[len(digits)])
    if lost:
        raise Unclear("finer than a microsecond")
    return Moment(datetime(1970, 1, 1) + timedelta(seconds=seconds, microseconds=microseconds), UTC, has_time=True)


def _is_compact(digits: str) -> bool:
    found = _COMPACT.fullmatch(digits)
    return bool(found) and 1 <= int(found[2]) <= 12 and 1 <= int(found[3]) <= 31 and int(found[4] or 0) < 24  # type: ignore[index]


def _day(text: str, order: str) -> tuple[datetime, int, timedelta | None]:
    """Read the date that a text begins with: its midnight, where it ends, and the time where that is part of it."""
    if found := _YEAR_FIRST.match(text):
        return _date(found[1], found[3] or found[5], found[4] or found[6]), found.end(), None
    if found := _COMPACT.match(text):
        rest = None
        if found[4]:
            rest = _since(int(found[4]), int(found[5]), int(found[6] or 0)) + timedelta(milliseconds=int(found[7] or 0))
            if text[found.end() :].strip(" 0"):
                raise Unclear("no time")
        return _date(found[1], found[2], found[3]), found.end(), rest
    for pattern, (y, m, d) in ((_DAY_MONTH, (3, 2, 1)), (_MONTH_DAY, (3, 1, 2))):
        if (found := pattern.match(text)) and found[m][:3].lower() in MONTHS:
            return _date(found[y], str(MONTHS.index(found[m][:3].lower()) + 1), found[d]), found.end(), None
    if found := _OPEN.match(text):
        if not order:
            raise Unclear("day and month are open")
        parts = dict(zip(order, (found[1], found[3], found[4]), strict=True))
        if len(parts["d"]) > 2:
            raise Unclear("no date in that order")
        return _date(parts["y"], parts["m"], parts["d"]), found.end(), None
    raise Unclear("no time")


def _date(year: str, month: str, day: str) -> datetime:
    full = int(year) if len(year) == 4 else int(year) + (1900 if int(year) >= 69 else 2000)
    try:
        return datetime(full, int(month), int(day))
    except ValueError:
        raise Unclear("no such day") from None


def _since(hour: int, minute: int, second: int) -> timedelta:
    if minute > 59 or second > 60 or hour > 24 or (hour == 24 and (minute or second)):
        raise Unclear("no such time")
    return timedelta(hours=hour, minutes=minute, seconds=second)


def _clock(found: re.Match[str]) -> tuple[timedelta, str]:
    hour, half = int(found[2]), (found[8] or "").lower()
    if half or found[1]:
        is_later = half == "p" or found[1] == "下午"
        if hour > 12 or (half and not hour):
            raise Unclear("no such time")
        hour = hour % 12 + 12 * is_later
    digits = found[5] or ""
    since = _since(hour, int(found[3] or found[6] or 0), int(found[4] or found[7] or 0))
    return since + timedelta(microseconds=int(f"{digits:0<6}"[:6])), digits[6:].rstrip("0")


def _zone(text: str, otherwise: tzinfo | None) -> tzinfo:
    name = text.strip("[]() ")
    if name.upper() in AMBIGUOUS:
        if otherwise is None:
            raise Unclear(*readings_of(name))
        return otherwise
    if (zone := parse_zone(name)) is None or name[:1].isdigit():
        raise Unclear("no time")
    return zone


# -- which order ------------------------------------------------------------------------------------------------


@dataclass(slots=True)
class Evidence:
    """What a column's dates say about the order of day, month and year; fed value by value.

    Attributes:
        open_texts: dates that leave it open, by themselves.
        orders: those that every date so far allows.
    """

    open_texts: set[str] = field(default_factory=set)
    orders: tuple[str, ...] = tuple(ORDERS)

    def add(self, texts: Iterable[str | None]) -> None:
        """Take note of values."""
        cleaned = (_WEEKDAY.sub("", plain_text(text), count=1).strip() for text in texts if text)
        new = {found[0] for text in cleaned if (found := _OPEN.match(text))} - self.open_texts
        self.open_texts |= new
        self.orders = tuple(order for order in self.orders if all(_reads(text, order) for text in new))

    @property
    def is_open(self) -> bool:
        """Whether more values could still decide."""
        return bool(self.open_texts) and len(self.orders) > 1

    def choose(self, timeframes: Collection[str]) -> str:
        """Choose the order, by the steps between bars of these lengths where the dates alone leave it open.

        Returns:
            A key of `ORDERS`; empty where no date needs one.

        Raises:
            Unclear: more than one is possible, or none.
        """
        if not self.open_texts:
            return ""
        if not self.orders:
            raise Unclear("its dates have no order in common: some have the day first, others the month")
        if len(self.orders) == 1:
            return self.orders[0]
        if len(lengths := {step_of(timeframe) for timeframe in timeframes}) == 1 and (length := lengths.pop()):
            days = {order: sorted({parse_moment(t, order).local for t in self.open_texts}) for order in self.orders}
            near = {order: _share_near(days[order], length) for order in self.orders}
            best = max(near, key=lambda order: near[order])
            if near[best] > 0.5 and all(share < 0.25 for order, share in near.items() if order != best):
                return best
        read = {text: {order: parse_moment(text, order).local for order in self.orders} for text in self.open_texts}
        doubtful = sorted(text for text, days in read.items() if len(set(days.values())) > 1)
        if not doubtful:
            return self.orders[0]  # 06/06/2024
        first = doubtful[0]
        readings = [f"{day:%Y-%m-%d} ({ORDERS[order]})" for order, day in read[first].items()]
        raise Unclear(f"{first} is {' or '.join(readings)}")


def _reads(text: str, order: str) -> bool:
    if order == "mdy" and "." in text:
        return False  # nobody writes the month first with dots
    try:
        parse_moment(text, order)
    except Unclear:
        return False
    return True


def step_of(timeframe: str) -> str:
    """Name the step between days that have bars of this length: a key of `STEPS`, or empty for what is no length."""
    found = re.fullmatch(r"\d*(s|m|min|h|d|w|mo|q|y)", timeframe)
    return "" if found is None else found[1] if found[1] in STEPS else "d"


def is_of_whole_days(timeframe: str) -> bool:
    """Tell whether a bar of this length has a date and no hour."""
    return re.fullmatch(r"\d*(d|w|mo|q|y)", timeframe) is not None


def _share_near(days: list[datetime], length: str) -> float:
    """Say how many neighbours are as far apart as bars of this length; 0.3 for too few days to tell."""
    low, high = STEPS[length]
    gaps = [(later - day).days for day, later in pairwise(days)]
    return sum(low <= gap <= high for gap in gaps) / len(gaps) if len(gaps) > 1 else 0.3
