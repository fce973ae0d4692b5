"""Support for tables whose rows get their time from an ID that starts with a timestamp: UUIDv7, ULID or snowflake ID.

A time range corresponds to a range of IDs, so the ID's index can find the rows. Other values, such as a UUIDv4, can
happen to sort into that range. Such rows have no valid time and stay in the hot tier, so code that moves rows also
checks `well_formed_sql`. Queries do not check it, because that would hide those rows.
"""

from __future__ import annotations

from abc import abstractmethod
from bisect import bisect_left
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from typing import TYPE_CHECKING, Any, ClassVar, override
from uuid import UUID

from tiering.model import Column, Dataset, Kind, Unit
from tiering.model.time_axis import DATED_RANGE, UNIX_EPOCH, TimeAxis, TimeFilter, describe_type

if TYPE_CHECKING:
    import pyarrow as pa

_MILLI = timedelta(milliseconds=1)
_KEY_YEARS = datetime(2000, 1, 1, tzinfo=UTC), datetime(2110, 1, 1, tzinfo=UTC)
"""The years in which a key's timestamp counts as valid.

Only one random UUID in 80 sorts into these years. A search for the oldest or newest row has to skip such UUIDs.
"""

_BASE32 = "0123456789ABCDEFGHJKMNPQRSTVWXYZ"
_ULID_LENGTH = 26
_ULID_SHIFTS = range(45, -1, -5)
"""The bit offset, within the timestamp, of each of the first ten characters of a ULID."""


class KeyAxis(TimeAxis):
    """Base class for converting between times and IDs that start with a timestamp, such as UUIDv7.

    The timestamp is measured in *ticks*, which are milliseconds since `epoch_millis`.
    """

    partitions_can_be_units = False
    has_marker_bounds = False

    epoch_millis: int = 0
    kind: ClassVar[Kind]
    type_names: ClassVar[str]

    @property
    @abstractmethod
    def noun(self) -> str:
        """The name of the key type for messages, with its article, such as "a UUIDv7"."""

    @property
    def _tick_range(self) -> range:
        """The range of timestamps that this type of ID can represent, in milliseconds since its epoch."""
        return range(2**48)

    @abstractmethod
    def _ticks(self, value: Any) -> int:
        """Return the timestamp bits of an ID in milliseconds since its epoch, even if they are not a plausible time.

        Raise ValueError or TypeError if the value cannot be parsed.
        """

    @abstractmethod
    def _ticks_sql(self, value: str) -> str:
        """Return SQL that extracts the timestamp from a valid ID, in milliseconds since the ID's epoch."""

    @abstractmethod
    def _lowest_key(self, ticks: int) -> int | str:
        """Return the boundary value between the IDs of the millisecond `ticks` and all earlier IDs."""

    @abstractmethod
    def _lowest_key_sql(self, ticks: str) -> str:
        """Return SQL for the boundary value between the IDs of the millisecond `ticks` (a bigint) and all earlier
        IDs.
        """

    def _is_well_formed(self, value: Any) -> bool:
        """Return whether a key has the expected format. This is the Python equivalent of `well_formed_sql`."""
        return True

    @property
    @override
    def dated_range(self) -> tuple[datetime, datetime]:
        return _KEY_YEARS

    @override
    def describe_undated(self, dataset: Dataset) -> str:
        first, end = self.dated_range
        return f"whose {dataset.time_column} is not {self.noun} of a time between {first.date()} and {end.date()}"

    @override
    def find_problems(self, dataset: Dataset, column: Column) -> Iterator[tuple[str, str]]:
        if column.kind is not self.kind:
            cause = f"{describe_type(column)}, but time_format: {dataset.time_format} needs {self.type_names}"
            yield cause, "Change the column's type, or choose another time_column."

    @override
    def parse(self, text: str) -> str:
        return text

    @override
    def time_of(self, value: Any) -> datetime | None:
        at = self.position_of(value)
        first, end = self.dated_range
        return at if at and first <= at < end and self._is_well_formed(value) else None

    @override
    def position_of(self, value: Any) -> datetime | None:
        try:
            millis = self.epoch_millis + self._ticks(value)
        except ValueError, TypeError:
            return None
        first, last = ((at - UNIX_EPOCH) // _MILLI for at in DATED_RANGE)
        return UNIX_EPOCH + min(max(millis, first), last) * _MILLI

    @override
    def arrow_times(self, values: pa.Array) -> pa.Array:
        import pyarrow as pa  # optional for the client

        return pa.array([self.time_of(value) for value in values.to_pylist()], pa.timestamp("us", "UTC"))

    @override
    def timestamptz_sql(self, value: str, is_dated: str) -> str:
        millis = f"({self._ticks_sql(value)} + {self.epoch_millis})"
        return f"CASE WHEN {is_dated} THEN timestamptz 'epoch' + {millis} * interval '1 millisecond' END"

    @override
    def micros_sql(self, value: str) -> str:
        is_dated = f"{self.range_sql(value, *self.dated_range)} AND {self.well_formed_sql(value) or 'true'}"
        return f"CASE WHEN {is_dated} THEN ({self._ticks_sql(value)} + {self.epoch_millis}) * 1000 END"

    @override
    def bound(self, at: datetime) -> int | str:
        ticks = -((UNIX_EPOCH - at) // _MILLI) - self.epoch_millis
        return self._lowest_key(min(max(ticks, self._tick_range[0]), self._tick_range[-1]))

    @override
    def bound_sql(self, at: str) -> str:
        ticks = f"extract(epoch FROM {at}::timestamptz) * 1000 - {self.epoch_millis}"
        clamped = f"least(greatest({ticks}, {self._tick_range[0]}), {self._tick_range[-1]})"
        return self._lowest_key_sql(f"ceil({clamped})::bigint")

    @override
    def literal(self, at: datetime) -> str:
        return repr(self.bound(at))  # text has only letters, digits and hyphens

    @override
    def range_sql(self, column: str, begin: datetime, end: datetime) -> str:
        return f"{column} >= {self.literal(begin)}" if _is_open(end) else super().range_sql(column, begin, end)

    @override
    def between_parameters_sql(self, column: str, pg_type: str, end: datetime | None = None) -> str:
        upper_test = "$2::timestamptz IS NOT NULL" if end and _is_open(end) else f"{column} < {self.bound_sql('$2')}"
        return f"{column} >= {self.bound_sql('$1')} AND {upper_test}"

    @override
    def checkpoint_bounds(self, unit: Unit) -> None:
        return None  # Great Expectations reads bounds as doubles or dates

    @override
    def range_filters(self, begin: datetime, end: datetime) -> list[TimeFilter]:
        filters: list[TimeFilter] = [(">=", (self.bound(begin),))]
        if not _is_open(end):
            filters.append(("<", (self.bound(end),)))
        return filters

    @override
    def operand_sql(self, operand: str) -> str:
        return f"to_json({operand})"

    @override
    def comparison_filters(self, operator: str, operands: Sequence[Any]) -> list[TimeFilter]:
        if not operands or None in operands:
            return []
        return [(">=" if operator == ">" else operator, tuple(operands))]


class Uuid7Axis(KeyAxis):
    """Converts between times and UUIDs of version 7 (RFC 9562), whose first 48 bits are a timestamp."""

    kind = Kind.UUID
    type_names = "uuid"

    @property
    @override
    def noun(self) -> str:
        return "a UUIDv7"

    @override
    def well_formed_sql(self, value: str) -> str:
        # The version, and the variant without which those bits are no version.
        return f"get_byte(uuid_send({value}), 6) >> 4 = 7 AND get_byte(uuid_send({value}), 8) >> 6 = 2"

    @override
    def _is_well_formed(self, value: Any) -> bool:
        return _to_uuid(value).version == 7

    @override
    def _ticks(self, value: Any) -> int:
        return _to_uuid(value).int >> 80

    @override
    def _ticks_sql(self, value: str) -> str:
        return f"('x' || encode(uuid_send({value}), 'hex'))::bit(48)::bigint"

    @override
    def _lowest_key(self, ticks: int) -> str:
        return str(UUID(int=ticks << 80))

    @override
    def _lowest_key_sql(self, ticks: str) -> str:
        return f"rpad(lpad(to_hex({ticks}), 12, '0'), 32, '0')::uuid"


@dataclass(frozen=True)
class UlidAxis(KeyAxis):
    """Converts between times and ULIDs that are stored as text.

    All ULIDs must use the configured letter case. Others have no valid time, because they sort differently in Parquet.
    """

    is_lowercase: bool = False

    kind = Kind.TEXT
    type_names = "text or varchar"

    @property
    @override
    def noun(self) -> str:
        return "a lowercase ULID" if self.is_lowercase else "an uppercase ULID"

    @property
    @override
    def alphabet(self) -> str:
        return _BASE32.lower() if self.is_lowercase else _BASE32

    @override
    def well_formed_sql(self, value: str) -> str:
        return f"length({value}::text) = {_ULID_LENGTH} AND ltrim({value}::text, '{self.alphabet}') = ''"

    @override
    def range_sql(self, column: str, begin: datetime, end: datetime) -> str:
        # Where other text sorts depends on the collation. It is all hot, so PostgreSQL's `range_filters` have decided.
        return f"({super().range_sql(column, begin, end)} OR NOT ({self.well_formed_sql(column)}))"

    @override
    def comparison_filters(self, operator: str, operands: Sequence[Any]) -> list[TimeFilter]:
        if operator != "=" and any(text and text.lstrip(self.alphabet) for text in operands):
            return []  # the column's collation may put it elsewhere among the ULIDs than its bytes do
        return super().comparison_filters(operator, operands)

    @override
    def _is_well_formed(self, value: Any) -> bool:
        return len(value) == _ULID_LENGTH and not value.lstrip(self.alphabet)

    @override
    def _ticks(self, value: Any) -> int:
        ticks = 0
        for character, shift in zip(value, _ULID_SHIFTS, strict=False):
            ticks += bisect_left(self.alphabet, character) << shift
            if character not in self.alphabet:  # it sorts before all keys with the next digit here
                break
        return ticks

    @override
    def _ticks_sql(self, value: str) -> str:
        terms = [
            f"((strpos('{self.alphabet}', substr({value}::text, {place}, 1)) - 1)::bigint << {shift})"
            for place, shift in enumerate(_ULID_SHIFTS, start=1)
        ]
        return f"({' + '.join(terms)})"

    @override
    def _lowest_key(self, ticks: int) -> str:
        # Without its trailing zeros, the key of tick 0 is empty, and so precedes any text.
        return "".join(self.alphabet[(ticks >> shift) & 31] for shift in _ULID_SHIFTS).rstrip("0")

    @override
    def _lowest_key_sql(self, ticks: str) -> str:
        digits = [f"substr('{self.alphabet}', (({ticks} >> {shift}) & 31)::integer + 1, 1)" for shift in _ULID_SHIFTS]
        return f"rtrim({' || '.join(digits)}, '0')"


@dataclass(frozen=True)
class SnowflakeAxis(KeyAxis):
    """Converts between times and snowflake IDs, which are bigints made of a timestamp followed by `shift` other bits.

    The timestamp counts steps of `step_millis`, which is a power of ten.
    """

    shift: int
    epoch_millis: int
    step_millis: int = 1

    kind = Kind.INT8
    type_names = "bigint"

    @property
    @override
    def noun(self) -> str:
        return "a snowflake ID"

    @property
    @override
    def parameters(self) -> dict[str, int]:
        # The default step is left out, so that the definitions which were recorded without one still match.
        step = {} if self.step_millis == 1 else {"time_tick": self.step_millis}
        return {"time_epoch": self.epoch_millis, "time_shift": self.shift} | step

    @property
    @override
    def dated_range(self) -> tuple[datetime, datetime]:
        # Serial numbers from before a switch to snowflake IDs fall into the first day, and would expire at once.
        epoch = UNIX_EPOCH + self.epoch_millis * _MILLI
        lifetime = min(self._tick_range[-1], (_KEY_YEARS[1] - epoch) // _MILLI) * _MILLI
        return epoch + timedelta(days=1), epoch + lifetime

    @property
    @override
    def _tick_range(self) -> range:
        end = (2**63 >> self.shift) * self.step_millis
        return range(-end, end, self.step_millis)

    @override
    def _ticks(self, value: Any) -> int:
        return (int(value) >> self.shift) * self.step_millis

    @override
    def _ticks_sql(self, value: str) -> str:
        steps = f"({value}::bigint >> {self.shift})"
        return steps if self.step_millis == 1 else f"({steps} * {self.step_millis})"

    @override
    def _lowest_key(self, ticks: int) -> int:
        return -(-ticks // self.step_millis) << self.shift

    @override
    def _lowest_key_sql(self, ticks: str) -> str:
        steps = ticks if self.step_millis == 1 else f"ceil({ticks} * {1 / self.step_millis})::bigint"
        return f"({steps} << {self.shift})"


def _is_open(end: datetime) -> bool:
    """Return whether `end` is so late that the range should be treated as having no upper bound.

    This matters because a tenth of all random UUIDs sort after the year 9999.
    """
    return end > DATED_RANGE[1]


def _to_uuid(value: object) -> UUID:
    return UUID(bytes=value) if isinstance(value, bytes) else UUID(str(value))
