"""Conversions between times and the values of a table's time column, for date types and for epoch numbers.

`TimeAxis` is the interface. To add an encoding, add a subclass, a value of `TimeFormat`, and an entry in table_time.py.
The subclasses for IDs such as UUIDv7 are in key_axes.py.

Methods whose names end in `_sql` take and return PostgreSQL expressions. They add no braces or percent signs, so their
results can be used in format strings. stores/postgres/times.py builds conditions from them.
"""

from __future__ import annotations

import math
from abc import ABC, abstractmethod
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from datetime import UTC, date, datetime, time, timedelta
from decimal import Decimal
from fractions import Fraction
from typing import TYPE_CHECKING, Any, ClassVar, override

from tiering.model import Column, Dataset, Kind, TimeFormat, Unit
from tiering.model.document_time import END, FIRST, MICROS_PER

if TYPE_CHECKING:
    import pyarrow as pa

UNIX_EPOCH = datetime(1970, 1, 1, tzinfo=UTC)
DATED_RANGE = datetime(1, 1, 2, tzinfo=UTC), datetime(9999, 1, 1, tzinfo=UTC)
"""The supported range of times. Rows with a time outside this range are never moved."""

NUMBER_KINDS = (Kind.INT4, Kind.INT8, Kind.FLOAT8)
_CALENDAR_KINDS = (Kind.TIMESTAMPTZ, Kind.TIMESTAMP, Kind.DATE)
_MICRO = timedelta(microseconds=1)
_TYPE_HINT = (
    "Choose a time_column of type timestamptz, timestamp, date, integer, bigint or double precision. "
    "For a key that begins with its time, write time_format: uuid7, ulid or ulid_lowercase."
)

TimeFilter = tuple[str, tuple[Any, ...]]
"""A filter on the time column: an operator and its operands. Only `=` takes several, and then means IN."""


class TimeAxis(ABC):
    """Converts between times and the values of a table's time column. Later times have greater values."""

    is_native: ClassVar[bool] = False
    """Whether Iceberg and TimescaleDB recognize the column as a time, and so can partition by it."""

    partitions_can_be_units: ClassVar[bool] = True
    """Whether a user's range partition can be moved whole, because all of its rows have a valid time."""

    has_marker_bounds: ClassVar[bool] = True
    """Whether Tiering's SQL function `marker_bound` can convert a time to a value of this column type."""

    @property
    def parameters(self) -> dict[str, int]:
        """The policy settings other than `time_format` that configure this encoding, with their values."""
        return {}

    @property
    def dated_range(self) -> tuple[datetime, datetime]:
        """The range of times that are valid in this encoding. Rows with a time outside this range are never moved."""
        return DATED_RANGE

    @property
    def alphabet(self) -> str:
        """The characters that the column's collation must sort in byte order. Empty unless the column contains text."""
        return ""

    @property
    def tick_micros(self) -> int | None:
        """The microseconds in one step of an epoch number, such as 1000 for milliseconds. None for other encodings."""
        return None

    @property
    def marker_scale(self) -> int | None:
        """The steps per second of an epoch number, such as 1000 for milliseconds. None for other encodings."""
        return 10**6 // self.tick_micros if self.tick_micros else None

    @property
    def rival_formats(self) -> Mapping[TimeFormat, int]:
        """The other epoch formats that the user may have meant in the policy file, each with its microseconds per
        step.
        """
        return {}

    @abstractmethod
    def find_problems(self, dataset: Dataset, column: Column) -> Iterator[tuple[str, str]]:
        """Yield each reason why a column cannot be the dataset's time column, with its remedy."""

    def can_read(self, pg_type: str) -> bool:
        """Return whether `timestamptz_sql` can convert a column of this type, or its elements.

        An empty `pg_type` means that there is no such column.
        """
        return bool(pg_type)

    def describe_undated(self, dataset: Dataset) -> str:
        """Describe the rows without a valid time, as a phrase that follows "rows" in a message."""
        text = "with a time outside the calendar (infinity, BC, year 9999 or later)"
        return f"{text} or without a time" if dataset.table else text

    # -- from values to times -----------------------------------------------------------------------------------

    @abstractmethod
    def parse(self, text: str) -> Any:
        """Parse a value of the time column from PostgreSQL's text output. Raise ValueError or ArithmeticError if it is
        invalid.
        """

    @abstractmethod
    def time_of(self, value: Any) -> datetime | None:
        """Return the time of a value, limited to the years 1 to 9999; None if it is not a time."""

    def position_of(self, value: Any) -> datetime | None:
        """Return the time that corresponds to a value's sort position, even if the value is not a valid time for a row.

        This is used for partition bounds and for the operands of comparisons.
        """
        return self.time_of(value)

    def well_formed_sql(self, value: str) -> str:
        """Return a SQL condition that rejects malformed values which sort among the valid ones, or "" if none is
        needed.
        """
        return ""

    def day_of(self, text: str) -> str:
        """Return the date, as YYYY-MM-DD, of a column value in PostgreSQL's text form; "" if it is not a time."""
        try:
            at = self.time_of(self.parse(text))
        except ValueError, ArithmeticError:  # the column's type has changed
            return text[:10]
        return at.date().isoformat() if at else ""

    @abstractmethod
    def arrow_times(self, values: pa.Array) -> pa.Array:
        """Convert an Arrow array of time column values from a Parquet file to UTC timestamps with microsecond
        precision.
        """

    @abstractmethod
    def timestamptz_sql(self, value: str, is_dated: str) -> str:
        """Return SQL that converts a value to timestamptz in a UTC session. It may be NULL if `is_dated` is false."""

    def trigger_time_sql(self, value: str, is_dated: str, kind: Kind) -> str:
        """Return SQL that converts a column value to timestamptz regardless of the session's time zone, for use in
        triggers.
        """
        return self.timestamptz_sql(value, is_dated)

    @abstractmethod
    def micros_sql(self, value: str) -> str:
        """Return SQL that converts a column value to microseconds since 1970, rounded down, or to NULL if far out of
        range.
        """

    # -- from times to values -----------------------------------------------------------------------------------

    @abstractmethod
    def bound(self, at: datetime) -> int | str:
        """Encode a time as a partition bound, rounding up. The result is a number or untyped text."""

    def bound_pattern(self, at: datetime) -> str:
        """Return a PostgreSQL regex that finds the partition bound for the time `at` in the text of a constraint."""
        return rf"\m{self.bound(at)}\M"

    def bound_sql(self, at: str) -> str:
        """Return SQL that converts a timestamptz expression to a partition bound for the time column.

        The SQL may use functions that only exist in Tiering's metadata database.
        """
        return f"tiering.marker_bound({at}, {self.marker_scale or 'NULL'})"

    @abstractmethod
    def literal(self, at: datetime) -> str:
        """Return a SQL literal for `at` that can be compared with the time column, in DuckDB or a UTC PostgreSQL
        session.
        """

    def range_sql(self, column: str, begin: datetime, end: datetime) -> str:
        """Return the exact SQL condition for `[begin, end)`, valid in PostgreSQL and DuckDB.

        Apply it only to rows that have already passed `range_filters`.
        """
        return f"{column} >= {self.literal(begin)} AND {column} < {self.literal(end)}"

    @abstractmethod
    def between_parameters_sql(self, column: str, pg_type: str, end: datetime | None = None) -> str:
        """Return a SQL condition that the column lies in `[$1, $2)`, where both parameters are timestamptz values.

        The condition works in any session time zone. `end` is the value that will be passed as `$2`.
        """

    def checkpoint_bounds(self, unit: Unit) -> tuple[int | str, int | str] | None:
        """Return the start and end of a time range as arguments for a Great Expectations check.

        Return None if Great Expectations cannot compare values of this type exactly.
        """
        return self.bound(unit.begin), self.bound(unit.end)

    # -- the filters that a query pushes down -------------------------------------------------------------------

    def filter_value(self, at: datetime) -> Any:
        """Convert a time to a value that a query filter can compare with the time column."""
        return self.bound(at)

    @abstractmethod
    def range_filters(self, begin: datetime, end: datetime) -> list[TimeFilter]:
        """Return filters on the time column that match every row in `[begin, end)`, and no row of the following time
        range.
        """

    def operand_sql(self, operand: str) -> str:
        """Return SQL that converts the operand of a time comparison to the form that `comparison_filters` expects."""
        return operand

    @abstractmethod
    def comparison_filters(self, operator: str, operands: Sequence[Any]) -> list[TimeFilter]:
        """Translate PostgreSQL's `column operator ANY (operands)` into filters that match at least the same rows."""


class CalendarAxis(TimeAxis):
    """Converts between times and the values of a timestamptz, timestamp or date column."""

    is_native = True

    @override
    def find_problems(self, dataset: Dataset, column: Column) -> Iterator[tuple[str, str]]:
        type_text = describe_type(column)
        if column.kind in NUMBER_KINDS:
            hint = "Write time_format: epoch_seconds, epoch_millis, epoch_micros or snowflake."
            yield f"{type_text}, and Tiering does not know how its numbers represent a time", hint
        elif column.kind not in _CALENDAR_KINDS:
            yield type_text, _TYPE_HINT
        elif column.kind is Kind.TIMESTAMPTZ and dataset.time_zone:
            yield f"{type_text}, whose values need no time_zone", "Remove time_zone."
        elif column.kind is Kind.TIMESTAMP and not dataset.time_zone:
            cause = f"{column.name} is not a timestamp with time zone, so the age of its rows would be ambiguous"
            yield cause, "Declare the zone of its values in the policy, for example `time_zone: UTC`."
        elif column.kind is Kind.DATE and dataset.unit.hours:
            yield (
                f"{type_text}, which cannot be divided into time ranges of {dataset.unit}",
                "Write unit: 1d or longer.",
            )

    @override
    def can_read(self, pg_type: str) -> bool:
        return pg_type.startswith(("timestamp", "date"))

    @override
    def parse(self, text: str) -> datetime:
        if "-" not in text[1:]:  # Python would read the number 20240105 as a date
            raise ValueError(f"not a date: {text}")
        return datetime.fromisoformat(text)

    @override
    def time_of(self, value: Any) -> datetime | None:
        return _calendar_time(value)

    @override
    def arrow_times(self, values: pa.Array) -> pa.Array:
        import pyarrow as pa  # optional for the client

        return values.cast(pa.timestamp("us", "UTC"))

    @override
    def timestamptz_sql(self, value: str, is_dated: str) -> str:
        return f"({value})::timestamptz"

    @override
    def trigger_time_sql(self, value: str, is_dated: str, kind: Kind) -> str:
        return value if kind is Kind.TIMESTAMPTZ else f"timezone('UTC', {value}::timestamp)"

    @override
    def micros_sql(self, value: str) -> str:
        return _micros_sql(f"extract(epoch FROM {value})", 10**6)

    @override
    def bound(self, at: datetime) -> str:
        return at.astimezone(UTC).isoformat(" ")

    @override
    def bound_pattern(self, at: datetime) -> str:
        return f"{at:%Y-%m-%d( %H:%M:%S|'::date)}"

    @override
    def literal(self, at: datetime) -> str:
        return f"TIMESTAMPTZ '{at.isoformat()}'"

    @override
    def between_parameters_sql(self, column: str, pg_type: str, end: datetime | None = None) -> str:
        bound = "{}" if pg_type.endswith("with time zone") else "({}::timestamptz AT TIME ZONE 'UTC')"
        return _between_sql(column, bound)

    @override
    def checkpoint_bounds(self, unit: Unit) -> tuple[str, str]:
        return unit.begin.isoformat(), unit.end.isoformat()

    @override
    def filter_value(self, at: datetime) -> datetime:
        return at

    @override
    def range_filters(self, begin: datetime, end: datetime) -> list[TimeFilter]:
        last = _clamped_time((end - UNIX_EPOCH) // _MICRO - 1)
        return [(">=", (begin,)), ("<=", (last,))]

    @override
    def operand_sql(self, operand: str) -> str:
        return f"extract(epoch FROM {operand}) * 1000000"

    @override
    def comparison_filters(self, operator: str, operands: Sequence[Any]) -> list[TimeFilter]:
        filters: list[TimeFilter] = []
        for sign, (micros,) in _integer_filters(operator, operands):
            if sign == "<":  # so that the unit that starts at this time is not read
                sign = "<="
                micros -= 1
            if not FIRST <= micros < END:
                return []
            filters.append((sign, (UNIX_EPOCH + micros * _MICRO,)))
        return filters


@dataclass(frozen=True)
class EpochAxis(TimeAxis):
    """Converts between times and column values that count seconds, milliseconds or microseconds since 1970."""

    format: TimeFormat

    @property
    @override
    def tick_micros(self) -> int:
        return MICROS_PER[self.format]

    @property
    @override
    def rival_formats(self) -> Mapping[TimeFormat, int]:
        return {other: micros for other, micros in MICROS_PER.items() if other is not self.format}

    @override
    def find_problems(self, dataset: Dataset, column: Column) -> Iterator[tuple[str, str]]:
        if column.kind in _CALENDAR_KINDS:
            yield f"{describe_type(column)}, but the policy has time_format: {self.format}", "Remove time_format."
        elif column.kind not in NUMBER_KINDS:
            yield describe_type(column), _TYPE_HINT

    @override
    def parse(self, text: str) -> Decimal:
        return Decimal(text)

    @override
    def time_of(self, value: Any) -> datetime | None:
        try:
            return _calendar_time(value) or _clamped_time(math.floor(Fraction(value) * self.tick_micros))
        except TypeError, ValueError, OverflowError:
            return None

    @override
    def arrow_times(self, values: pa.Array) -> pa.Array:
        import pyarrow as pa  # optional for the client
        import pyarrow.compute as pc

        micros = pc.multiply(values, pa.scalar(self.tick_micros, pa.int64()))
        if not pa.types.is_integer(micros.type):
            micros = pc.round(micros).cast(pa.int64())
        return micros.cast(pa.timestamp("us", "UTC"))

    @override
    def timestamptz_sql(self, value: str, is_dated: str) -> str:
        tick = f"'{self.tick_micros} microseconds'::interval"
        return f"CASE WHEN {is_dated} THEN timestamptz 'epoch' + {value} * {tick} END"

    @override
    def micros_sql(self, value: str) -> str:
        return _micros_sql(value, self.tick_micros)

    @override
    def bound(self, at: datetime) -> int:
        return -((UNIX_EPOCH - at) // _MICRO // self.tick_micros)

    @override
    def literal(self, at: datetime) -> str:
        return f"{Decimal((at - UNIX_EPOCH) // _MICRO) / self.tick_micros:f}"

    @override
    def between_parameters_sql(self, column: str, pg_type: str, end: datetime | None = None) -> str:
        number = f"extract(epoch FROM {{}}::timestamptz) * {self.marker_scale}"
        bound = number if pg_type == "double precision" else f"ceil(least(greatest({number}, -9e18), 9e18))::bigint"
        return _between_sql(column, bound)

    @override
    def range_filters(self, begin: datetime, end: datetime) -> list[TimeFilter]:
        first = (begin - UNIX_EPOCH) // _MICRO // self.tick_micros  # rounded down, as the column may have fractions
        return [(">=", (first,)), ("<", (self.bound(end),))]

    @override
    def comparison_filters(self, operator: str, operands: Sequence[Any]) -> list[TimeFilter]:
        return _integer_filters(operator, operands)


def describe_type(column: Column) -> str:
    """Return the text "<column> has the type <type>", for use in an error message."""
    return f"{column.name} has the type {column.pg_type}"


def _calendar_time(value: object) -> datetime | None:
    if isinstance(value, datetime):
        return value if value.tzinfo else value.replace(tzinfo=UTC)
    if isinstance(value, date):
        return datetime.combine(value, time(), UTC)
    return None


def _clamped_time(micros: int) -> datetime:
    return UNIX_EPOCH + min(max(micros, FIRST), END - 1) * _MICRO


def _micros_sql(number: str, tick_micros: int) -> str:
    limit = (END - 1) // tick_micros
    return f"CASE WHEN {number} BETWEEN -{limit} AND {limit} THEN floor({number} * {tick_micros}::numeric)::bigint END"


def _between_sql(column: str, bound_template: str) -> str:
    return f"{column} >= {bound_template.format('$1')} AND {column} < {bound_template.format('$2')}"


def _integer_filters(operator: str, numbers: Sequence[Any]) -> list[TimeFilter]:
    """Translate a comparison into integer filters that match at least the same values. `<` remains strict."""
    if not numbers or not all(number is not None and abs(float(number)) < 2**63 for number in numbers):
        return []
    filters: list[TimeFilter] = []
    if operator in ("=", ">", ">="):
        filters.append((">=", (math.floor(min(numbers)),)))
    if operator in ("=", "<", "<="):
        filters.append(("<" if operator == "<" else "<=", (math.ceil(max(numbers)),)))
    return filters
