"""Read the timestamp of a MongoDB document in Python, and build MongoDB filters that select documents by time.

A BSON date is always accepted as a timestamp. Depending on the dataset's `time_format`, numbers since 1970, ISO 8601
strings or ObjectIds are accepted too. A document without a valid timestamp is called *undated*, and is never moved.

The MongoDB filter (`TimeField.filter`) and the Python parser (`TimeField.instant`) must agree to the microsecond.
Otherwise a move could lose or duplicate a document.

UTC offsets come from Python, because the server may have a different version of the time zone database. Reading one day
of ISO strings scans three days of the index. If a new time zone database changes a past offset, a document near the
boundary of a time range can end up in the neighboring range.

Rejected alternatives:

- Converting the field, or adding a date field, changes the application's documents and races with its writes.
- The format cannot be detected per value, because seconds and milliseconds overlap, and strings without a zone are
  ambiguous.
- `$toDate` and `$dateFromString` use no index, accept different strings than Python, and stop at milliseconds.
- If only the client tested the strings, every count, copy and delete would need a list of `_id`s.
"""

from __future__ import annotations

import math
import re
from bisect import bisect_left
from collections.abc import Mapping
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from fractions import Fraction
from itertools import accumulate, pairwise
from typing import Any
from zoneinfo import ZoneInfo

from tiering.model import Dataset, TimeFormat

Filter = dict[str, Any]

_EPOCH = datetime(1970, 1, 1, tzinfo=UTC)
_MICRO = timedelta(microseconds=1)
_WALL_EPOCH = _EPOCH.replace(tzinfo=None)
_SECOND = 10**6
_MINUTE = 60 * 10**6
_DAY = 86_400 * 10**6
FIRST = (datetime.min - _WALL_EPOCH) // _MICRO
END = (datetime.max - _WALL_EPOCH) // _MICRO + 1
"""The exclusive upper limit of supported times (the end of the year 9999), in microseconds since 1970."""

MICROS_PER = {TimeFormat.EPOCH_SECONDS: _SECOND, TimeFormat.EPOCH_MILLIS: 1000, TimeFormat.EPOCH_MICROS: 1}
_NUMBER_MAX = 2**53 - 1
"""The largest integer up to which doubles are exact, so that one query bound works for both integers and doubles.

As microseconds since 1970, this covers the years 1684 to 2255.
"""

_MISTAKEN_FIRST = 10**8
_MISTAKEN_END = 10**13
"""The time (April 1970, in microseconds) before which an epoch number was probably written in the wrong unit.

For example, seconds that are read as milliseconds give a date in early 1970. Numbers between `_MISTAKEN_FIRST` and this
time are treated as invalid, because their documents would otherwise expire immediately.
"""

_OFFSET_MAX = 16 * 60 * _MINUTE
_VALID_DAY = (
    "(?!000[01]|9999)(?=[0-9]{4}-(?:(?:0[1-9]|1[0-2])-(?:0[1-9]|1[0-9]|2[0-8])|(?:0[13-9]|1[0-2])-(?:29|30)"
    "|(?:0[13578]|1[02])-31)|(?:[0-9]{2}(?:0[48]|[2468][048]|[13579][26])|(?:[02468][048]|[13579][26])00)-02-29)"
)
_DATE = f"^{_VALID_DAY}([0-9]{{4}})-([0-9]{{2}})-([0-9]{{2}})"
_CLOCK = "[Tt ]([01][0-9]|2[0-3]):([0-5][0-9])(?::([0-5][0-9])(?:[.,]([0-9]{1,6})[0-9]{0,12})?)?"
_ZONE = " ?(?:([Zz])|([+-])(0[0-9]|1[0-5])(?::?([0-5][0-9]))?)"
_WITH_ZONE = re.compile(rf"{_DATE}{_CLOCK}{_ZONE}(?![\s\S])")
_ANY_ISO = re.compile(rf"{_DATE}(?:{_CLOCK}(?:{_ZONE})?)?(?![\s\S])")
"""The ISO 8601 patterns that Python and MongoDB both use. They accept only real dates in the years 2 to 9998."""

_NUMBERS = ("double", "int", "long", "decimal")
_TEXTS = ("string", "symbol")
_NEVER_TIMES = (
    *("object", "binData", "undefined", "bool", "regex", "dbPointer", "javascript"),
    *("javascriptWithScope", "timestamp", "minKey", "maxKey"),
)


@dataclass(frozen=True, slots=True)
class TimeField:
    """The field that holds the timestamp of the documents in a MongoDB collection.

    Attributes:
        name: The field's path, in dot notation.
        zone: The IANA time zone for ISO strings without an offset. If empty, such strings are not valid timestamps.
    """

    name: str
    format: TimeFormat = TimeFormat.DATE
    zone: str = ""

    def __str__(self) -> str:
        return f"time_format: {self.format}" + (f" and time_zone: {self.zone}" if self.zone else "")

    @property
    def array_paths(self) -> list[str]:
        """The paths that must not contain an array for the timestamp to be valid: the field and its parents, except
        `_id`.
        """
        paths = accumulate(self.name.split("."), "{}.{}".format)
        return [path for path in paths if path != "_id"]

    @property
    def projection(self) -> dict[str, int]:
        """The MongoDB projection that returns only the time field."""
        return {"_id": 1} if self.name.partition(".")[0] == "_id" else {"_id": 0, self.name: 1}

    def value_in(self, document: Any) -> Any:
        """Return the field's value in a decoded document; None if it is missing or lies in an array."""
        for name in self.name.split("."):
            document = document.get(name) if isinstance(document, Mapping) else None
        return document

    def instant(self, value: object) -> datetime | None:
        """Convert a value of the time field, as decoded by pymongo, to a UTC datetime. Return None if it is not a valid
        time.
        """
        micros = self.micros(value)
        return None if micros is None else _EPOCH + micros * _MICRO

    def micros(self, value: Any) -> int | None:
        """Convert a value of the time field to microseconds since 1970. Return None if it is not a valid time."""
        if type(value) is str:  # JavaScript code is decoded as a subclass
            return self._text_micros(value) if self.format is TimeFormat.ISO else None
        micros = None
        if isinstance(value, datetime):
            micros = (value - (_EPOCH if value.tzinfo else _WALL_EPOCH)) // _MICRO
        elif type(value).__name__ == "DatetimeMS":
            micros = int(value) * 1000
        elif self.format is TimeFormat.OBJECT_ID and type(value).__name__ == "ObjectId":
            micros = int.from_bytes(value.binary[:4]) * _SECOND
        elif self.format in MICROS_PER:
            micros = _number_micros(value, MICROS_PER[self.format])
        return micros if micros is not None and FIRST <= micros < END else None

    def filter(self, begin: datetime, end: datetime) -> Filter:
        """Return the MongoDB filter for the documents of `[begin, end)`. It can use an index on the field."""
        dates, *format_filters = self.filters(begin, end)
        return {"$or": [dates, *format_filters]} if format_filters else dates

    def filters(self, begin: datetime, end: datetime) -> list[Filter]:
        """Return MongoDB filters for the time range `[begin, end)`: one for BSON dates, and one for the declared
        format, if any.

        MongoDB sorts dates, numbers and ObjectIds in time order. Strings with different UTC offsets sort only
        approximately.
        """
        first = max((begin - _EPOCH) // _MICRO, FIRST)
        after = min((end - _EPOCH) // _MICRO, END)
        filters = [self._scalar_filter(_date_range(first, after))]
        if self.format is TimeFormat.ISO:
            text = self._scalar_filter(_text_range(first, after) | {"$regex": self._pattern.pattern})
            filters.append(text | {"$expr": self._text_is_within(first, after)})
        elif self.format in MICROS_PER:
            scale = MICROS_PER[self.format]
            wrong_scale = {"$nor": [{self.name: _wrong_scale_filter(scale)}]} if first <= _MISTAKEN_END else {}
            filters.append(self._scalar_filter(_number_range(first, after, scale)) | wrong_scale)
        elif self.format is TimeFormat.OBJECT_ID:
            filters.append(self._scalar_filter(_object_id_range(first, after)))
        return filters

    def undated_filter(self) -> Filter:
        """Return the MongoDB filter for documents without a valid time.

        It can use indexes, but with the `iso` format it must inspect every string.
        """
        dates = _date_range(FIRST, END)
        types = [*_NEVER_TIMES]
        tests: list[Filter] = [{"$eq": None}, {"$lt": dates["$gte"]}, {"$gt": dates["$lte"]}]
        if self.format in MICROS_PER:
            numbers = _number_range(FIRST, END, MICROS_PER[self.format])
            tests += [{"$lt": numbers["$gte"]}, {"$gte": numbers["$lt"]}, {"$eq": math.nan}]
            tests.append(_wrong_scale_filter(MICROS_PER[self.format]))
        else:
            types += _NUMBERS
        if self.format is TimeFormat.ISO:
            tests.append({"$gte": "", "$not": {"$regex": self._pattern.pattern}})
        else:
            types += _TEXTS
        if self.format is not TimeFormat.OBJECT_ID:
            types.append("objectId")
        arrays: list[Filter] = [{path: {"$type": "array"}} for path in self.array_paths]
        return {"$or": arrays + [{self.name: test} for test in (*tests, {"$type": types})]}

    def lookalikes(self, begin: datetime, end: datetime) -> list[tuple[TimeFormat, Filter]]:
        """Return MongoDB filters that find timestamps which the configured format cannot read, each with a format that
        could.

        Each filter needs one index lookup. The filter for strings without a time zone needs a scan, so it is limited to
        `[begin, end)`.
        """
        filters = [
            (
                time_format,
                self._scalar_filter({"$gte": 3 * 10**14 // scale, "$lt": 9 * 10**15 // scale}),
            )  # 1979 to 2255
            for time_format, scale in MICROS_PER.items()
            if time_format is not self.format
        ]
        if self.format is not TimeFormat.ISO:
            filters.append(
                (TimeFormat.ISO, self._scalar_filter(_text_range(FIRST, END) | {"$regex": _ANY_ISO.pattern}))
            )
        elif not self.zone:
            texts = _text_range((begin - _EPOCH) // _MICRO, (end - _EPOCH) // _MICRO)
            zoneless = {"$regex": f"(?!{_WITH_ZONE.pattern}){_ANY_ISO.pattern}"}
            filters.append((TimeFormat.ISO, self._scalar_filter(texts | zoneless)))
        return filters

    def _scalar_filter(self, test: Filter) -> Filter:
        """Build a filter that applies `test` to the field, excluding arrays, whose elements MongoDB would match."""
        query: Filter = {path: {"$not": {"$type": "array"}} for path in self.array_paths}
        query[self.name] = query.get(self.name, {}) | test
        return query

    @property
    def _pattern(self) -> re.Pattern[str]:
        return _ANY_ISO if self.zone else _WITH_ZONE

    def _text_micros(self, text: str) -> int | None:
        if not (match := self._pattern.match(text)):
            return None
        *parts, fraction, utc, sign, hours, minutes = match.groups("")
        year, month, day, hour, minute, second = (int(part or 0) for part in parts)
        wall = (datetime(year, month, day, hour, minute, second, int(fraction.ljust(6, "0")), UTC) - _EPOCH) // _MICRO
        if sign:
            return wall - int(sign + "1") * (int(hours) * 60 + int(minutes or 0)) * _MINUTE
        return wall if utc else wall - self._utc_offset(wall)

    def _utc_offset(self, wall: int) -> int:
        """Return the zone's UTC offset at a local time, in microseconds.

        If a clock change repeats or skips that time, use the offset from before the change.
        """
        return (ZoneInfo(self.zone).utcoffset(_wall_time(wall)) or timedelta()) // _MICRO

    def _text_is_within(self, first: int, after: int) -> Filter:
        """Build a MongoDB expression that tests exactly whether ISO text lies in `[first, after)`.

        Parsing is slow, so the text is parsed only if its date alone does not settle the answer.
        """

        def on_days(begin: int, end: int) -> Filter:
            return _between_expression("$$text", _iso_day(begin + _DAY - 1), _iso_day(end))

        exact = _let_expression("at", self._parse_expression(first, after), _between_expression("$$at", first, after))
        is_utc = {"$or": [{"$gt": [{"$indexOfBytes": ["$$text", zone]}, 0]} for zone in ("Z", "+00:00")]}
        is_inside = {"$cond": [is_utc, on_days(first, after), on_days(first + _OFFSET_MAX, after - _OFFSET_MAX)]}
        is_near = {"$cond": [is_utc, on_days(first - _DAY + 1, after + _DAY - 1), True]}
        test = {"$cond": [is_inside, True, {"$cond": [is_near, exact, False]}]}
        is_text = {"$in": [{"$type": f"${self.name}"}, list(_TEXTS)]}
        return {"$cond": [is_text, _let_expression("text", {"$toUpper": f"${self.name}"}, test), False]}

    def _parse_expression(self, *bounds: int) -> Filter:
        """Build a MongoDB expression that converts `$$text` to microseconds since 1970, or to null.

        The result is only exact enough for a comparison with `bounds`.
        """

        def group(index: int, default: str | None = "0") -> Filter:
            return {"$ifNull": [{"$arrayElemAt": ["$$match.captures", index]}, default]}

        def number(index: int) -> Filter:
            return {"$toLong": group(index)}

        parts = {name: number(i) for i, name in enumerate(("year", "month", "day", "hour", "minute", "second"))}
        fraction = {"$toLong": {"$substrBytes": [{"$concat": [group(6), "00000"]}, 0, 6]}}
        wall = {"$add": [{"$multiply": [{"$toLong": {"$dateFromParts": parts}}, 1000]}, fraction]}
        minutes = {"$add": [{"$multiply": [number(9), 60]}, number(10)]}
        written_offset = {"$multiply": [minutes, {"$cond": [{"$eq": [group(8), "-"]}, -_MINUTE, _MINUTE]}]}
        offset = {"$cond": [{"$or": [group(7, None), group(8, None)]}, written_offset, self._offset_near(*bounds)]}
        # The server may evaluate this for any text, and $regexFind fails on invalid UTF-8.
        is_ascii = {"$eq": [{"$ltrim": {"input": "$$text", "chars": "0123456789-+:., TZ"}}, ""]}
        match = {"$cond": [is_ascii, {"$regexFind": {"input": "$$text", "regex": self._pattern.pattern}}, None]}
        return _let_expression(
            "match",
            match,
            {"$cond": ["$$match", _let_expression("wall", wall, {"$subtract": ["$$wall", offset]}), None]},
        )

    def _offset_near(self, *bounds: int) -> Filter | int:
        """Build a MongoDB expression for the zone's UTC offset at the local time `$$wall`.

        The offset is exact wherever it affects a comparison with one of `bounds`.

        The server's own time zone database is not used, because it can be another release than Python's.
        """
        if not self.zone:
            return 0
        seconds = sorted((bound + side) // _SECOND for bound in bounds for side in (-_DAY, _DAY))
        offset: Filter | int = self._utc_offset(seconds[-1] * _SECOND)
        for early, late in reversed(list(pairwise(seconds))):
            if (old_offset := self._utc_offset(early * _SECOND)) != self._utc_offset(late * _SECOND):
                change = self._find_offset_change(early, late) * _SECOND
                offset = {"$cond": [{"$lt": ["$$wall", change]}, old_offset, offset]}
        return offset

    def _find_offset_change(self, early: int, late: int) -> int:
        """Find the second between the local times `early` and `late` at which the time zone's UTC offset changes."""
        old_offset = self._utc_offset(early * _SECOND)
        return early + bisect_left(
            range(early, late), True, key=lambda at: self._utc_offset(at * _SECOND) != old_offset
        )


def time_field(dataset: Dataset) -> TimeField:
    """Return the path, format and time zone of the field that holds the timestamps of a MongoDB dataset."""
    return TimeField(dataset.time_path or dataset.time_column, dataset.time_format, dataset.time_zone)


def time_filter(dataset: Dataset, begin: datetime, end: datetime) -> Filter:
    """Return the MongoDB filter for a dataset's documents of `[begin, end)`.

    Sorting them by the field gives time order only if the format is `date`; otherwise sort by `instant_of`.
    """
    return time_field(dataset).filter(begin, end)


def instant_of(dataset: Dataset, value: object) -> datetime | None:
    """Convert a value of a MongoDB dataset's time field to a UTC datetime. Return None if it is not a valid time."""
    return time_field(dataset).instant(value)


def _number_micros(value: Any, scale: int) -> int | None:
    """Convert an epoch number to microseconds since 1970, rounded to the nearest. Return None if it is not a valid
    time.

    `scale` is the number of microseconds per step. A Decimal128 is first rounded down to a double.
    """
    if type(value).__name__ == "Decimal128":
        exact = value.to_decimal()
        if not exact.is_finite():
            return None
        value = math.nextafter(float(exact), -math.inf) if exact.from_float(float(exact)) > exact else float(exact)
    if isinstance(value, bool) or not isinstance(value, int | float) or not -_NUMBER_MAX <= value < _NUMBER_MAX:
        return None
    if _MISTAKEN_FIRST <= value < _MISTAKEN_END // scale:
        return None
    numerator, denominator = value.as_integer_ratio()
    return int((2 * numerator * scale + denominator) // (2 * denominator))


def _number_range(first: int, after: int, scale: int) -> Filter:
    def lowest_double(micros: int) -> float:
        """Return the smallest double that `_number_micros` converts to this time or a later one."""
        exact = min(max(Fraction(2 * micros - 1, 2 * scale), Fraction(-_NUMBER_MAX)), Fraction(_NUMBER_MAX))
        return math.nextafter(float(exact), math.inf) if float(exact) < exact else float(exact)

    return {"$gte": lowest_double(first), "$lt": lowest_double(after)}


def _wrong_scale_filter(scale: int) -> Filter:
    return {"$gte": _MISTAKEN_FIRST, "$lt": _MISTAKEN_END // scale}


def _date_range(first: int, after: int) -> Filter:
    """Return the MongoDB condition for BSON dates, which are whole milliseconds, in `[first, after)`.

    The condition uses an inclusive upper bound, because Python cannot represent the year 10000.
    """
    lowest = -(-first // 1000) * 1000
    highest = (after - 1) // 1000 * 1000
    return {"$gte": _EPOCH + lowest * _MICRO, "$lte": _EPOCH + highest * _MICRO} if lowest <= highest else {"$in": []}


def _object_id_range(first: int, after: int) -> Filter:
    """Return the MongoDB condition for ObjectIds whose time is in `[first, after)`.

    An ObjectId begins with the seconds since 1970 as an unsigned 32-bit number.
    """
    from bson import ObjectId

    lowest = max(-(-first // _SECOND), 0)
    highest = min((after - 1) // _SECOND, 2**32 - 1)
    if lowest > highest:
        return {"$in": []}
    return {"$gte": ObjectId(lowest.to_bytes(4) + bytes(8)), "$lte": ObjectId(highest.to_bytes(4) + b"\xff" * 8)}


def _text_range(first: int, after: int) -> Filter:
    """Return a MongoDB string range that covers all ISO text in `[first, after)`, whatever its UTC offset."""
    return {"$gte": _iso_day(first - _OFFSET_MAX), "$lt": _iso_day(after + _OFFSET_MAX + _DAY)}


def _wall_time(micros: int) -> datetime:
    return _WALL_EPOCH + min(max(micros, FIRST), END - 1) * _MICRO


def _iso_day(micros: int) -> str:
    return _wall_time(micros).date().isoformat()


def _let_expression(name: str, value: Filter, expression: Filter) -> Filter:
    return {"$let": {"vars": {name: value}, "in": expression}}


def _between_expression(value: str, first: object, after: object) -> Filter:
    return {"$and": [{"$gte": [value, first]}, {"$lt": [value, after]}]}
