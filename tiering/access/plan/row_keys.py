"""Build the cache key of a row from its primary key, so that values equal in PostgreSQL get the same key.

A cache key is *exact* if it belongs to only one row. Some values can be compared only by PostgreSQL, such as text under
a nondeterministic collation. Several rows then share one cache key. The client can invalidate a shared key, but never
reads or stores a value under it.
"""

from __future__ import annotations

import re
import struct
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from datetime import UTC, date, datetime, timedelta
from decimal import MAX_PREC, ROUND_HALF_UP, Context, Decimal
from numbers import Integral
from typing import Any

from tiering.access.plan import keys
from tiering.access.plan.key_text import escape_parts
from tiering.access.plan.keys import Key

_UNLIMITED = Context(prec=MAX_PREC, rounding=ROUND_HALF_UP)
_EXPONENT_MAX = 131_072
"""PostgreSQL's limit on the digits of a `numeric`."""

_POSTGRES_EPOCH = datetime(2000, 1, 1, tzinfo=UTC)
_MICROSECOND = timedelta(microseconds=1)
_INFINITIES = {"infinity": datetime.max, "-infinity": datetime.min}
_UNREADABLE = (ValueError, TypeError, ArithmeticError, LookupError, AttributeError)
_INTEGERS = ("smallint", "integer", "bigint")
_INSTANT = "timestamp with time zone"
_UUID = re.compile("([0-9a-f]{8})" + "([0-9a-f]{4})" * 3 + "([0-9a-f]{12})")
_NANOSECONDS = re.compile(r"\.\d{7,}")
_SHARED_PART = "\\*"


def format_key_part(value: Any) -> str:
    """Format a primary key value, as returned by PostgreSQL, for use in a cache key. `|` is escaped."""
    if isinstance(value, datetime):
        return str(value.astimezone(UTC) if value.tzinfo else value)
    if isinstance(value, Decimal):
        return format(value.normalize(_UNLIMITED), "f") if value else "0"
    return str(value).replace("\\", "\\\\").replace("|", "\\p") or "\\e"


def _to_decimal(value: Any) -> Decimal:
    number = Decimal(int(value) if isinstance(value, Integral) else value)
    if abs(number.adjusted()) > _EXPONENT_MAX:
        raise OverflowError
    return number


def _to_timestamp(value: Any) -> datetime:
    if isinstance(value, str):
        if fraction := _NANOSECONDS.search(value):  # PostgreSQL rounds them, and Python drops them
            return datetime.fromisoformat(value).replace(microsecond=0) + round(float(fraction[0]) * 1e6) * _MICROSECOND
        return _INFINITIES.get(value) or datetime.fromisoformat(value)
    return datetime.combine(value, value.timetz() if isinstance(value, datetime) else datetime.min.time())


def _to_instant(value: Any) -> datetime:
    at = _to_timestamp(value)
    if at.tzinfo is None and at not in _INFINITIES.values():
        raise ValueError("the time has no zone")
    return at.astimezone(UTC) if at.tzinfo else at.replace(tzinfo=UTC)


def _fold_case(text: str) -> str:
    """Normalize case, so that strings which `lower()` makes equal in any locale give the same result."""
    return text.upper().casefold().replace("\N{COMBINING DOT ABOVE}", "")


def _to_uuid_text(value: Any) -> str:
    groups = _UUID.fullmatch(str(value).strip("{}").replace("-", "").lower())
    if groups is None:
        raise ValueError("not a UUID")
    return "-".join(groups.groups())


def _to_bytes(value: Any) -> bytes:
    if isinstance(value, str):
        return bytes.fromhex(value[2:] if value.startswith("\\x") else "not in hex format")
    return bytes(memoryview(value))


_TYPES: dict[str, tuple[Callable[[Any], Any], tuple[type, ...]]] = {
    **dict.fromkeys(("text", "character varying"), (str.__str__, (str,))),
    **dict.fromkeys(_INTEGERS, (int, (int, Integral))),
    "bpchar": (lambda text: text.rstrip(" "), (str,)),
    "citext": (_fold_case, (str,)),
    "uuid": (_to_uuid_text, (object,)),
    "numeric": (_to_decimal, (Decimal, int, str)),
    "double precision": (lambda value: float(value) + 0.0, (float, int)),  # -0.0 equals 0.0
    "real": (lambda value: struct.unpack("f", struct.pack("f", float(value)))[0] + 0.0, (float, int)),
    "boolean": (lambda value: {"true": True, "false": False}[str(value).lower()], (bool,)),
    "bytea": (_to_bytes, (bytes, bytearray, memoryview)),
    "date": (lambda value: _to_timestamp(value).date(), (date,)),
    "timestamp without time zone": (lambda value: _to_timestamp(value).replace(tzinfo=None), (date,)),
    _INSTANT: (_to_instant, (datetime,)),
}
"""For each PostgreSQL type, a normalizing function and the Python classes whose values give exact cache keys.

The function converts a value, or its COPY text, to a canonical form.
"""


@dataclass(frozen=True, slots=True)
class KeyColumn:
    """A primary key column, with what is needed to turn its values into parts of a cache key.

    Attributes:
        base: The column's type without its domain and modifier. An enum counts as text. It is empty if only PostgreSQL
            can compare the values, as under a nondeterministic collation.
        modifiers: The type's length, or its precision and scale.
        is_domain: Whether the type is a domain. `encode_rows` may then write a value in any spelling, and not only in
            the one that cache keys use.
    """

    name: str
    base: str
    modifiers: tuple[int, ...] = ()
    is_domain: bool = False

    def written_part(self, value: Any) -> str | None:
        """Return the cache key part for a written value, rounded or trimmed as the column would store it.

        Return None if the value cannot be parsed in Python.
        """
        if self.base not in _TYPES:
            return _SHARED_PART
        try:
            return format_key_part(self._apply_modifiers(_TYPES[self.base][0](value)))
        except _UNREADABLE:
            return None

    def exact_part(self, value: Any) -> str | None:
        """Return the cache key part for looking up a value, or None if the part might not identify it uniquely."""
        convert, classes = _TYPES.get(self.base, (str, ()))
        if not isinstance(value, classes) or (self.base == "citext" and not str(value).isascii()):
            return None
        try:
            return format_key_part(convert(value))
        except _UNREADABLE:
            return None

    def written_parts(self, texts: Sequence[str | None]) -> Sequence[str | None]:
        """Return the cache key part of each value in a column in COPY text format; see `written_part`.

        A row with a NULL key is never stored, so its part does not matter.
        """
        is_encoded_one_way = self.base in ("text", *_INTEGERS, _INSTANT) and not self.modifiers and not self.is_domain
        if is_encoded_one_way and all(texts):
            all_text = "".join(filter(None, texts))
            has_nanoseconds = self.base == _INSTANT and _NANOSECONDS.search(all_text)
            if not has_nanoseconds and not any(special in all_text for special in ("\\", "|", "infinity")):
                return texts
        parts = {text: _SHARED_PART if text is None else self.written_part(text) for text in set(texts)}
        return list(map(parts.__getitem__, texts))

    def _apply_modifiers(self, value: Any) -> Any:
        """Round or trim a value as an assignment to the column does."""
        if not self.modifiers:
            return value
        if isinstance(value, Decimal):
            return value.quantize(Decimal(1).scaleb(-self.modifiers[-1]), context=_UNLIMITED)
        if isinstance(value, datetime) and value.replace(tzinfo=None) != datetime.max:
            step = 10 ** (6 - self.modifiers[0])
            micros = (value.replace(tzinfo=UTC) - _POSTGRES_EPOCH) // _MICROSECOND
            rounded = (abs(micros) + step // 2) // step * step
            return value + ((rounded if micros > 0 else -rounded) - micros) * _MICROSECOND
        if isinstance(value, str):
            return value[: self.modifiers[0]] + value[self.modifiers[0] :].rstrip(" ")
        return value


@dataclass(frozen=True, slots=True)
class RowKeys:
    """Builds the cache keys of one table's rows."""

    dataset: str
    columns: tuple[KeyColumn, ...]

    def exact_key(self, row: Mapping[str, Any]) -> Key | None:
        """Return the cache key for looking up a row by its primary key, or None if the lookup cannot be cached."""
        return self._join([column.exact_part(row[column.name]) for column in self.columns])

    def written_key(self, row: Mapping[str, Any]) -> Key | None:
        """Return the cache key that writing this row invalidates, or None if the key cannot be determined."""
        return self._join([column.written_part(row.get(column.name)) for column in self.columns])

    def written_texts(self, columns: Mapping[str, Sequence[str | None]]) -> list[str] | None:
        """Return the cache keys that writing rows in COPY text format invalidates; None if any is unknown."""
        parts: list[Any] = [column.written_parts(columns.get(column.name, [None])) for column in self.columns]
        if any(None in column for column in parts):
            return None
        prefix = keys.ROW.key(self.dataset, "x").text[:-1]
        return [prefix + text for text in escape_parts(list(map("|".join, zip(*parts, strict=False))))]

    def _join(self, parts: list[Any]) -> Key | None:
        return None if None in parts else keys.ROW.key(self.dataset, "|".join(parts))
