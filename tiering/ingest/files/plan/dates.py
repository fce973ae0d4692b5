"""Detect the date format of a column and parse its timestamps. Ambiguous values are rejected, never guessed.

The format is inferred from the whole column. For example, the value 13/01/2024 shows that the day comes first, so
02/01/2024 in the same column is 2 January. The intervals between daily price bars can also reveal the order. The result
never depends on today's date.
"""

from __future__ import annotations

import re
import unicodedata
from collections.abc import Collection, Iterable
from dataclasses import dataclass, field
from datetime import UTC, datetime, timedelta, tzinfo
from itertools import pairwise

from tiering.ingest.files.plan import clocks
from tiering.ingest.files.plan.names import ParseError
from tiering.ingest.files.plan.timeframes import days_between
from tiering.ingest.files.plan.zones import AMBIGUOUS, explain_ambiguity, parse_zone

ORDERS = {"dmy": "day/month/year", "mdy": "month/day/year", "ymd": "year/month/day"}
FIRST_YEAR = 1969
"""The earliest year that a two-digit year stands for by default, as in POSIX."""

RECENT = 30
DISTANT = 40
"""Thresholds for choosing the century of two-digit years.

Years below RECENT are 20xx. Above that, the weekdays of the dates can show that years below DISTANT are 20xx, or that
years from DISTANT on are 19xx.
"""

YEARS_APART_MAX = 20
FRIDAY = 4
SATURDAY = 5
SUNDAY = 6

MONTHS = ("jan", "feb", "mar", "apr", "may", "jun", "jul", "aug", "sep", "oct", "nov", "dec")
POSTGRESQL_ONLY = re.compile(r"[+-]?infinity|epoch|.*\d BC|\d{5,6}-\d\d-\d\d.*", re.I)
"""Unambiguous values that only PostgreSQL can parse. They are passed through."""

_WEEKDAY = re.compile(
    r"^(?:mon|tues?|wed(?:nes)?|thu(?:rs)?|fri|sat(?:ur)?|sun)(?:day)?\b[,. ]*"
    r"|[,，(（ ]*(?:星期|周|礼拜)?[一二三四五六日天][)）]?(?=$|\s)",
    re.I,
)
_YEAR_FIRST = re.compile(r"(\d{4})(?:([-/.])(\d{1,2})\2(\d{1,2})|年\s*(\d{1,2})月\s*(\d{1,2})[日号]?)")
_AMBIGUOUS_DATE = re.compile(r"(\d{1,2})([-/.]|(?<=^\d\d)(?=\d{4}(?:\.0+)?(?:[\sT]|$)))(\d{1,2})\2(\d{4}|\d{2})(?!\d)")
"""Matches a date whose order of day, month and year is unclear: three numbers with separators, or six digits."""

_YEAR_MONTH = re.compile(r"(?:19|20)\d\d(?:0[1-9]|1[0-2])")
_TIME_FIRST = re.compile(r"^(\d\d?:[\d:]{2,5}(?:\s*[ap]m)?(?:\s+(?:[ECMP][SD]?T|UTC|GMT))?)[,\s]+(\w.*)", re.I)
_DAY_MONTH = re.compile(r"(\d{1,2})(?:st|nd|rd|th)?[-/. ]*([a-z]{3,9})\.?[-/, ]*(\d{4}|\d{2})(?!\d|:)", re.I)
_MONTH_DAY = re.compile(r"([a-z]{3,9})\.?[-/ ]*(\d{1,2})(?:st|nd|rd|th)?[-/, ]+(\d{4})(?!\d|:)", re.I)
_COMPACT = re.compile(r"((?:19|20)\d\d)(\d\d)(\d\d)(?:[T ]?(\d\d)(\d\d)(?:(\d\d)(\d{3})?)?)?(?!\d|:)")
_TIME = re.compile(
    r"(?:T|[,\s]+|(?<=[日号]))(上午|下午)?\s*(\d{1,2})(?:[:时](\d\d)(?:[:分](\d\d)(?:[.,](\d{1,9}))?秒?)?分?|(\d\d)(\d\d)?)\s*"
    r"(?:([ap])\.?m\.?(?![a-z]))?",
    re.I,
)
_CLOCK_NUMBER = re.compile(
    r"(?:(?:\d{8}|\d{5,6})(?:\.0+)?|\d+[-/.]\w+[-/.]\d+|[^:]*月\s*\d+[日号]?|[^:]*[A-Za-z]{3}[^:]*\d{4})"
    r"[T\s]+(?P<digits>\d{1,9})(?:\.0+)?$"
)
"""A date followed by a time of day as a number."""

_SERIAL = re.compile(r"(\d{5})(?:\.0+)?(?=\s|$)")
_CALENDAR_DIGITS = {10: ("%Y%m%d%H", "%y%m%d%H%M"), 12: ("%y%m%d%H%M%S",), 13: ("%Y%m%d%H%M%S",)}
_NUMBER = re.compile(r"(\d+)(?:\.(\d+))?")
_EXCEL_DAYS = (25569, 73050)
_EPOCHS = {10: 1, 13: 1_000, 16: 1_000_000, 19: 1_000_000_000, 9: 1, 12: 1_000, 15: 1_000_000, 18: 1_000_000_000}
"""Digits of a Unix timestamp → its ticks per second. Seconds have 10 digits from 2001 on, and 9 before."""


@dataclass(frozen=True, slots=True)
class ParsedTimestamp:
    """A parsed timestamp, before any time zone conversion.

    Attributes:
        local: the date and time as written.
        zone: the zone as written; None if there is none.
        has_time: False for a date.
        fraction: digits beyond microseconds.
    """

    local: datetime
    zone: tzinfo | None = None
    has_time: bool = False
    fraction: str = ""


def normalise_text(text: str) -> str:
    """Normalise full-width characters, and strip whitespace and the apostrophe that marks text in spreadsheets."""
    return unicodedata.normalize("NFKC", text).strip().strip("'\ufeff").strip()


def parse_timestamp(
    text: str, order: str = "", zone: tzinfo | None = None, first_year: int = 0, clock_digits: int = 0
) -> ParsedTimestamp:
    """Parse a timestamp. The other arguments resolve ambiguities, as described in `values.Notation`.

    Raises:
        ParseError: the text is invalid or ambiguous.
    """
    text = normalise_text(text)
    if _NUMBER.fullmatch(text) and (numeric_time := _parse_numeric_time(text)):
        return numeric_time
    text = re.sub(r"^(\d+)\.0+$", r"\1", text)  # pandas writes 20240105.0 if the column has a missing date
    text = _date_first(text)
    if clock_match := _CLOCK_NUMBER.match(text):
        digits = clock_match["digits"]
        width = clock_digits or min(width for width in (4, 6, 9) if width >= len(digits))
        day = _parse_date_prefix(text[: clock_match.start("digits") - 1].strip(), order, first_year)[0]
        return ParsedTimestamp(day + clocks.parse_clock_number(digits, width), None, has_time=True)
    day, end, clock = _parse_date_prefix(text, order, first_year)
    if clock is not None:
        return ParsedTimestamp(day + clock, None, has_time=True)
    if not text[end:].strip():
        return ParsedTimestamp(day)
    match = _TIME.match(text, end)
    if match is None:
        raise ParseError
    offset, fraction = _parse_clock(match)
    zone_text = text[match.end() :].strip()
    return ParsedTimestamp(
        day + offset, _resolve_zone(zone_text, zone) if zone_text else None, has_time=True, fraction=fraction
    )


def _date_first(text: str) -> str:
    """Rewrite a text such as `7:51 PM ET Fri, 17 July 2020` so that the date comes first, without the weekday."""
    return _WEEKDAY.sub("", _TIME_FIRST.sub(r"\2 \1", text), count=1).strip()


def try_timestamp(text: str, order: str, first_year: int = 0) -> ParsedTimestamp | None:
    """Parse a timestamp, or return None if it is invalid. This is used while the file's date format is being
    inferred.
    """
    try:
        return parse_timestamp(text, order, UTC, first_year)
    except ValueError, OverflowError:
        return None


def refuse_calendar_digits(texts: Collection[str]) -> None:
    """Raise ParseError if all values could be read both as Unix times and as date digits, such as 2403060931."""
    if not texts or not all(text.isdecimal() and not _is_compact(text) for text in texts):
        return
    first = min(texts)
    unix = [try_timestamp(text, "") for text in texts]
    if not all(unix) or not any(stamp.local.second or stamp.local.microsecond for stamp in unix if stamp):
        return  # only Unix times would all fall on whole minutes
    for form in _CALENDAR_DIGITS.get(len(first), ()):
        try:
            parsed = {text: datetime.strptime(_pad_hour(text), form) for text in texts}
        except ValueError:
            continue
        cause = f"{first} could be {parsed[first]} or the Unix time {parse_timestamp(first).local}"
        raise ParseError(cause, "Use --time-format unix, or write the times as in 2024-03-06 09:31")


def _parse_numeric_time(text: str) -> ParsedTimestamp | None:
    """Parse a Unix timestamp or a spreadsheet's serial date. Return None for digits that may be a compact date."""
    digits, _, part = text.partition(".")
    if len(digits) == 5 and _EXCEL_DAYS[0] <= int(digits) < _EXCEL_DAYS[1]:
        seconds = round(float(f"0.{part or 0}") * 86_400)
        return ParsedTimestamp(
            datetime(1899, 12, 30) + timedelta(days=int(digits), seconds=seconds), None, bool(seconds)
        )
    if part.strip("0"):
        if len(digits) in (9, 10):
            offset = timedelta(seconds=int(digits), microseconds=int(f"{part:0<6}"[:6]))
            return ParsedTimestamp(datetime(1970, 1, 1) + offset, UTC, has_time=True, fraction=part[6:].rstrip("0"))
        raise ParseError
    if _is_compact(digits) or len(digits) not in _EPOCHS:
        return None
    seconds, ticks = divmod(int(digits), _EPOCHS[len(digits)])
    microseconds, remainder = divmod(ticks * 1_000_000, _EPOCHS[len(digits)])
    local = datetime(1970, 1, 1) + timedelta(seconds=seconds, microseconds=microseconds)
    return ParsedTimestamp(local, UTC, has_time=True, fraction=f"{remainder // 1_000_000:03}".rstrip("0"))


def _is_compact(digits: str) -> bool:
    match = _COMPACT.fullmatch(digits)
    return bool(match) and 1 <= int(match[2]) <= 12 and 1 <= int(match[3]) <= 31 and int(match[4] or 0) < 24  # type: ignore[index]


def _parse_date_prefix(text: str, order: str, first_year: int) -> tuple[datetime, int, timedelta | None]:
    """Parse the date at the start of a text, and return (date at midnight, end position, time of day).

    The time of day is None unless the text is in a compact form that includes it, such as 202403060931.
    """
    if match := _YEAR_FIRST.match(text):
        return _make_date(match[1], match[3] or match[5], match[4] or match[6]), match.end(), None
    if (match := _SERIAL.match(text)) and (serial := _parse_numeric_time(match[1])):
        return serial.local, match.end(), None
    if match := _COMPACT.match(text):
        clock = None
        if match[4]:
            clock = _time_of_day(int(match[4]), int(match[5]), int(match[6] or 0)) + timedelta(
                milliseconds=int(match[7] or 0)
            )
            if text[match.end() :].strip(" 0"):
                raise ParseError
        return _make_date(match[1], match[2], match[3]), match.end(), clock
    for pattern, (y, m, d) in ((_DAY_MONTH, (3, 2, 1)), (_MONTH_DAY, (3, 1, 2))):
        if (match := pattern.match(text)) and match[m][:3].lower() in MONTHS:
            month = str(MONTHS.index(match[m][:3].lower()) + 1)
            return _make_date(match[y], month, match[d], first_year), match.end(), None
    if match := _AMBIGUOUS_DATE.match(text):
        if not order:
            raise ParseError("the order of day and month is ambiguous")
        parts = dict(zip(order, (match[1], match[3], match[4]), strict=True))
        if len(parts["d"]) > 2:
            raise ParseError(f"expected {ORDERS[order]}")
        return _make_date(parts["y"], parts["m"], parts["d"], first_year), match.end(), None
    raise ParseError


def _make_date(year: str, month: str, day: str, first_year: int = 0) -> datetime:
    first = first_year or FIRST_YEAR
    full_year = int(year) if len(year) == 4 else first + (int(year) - first) % 100
    try:
        return datetime(full_year, int(month), int(day))
    except ValueError:
        raise ParseError("the day or month is out of range") from None


def _time_of_day(hour: int, minute: int, second: int) -> timedelta:
    if minute > 59 or second > 60 or hour > 24 or (hour == 24 and (minute or second)):
        raise ParseError("the time of day is out of range")
    return timedelta(hours=hour, minutes=minute, seconds=second)


def _parse_clock(match: re.Match[str]) -> tuple[timedelta, str]:
    hour = int(match[2])
    half = (match[8] or "").lower()
    if half or match[1]:
        is_later = half == "p" or match[1] == "下午"
        if hour > 12 or (half and not hour):
            raise ParseError("the time of day is out of range")
        hour %= 12
        if is_later:
            hour += 12
    digits = match[5] or ""
    offset = _time_of_day(hour, int(match[3] or match[6] or 0), int(match[4] or match[7] or 0))
    return offset + timedelta(microseconds=int(f"{digits:0<6}"[:6])), digits[6:].rstrip("0")


def _resolve_zone(text: str, fallback: tzinfo | None) -> tzinfo:
    name = text.strip("[]() ")
    if name.upper() in AMBIGUOUS:
        if fallback is None:
            raise ParseError(*explain_ambiguity(name))
        return fallback
    if (zone := parse_zone(name)) is None or name[:1].isdigit():
        raise ParseError
    return zone


# -- inferring the date order -----------------------------------------------------------------------------------


@dataclass(slots=True)
class DateOrderEvidence:
    """Examines the dates in an imported column to work out the order of day, month and year.

    Attributes:
        ambiguous: the dates whose format alone does not show the order.
        orders: the orders that are consistent with every date so far.
        short: the dates whose year has two digits.
        clock_numbers: the times of day that are written as numbers.
        five_digits: an example of a date that is written with five digits, if the column has any.
        reason: a phrase for messages that explains how `choose` decided between several possible orders.
    """

    ambiguous: set[str] = field(default_factory=set)
    orders: tuple[str, ...] = tuple(ORDERS)
    short: set[str] = field(default_factory=set)
    clock_numbers: set[str] = field(default_factory=set)
    five_digits: str = ""
    reason: str = ""

    def add(self, texts: Iterable[str | None]) -> None:
        """Examine more date strings of the column, and rule out the orders of day, month and year that they
        contradict.
        """
        cleaned = [_date_first(normalise_text(text)) for text in texts if text]
        new_dates = {match[0] for text in cleaned if (match := _AMBIGUOUS_DATE.match(text))} - self.ambiguous
        self.ambiguous |= new_dates
        for text in new_dates:
            self.orders = tuple(order for order in self.orders if _parses_in_order(text, order))
        named_dates = {match[0] for text in cleaned if (match := _DAY_MONTH.match(text))}
        self.short |= {text for text in new_dates | named_dates if not re.search(r"\D\d{4}$", text)}
        self.clock_numbers |= {match["digits"] for text in cleaned if (match := _CLOCK_NUMBER.match(text))}
        self.five_digits = self.five_digits or next(filter(_SERIAL.match, cleaned), "")

    def refuse_lost_zeros(self) -> None:
        """Raise ParseError if six-digit dates are mixed with five-digit dates that have lost a leading zero.

        The five-digit dates would otherwise be read as a spreadsheet's serial dates.
        """
        if self.five_digits and any(map(str.isdecimal, self.ambiguous)):
            raise ParseError(f"the date {self.five_digits} has lost a leading zero", "Write all dates with six digits")

    @property
    def is_ambiguous(self) -> bool:
        """Whether several orders remain possible."""
        return bool(self.ambiguous) and len(self.orders) > 1

    def choose(self, timeframes: Collection[str]) -> str:
        """Return the order of day, month and year in the column, or "" if no date needs one.

        If several orders fit, prefer the one that gives regular intervals between the price bars.

        Raises:
            ParseError: No order fits, or more than one does.
        """
        if not self.ambiguous:
            return ""
        if all(map(_YEAR_MONTH.fullmatch, self.ambiguous)):
            option = f", or use --date-order {' or '.join(self.orders)} if they are days" if self.orders else ""
            raise ParseError(f"{min(self.ambiguous)} could be a year and a month", f"Add a day to each date{option}")
        if not self.orders:
            remedy = "Pass --date-order dmy, mdy or ymd, and correct the lines that are then reported"
            raise ParseError("inconsistent dates: some have the day first, others the month", remedy)
        if len(self.orders) == 1:
            return self.orders[0]
        if len(lengths := {days_between(timeframe) for timeframe in timeframes}) == 1 and (length := lengths.pop()):
            scores = {}
            for order in self.orders:
                days = sorted({parse_timestamp(text, order).local for text in self.ambiguous})
                scores[order] = _share_of_fitting_gaps(days, length)
            best = max(scores, key=lambda order: scores[order])
            if scores[best] > 0.5 and all(share < 0.25 for order, share in scores.items() if order != best):
                self.reason = ", inferred from the intervals between bars"
                return best
        parsed = {}
        for text in self.ambiguous:
            parsed[text] = {order: parse_timestamp(text, order).local for order in self.orders}
        doubtful = sorted(text for text, days in parsed.items() if len(set(days.values())) > 1)
        if not doubtful:
            return self.orders[0]  # 06/06/2024
        first = doubtful[0]
        readings = [f"{day:%Y-%m-%d} ({ORDERS[order]})" for order, day in parsed[first].items()]
        raise ParseError(f"{first} could be {' or '.join(readings)}")


def _parses_in_order(text: str, order: str) -> bool:
    if order == "mdy" and "." in text:
        return False  # dates with dots never have the month first
    try:
        parse_timestamp(text, order)
    except ParseError:
        return False
    return True


def choose_first_year(texts: Collection[str], order: str) -> int:
    """Infer the four-digit year of the earliest of some dates with two-digit years.

    The dates are assumed to cover one continuous period.

    Raises:
        ParseError: the dates could lie in more than one century.
    """
    days = {text: parsed.local for text in texts if (parsed := try_timestamp(text, order, 2000))}
    years = sorted({day.year % 100 for day in days.values()})
    if not any(RECENT <= year < FIRST_YEAR % 100 for year in years):
        return min((FIRST_YEAR + (year - FIRST_YEAR) % 100 for year in years), default=FIRST_YEAR)
    gaps = sorted(((year - before - 1) % 100, year) for before, year in pairwise((years[-1], *years)))
    (widest, first) = gaps[-1]
    inner = max((gap for gap, _ in gaps[:-1]), default=0)
    if inner < min(widest, YEARS_APART_MAX):
        if first != years[0] or years[-1] >= FIRST_YEAR % 100:
            return 1900 + first
        # A date of 19xx is one weekday later than that of 20xx, and most exchanges are closed at weekends.
        weekdays = {day.weekday() for day in days.values()}
        if years[-1] >= DISTANT and SUNDAY in weekdays and SATURDAY not in weekdays:
            return 1900 + first
        if years[-1] < DISTANT and FRIDAY in weekdays and not weekdays & {SATURDAY, SUNDAY}:
            return 2000 + first
    text = max(days, key=lambda text: (days[text].year % 100 < FIRST_YEAR % 100, days[text]))
    cause = f"{text} could be in {days[text].year - 100} or {days[text].year}"
    raise ParseError(cause, f"Name the year of the earliest date, as in --first-year {1900 + first} or {2000 + first}")


def _share_of_fitting_gaps(days: list[datetime], length: tuple[int, int]) -> float:
    """Return the fraction of intervals that fit the timeframe; an inconclusive 0.3 if there are too few."""
    low, high = length
    gaps = [(later - day).days for day, later in pairwise(days)]
    return sum(low <= gap <= high for gap in gaps) / len(gaps) if len(gaps) > 1 else 0.3


def _pad_hour(digits: str) -> str:
    """Restore the leading zero of the hour in YYYYMMDDHMMSS."""
    return f"{digits[:8]}0{digits[8:]}" if len(digits) == 13 else digits
