"""Detect the date format of a column and parse its timestamps. Ambiguous values are rejected, never guessed.

The format is inferred from the whole column: 13/01/2024 shows that the day also comes first in 02/01/2024, and so can
the intervals between daily bars. The result never depends on today's date.
"""

from __future__ import annotations

import re
import unicodedata
from collections.abc import Collection, Iterable
from dataclasses import dataclass, field
from datetime import UTC, datetime, timedelta, tzinfo
from itertools import pairwise

from tiering.ingest.files.plan.names import ParseError
from tiering.ingest.files.plan.zones import AMBIGUOUS, explain_ambiguity, parse_zone

ORDERS = {"dmy": "day/month/year", "mdy": "month/day/year", "ymd": "year/month/day"}
STEPS = {"d": (1, 4), "w": (5, 10), "mo": (27, 33), "q": (85, 95), "y": (350, 380)}
"""Timeframe → the minimum and maximum days between consecutive bars, allowing for weekends and holidays."""

MONTHS = ("jan", "feb", "mar", "apr", "may", "jun", "jul", "aug", "sep", "oct", "nov", "dec")
POSTGRESQL_ONLY = re.compile(r"[+-]?infinity|epoch|now|today|yesterday|tomorrow|.*\d BC|\d{5,6}-\d\d-\d\d.*", re.I)
"""Unambiguous values that only PostgreSQL can parse. They are passed through."""

_WEEKDAY = re.compile(
    r"^(?:mon|tues?|wed(?:nes)?|thu(?:rs)?|fri|sat(?:ur)?|sun)(?:day)?\b[,. ]*"
    r"|[,，(（ ]*(?:星期|周|礼拜)?[一二三四五六日天][)）]?(?=$|\s)",
    re.I,
)
_YEAR_FIRST = re.compile(r"(\d{4})(?:([-/.])(\d{1,2})\2(\d{1,2})|年\s*(\d{1,2})月\s*(\d{1,2})[日号]?)")
_AMBIGUOUS_DATE = re.compile(r"(\d{1,2})([-/.])(\d{1,2})\2(\d{4}|\d{2})(?!\d)")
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
"""Digits of a Unix timestamp → its ticks per second. Seconds have 10 digits from 2001 on, and 9 before."""


@dataclass(frozen=True, slots=True)
class Timestamp:
    """A parsed timestamp, before any time zone conversion.

    Attributes:
        local: the date and time as written.
        zone: the zone as written; None if there is none.
        has_time: False for a date.
        fraction: digits beyond microseconds, which are passed on to PostgreSQL.
    """

    local: datetime
    zone: tzinfo | None = None
    has_time: bool = False
    fraction: str = ""


def normalise_text(text: str) -> str:
    """Normalise full-width characters, and strip whitespace and the apostrophe that marks text in spreadsheets."""
    return unicodedata.normalize("NFKC", text).strip().strip("'\ufeff").strip()


def parse_timestamp(text: str, order: str = "", zone: tzinfo | None = None) -> Timestamp:
    """Parse a timestamp. `order` resolves an ambiguous date, and `zone` an ambiguous zone abbreviation.

    Raises:
        ParseError: the text is invalid or ambiguous.
    """
    text = normalise_text(text)
    if _NUMBER.fullmatch(text) and (counted := _from_number(text)):
        return counted
    text = re.sub(r"^(\d+)\.0+$", r"\1", text)  # pandas writes 20240105.0 if the column has a missing date
    text = _WEEKDAY.sub("", text, count=1).strip()
    day, end, rest = _day(text, order)
    if rest is not None:
        return Timestamp(day + rest, None, has_time=True)
    if not text[end:].strip():
        return Timestamp(day)
    found = _TIME.match(text, end)
    if found is None:
        raise ParseError
    since, fraction = _clock(found)
    named = text[found.end() :].strip()
    return Timestamp(day + since, _zone(named, zone) if named else None, has_time=True, fraction=fraction)


def _from_number(text: str) -> Timestamp | None:
    """Parse a Unix timestamp or a spreadsheet's serial date. Return None for digits that may be a compact date."""
    digits, _, part = text.partition(".")
    if len(digits) == 5 and _EXCEL_DAYS[0] <= int(digits) < _EXCEL_DAYS[1]:
        seconds = round(float(f"0.{part or 0}") * 86_400)
        return Timestamp(datetime(1899, 12, 30) + timedelta(days=int(digits), seconds=seconds), None, bool(seconds))
    if part.strip("0"):
        if len(digits) in (9, 10):
            since = timedelta(seconds=int(digits), microseconds=int(f"{part:0<6}"[:6]))
            return Timestamp(datetime(1970, 1, 1) + since, UTC, has_time=True)
        raise ParseError
    if _is_compact(digits) or len(digits) not in _EPOCHS:
        return None
    seconds, rest = divmod(int(digits), _EPOCHS[len(digits)])
    microseconds, lost = divmod(rest * 1_000_000, _EPOCHS[len(digits)])
    if lost:
        raise ParseError("more precise than a microsecond")
    return Timestamp(datetime(1970, 1, 1) + timedelta(seconds=seconds, microseconds=microseconds), UTC, has_time=True)


def _is_compact(digits: str) -> bool:
    found = _COMPACT.fullmatch(digits)
    return bool(found) and 1 <= int(found[2]) <= 12 and 1 <= int(found[3]) <= 31 and int(found[4] or 0) < 24  # type: ignore[index]


def _day(text: str, order: str) -> tuple[datetime, int, timedelta | None]:
    """Parse the date at the start of a text. Return its midnight, its end position, and the time in a compact form."""
    if found := _YEAR_FIRST.match(text):
        return _date(found[1], found[3] or found[5], found[4] or found[6]), found.end(), None
    if found := _COMPACT.match(text):
        rest = None
        if found[4]:
            rest = _since(int(found[4]), int(found[5]), int(found[6] or 0)) + timedelta(milliseconds=int(found[7] or 0))
            if text[found.end() :].strip(" 0"):
                raise ParseError
        return _date(found[1], found[2], found[3]), found.end(), rest
    for pattern, (y, m, d) in ((_DAY_MONTH, (3, 2, 1)), (_MONTH_DAY, (3, 1, 2))):
        if (found := pattern.match(text)) and found[m][:3].lower() in MONTHS:
            return _date(found[y], str(MONTHS.index(found[m][:3].lower()) + 1), found[d]), found.end(), None
    if found := _AMBIGUOUS_DATE.match(text):
        if not order:
            raise ParseError("the order of day and month is ambiguous")
        parts = dict(zip(order, (found[1], found[3], found[4]), strict=True))
        if len(parts["d"]) > 2:
            raise ParseError(f"expected {ORDERS[order]}")
        return _date(parts["y"], parts["m"], parts["d"]), found.end(), None
    raise ParseError


def _date(year: str, month: str, day: str) -> datetime:
    full = int(year) if len(year) == 4 else int(year) + (1900 if int(year) >= 69 else 2000)
    try:
        return datetime(full, int(month), int(day))
    except ValueError:
        raise ParseError("day or month out of range") from None


def _since(hour: int, minute: int, second: int) -> timedelta:
    if minute > 59 or second > 60 or hour > 24 or (hour == 24 and (minute or second)):
        raise ParseError("time of day out of range")
    return timedelta(hours=hour, minutes=minute, seconds=second)


def _clock(found: re.Match[str]) -> tuple[timedelta, str]:
    hour, half = int(found[2]), (found[8] or "").lower()
    if half or found[1]:
        is_later = half == "p" or found[1] == "下午"
        if hour > 12 or (half and not hour):
            raise ParseError("time of day out of range")
        hour = hour % 12 + 12 * is_later
    digits = found[5] or ""
    since = _since(hour, int(found[3] or found[6] or 0), int(found[4] or found[7] or 0))
    return since + timedelta(microseconds=int(f"{digits:0<6}"[:6])), digits[6:].rstrip("0")


def _zone(text: str, otherwise: tzinfo | None) -> tzinfo:
    name = text.strip("[]() ")
    if name.upper() in AMBIGUOUS:
        if otherwise is None:
            raise ParseError(*explain_ambiguity(name))
        return otherwise
    if (zone := parse_zone(name)) is None or name[:1].isdigit():
        raise ParseError
    return zone


# -- inferring the date order -----------------------------------------------------------------------------------


@dataclass(slots=True)
class Evidence:
    """Accumulates evidence for the order of day, month and year in a column.

    Attributes:
        ambiguous: the dates whose format alone does not show the order.
        orders: the orders that are consistent with every date so far.
    """

    ambiguous: set[str] = field(default_factory=set)
    orders: tuple[str, ...] = tuple(ORDERS)

    def add(self, texts: Iterable[str | None]) -> None:
        """Add values of the column."""
        cleaned = (_WEEKDAY.sub("", normalise_text(text), count=1).strip() for text in texts if text)
        new = {found[0] for text in cleaned if (found := _AMBIGUOUS_DATE.match(text))} - self.ambiguous
        self.ambiguous |= new
        self.orders = tuple(order for order in self.orders if all(_reads(text, order) for text in new))

    @property
    def is_ambiguous(self) -> bool:
        """Whether several orders remain possible."""
        return bool(self.ambiguous) and len(self.orders) > 1

    def choose(self, timeframes: Collection[str]) -> str:
        """Choose a key of `ORDERS`, or "" if no date needs one. Ties are broken by the intervals between the bars.

        Raises:
            ParseError: no order fits, or more than one.
        """
        if not self.ambiguous:
            return ""
        if not self.orders:
            raise ParseError("inconsistent dates: some have the day first, others the month")
        if len(self.orders) == 1:
            return self.orders[0]
        if len(lengths := {step_of(timeframe) for timeframe in timeframes}) == 1 and (length := lengths.pop()):
            days = {order: sorted({parse_timestamp(t, order).local for t in self.ambiguous}) for order in self.orders}
            near = {order: _share_near(days[order], length) for order in self.orders}
            best = max(near, key=lambda order: near[order])
            if near[best] > 0.5 and all(share < 0.25 for order, share in near.items() if order != best):
                return best
        read = {text: {order: parse_timestamp(text, order).local for order in self.orders} for text in self.ambiguous}
        doubtful = sorted(text for text, days in read.items() if len(set(days.values())) > 1)
        if not doubtful:
            return self.orders[0]  # 06/06/2024
        first = doubtful[0]
        readings = [f"{day:%Y-%m-%d} ({ORDERS[order]})" for order, day in read[first].items()]
        raise ParseError(f"{first} could be {' or '.join(readings)}")


def _reads(text: str, order: str) -> bool:
    if order == "mdy" and "." in text:
        return False  # dates with dots never have the month first
    try:
        parse_timestamp(text, order)
    except ParseError:
        return False
    return True


def step_of(timeframe: str) -> str:
    """Return the key of `STEPS` for a timeframe ("d" if it is intraday), or "" if it is not a timeframe."""
    found = re.fullmatch(r"\d*(s|m|min|h|d|w|mo|q|y)", timeframe)
    return "" if found is None else found[1] if found[1] in STEPS else "d"


def is_of_whole_days(timeframe: str) -> bool:
    """Return whether the bars of a timeframe have a date but no time of day."""
    return re.fullmatch(r"\d*(d|w|mo|q|y)", timeframe) is not None


def _share_near(days: list[datetime], length: str) -> float:
    """Return the fraction of intervals that fit the timeframe; an inconclusive 0.3 if there are too few."""
    low, high = STEPS[length]
    gaps = [(later - day).days for day, later in pairwise(days)]
    return sum(low <= gap <= high for gap in gaps) / len(gaps) if len(gaps) > 1 else 0.3
