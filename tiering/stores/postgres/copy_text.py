"""Encode the rows that an application writes through Tiering's Python client in PostgreSQL's COPY text format.

The client writes the same bytes to its local journal and to the table. Moves between tiers use the binary format
instead. Text is faster here, because an application's rows arrive as Python values in small batches: a row with eleven
columns takes 1.3 µs as text, and 8 µs with asyncpg's binary COPY. Checking value ranges, lengths and NULLs is left to
the server.
"""

from __future__ import annotations

import json
import re
from collections.abc import Iterable, Sequence
from datetime import UTC, date, datetime, time, timedelta
from decimal import Decimal
from enum import Enum, auto
from functools import lru_cache
from ipaddress import IPv4Address, IPv4Interface, IPv4Network, IPv6Address, IPv6Interface, IPv6Network
from math import inf
from numbers import Number
from typing import Any, SupportsIndex
from uuid import UUID

from tiering import errors
from tiering.model.columns import without_schema

_SPECIAL = "\\\t\n\r"
_ESCAPES = str.maketrans({"\\": "\\\\", "\t": "\\t", "\n": "\\n", "\r": "\\r"})
_UNESCAPED = {"t": "\t", "n": "\n", "r": "\r"}
_ESCAPE = re.compile(r"\\(.)", re.DOTALL)
_NULL = "\\N"
_INFINITIES: dict[date, str] = {
    datetime.min: "-infinity", date.min: "-infinity", datetime.max: "infinity", date.max: "infinity",
}  # fmt: skip
"""Python's extreme dates represent infinity, as in asyncpg."""

_FIRST = datetime.min.replace(tzinfo=UTC)
_LAST = datetime.max.replace(tzinfo=UTC)

_PLAIN = frozenset({
    int, float, Decimal, time, UUID, IPv4Address, IPv6Address, IPv4Interface, IPv6Interface, IPv4Network, IPv6Network,
})  # fmt: skip
"""Types whose `str` is valid PostgreSQL input."""

_PLAIN_KINDS = tuple(_PLAIN)


class _Family(Enum):
    """Column types that are encoded the same way."""

    TEXT = auto()  # only str: a number is probably a mistake, and would be read back as a different value
    INSTANT = auto()  # only an aware datetime: anything else could be in any time zone
    JSON = auto()  # anything serialisable; a str is taken to be JSON already
    INTEGER = auto()  # only whole numbers; pandas turns 100 into 100.0 in a column with missing values
    ARRAY = auto()  # a list or tuple
    OTHER = auto()  # validated by the server


@lru_cache(maxsize=1024)
def _type_family(pg_type: str) -> _Family:
    if pg_type.endswith("[]"):
        return _Family.ARRAY
    if without_schema(pg_type).startswith(("text", "character", "citext", "name")):
        return _Family.TEXT
    if re.fullmatch(r"timestamp(\(\d\))? with time zone", pg_type):
        return _Family.INSTANT
    families = {"json": _Family.JSON, "jsonb": _Family.JSON}
    families |= dict.fromkeys(("smallint", "integer", "bigint"), _Family.INTEGER)
    return families.get(pg_type, _Family.OTHER)


def encode_rows(rows: Sequence[Sequence[Any]], types: Sequence[str], names: Sequence[str] = ()) -> bytes:
    """Encode rows of Python values in PostgreSQL's COPY text format, one line per row.

    Args:
        rows: at least one, with the values in column order.
        types: the column types, as `format_type` returns them.
        names: the column names, for errors.

    Raises:
        PermanentError: a value is invalid for its column in a way that the server would not detect.
    """
    columns: list[Iterable[str]] = []
    try:
        for values, pg_type in zip(zip(*rows, strict=True), types, strict=True):
            columns.append(_encode_column(values, pg_type))  # noqa: PERF401 - its length tells which column failed
        lines = ("\n".join(map("\t".join, zip(*columns, strict=True))) + "\n").encode()
    except (ValueError, TypeError, ArithmeticError) as exc:  # lone surrogate, year before 1, recursive list
        subject = names[len(columns)] if len(columns) < len(names) else "rows"
        raise errors.PermanentError(
            "write", subject, " ".join(str(exc).split())[:200], "Pass a value that fits the column's type."
        ) from exc
    if b"\0" in lines:
        raise errors.PermanentError(
            "write",
            "rows",
            "a string contains a NUL byte, which PostgreSQL cannot store",
            "Remove the NUL byte from the string.",
        )
    return lines


def decode_columns(lines: bytes) -> Sequence[Sequence[str | None]]:
    """Decode rows in COPY's text format into one list of strings per column. NULL becomes None."""
    text = lines.decode()
    width = text.count("\t", 0, text.index("\n")) + 1
    cells = text[:-1].replace("\n", "\t").split("\t")  # a list per line would keep the garbage collector busy
    columns = [cells[first::width] for first in range(width)]
    if "\\" not in text:
        return columns
    return [list(map(_unescape_cell, column)) if "\\" in "".join(column) else column for column in columns]


def select_lines(lines: bytes, places: Iterable[int]) -> bytes:
    """Return the encoded lines at the row indexes in `places`."""
    rows = lines.split(b"\n")
    return b"".join([rows[place] + b"\n" for place in places])


def select_fields(line: bytes, places: Iterable[int]) -> bytes:
    """Return an encoded line with only the fields at the column indexes in `places`."""
    fields = line.split(b"\t")
    return b"\t".join([fields[place] for place in places])


def _unescape_cell(text: str | None) -> str | None:
    if text is None or text == _NULL:
        return None
    return _ESCAPE.sub(lambda match: _UNESCAPED.get(match[1], match[1]), text) if "\\" in text else text


def _encode_column(values: Sequence[Any], pg_type: str) -> Iterable[str]:
    """Encode a column, in bulk if all its values have one simple type."""
    kinds = set(map(type, values))
    family = _type_family(pg_type)
    if type(None) in kinds:
        texts = iter(_encode_column([value for value in values if value is not None], pg_type))
        return [_NULL if value is None else next(texts) for value in values]
    if kinds == {str} and family in (_Family.TEXT, _Family.OTHER):
        all_text = "".join(values)
        if not any(character in all_text for character in _SPECIAL):
            return values
    elif kinds == {datetime} and family is _Family.INSTANT:
        times = {value: str(value) for value in set(values)}  # many symbols share a minute
        if {at.tzinfo for at in times} == {UTC} and times.keys().isdisjoint((_FIRST, _LAST)):
            return map(times.__getitem__, values)
    elif (kinds <= _PLAIN and family is _Family.OTHER) or (kinds == {int} and family is _Family.INTEGER):
        return map(str, values)
    return [_format_value(value, pg_type).translate(_ESCAPES) for value in values]


def _format_value(value: Any, pg_type: str) -> str:
    """Format one value of any type, without escaping."""
    family = _type_family(pg_type)
    if isinstance(value, str) and family not in (_Family.INSTANT, _Family.ARRAY, _Family.INTEGER):
        return str.__str__(value)
    if family is _Family.JSON:
        return json.dumps(value, default=str, allow_nan=False)
    if family is _Family.ARRAY and isinstance(value, list | tuple):
        return _format_array(value, pg_type.removesuffix("[]"))
    if family is _Family.INSTANT and isinstance(value, date):
        return _date_text(_to_utc(value))
    if family is _Family.INTEGER and isinstance(value, Number | SupportsIndex):
        return str(_to_exact_integer(value))
    if family is _Family.OTHER:
        if isinstance(value, datetime) and value.tzinfo is not None:
            raise errors.PermanentError(
                "write",
                pg_type,
                "the value has a time zone, but the column has no time zone",
                "Pass a naive datetime (without tzinfo).",
            )
        if isinstance(value, date):
            return _date_text(value)
        if isinstance(value, bytes | bytearray | memoryview):
            return "\\x" + bytes(value).hex()
        if isinstance(value, timedelta):
            return f"{value.days} days {value.seconds} seconds {value.microseconds} microseconds"
        if hasattr(value, "__index__"):  # bool and NumPy integers
            return str(value if pg_type == "boolean" else int(value))
        if isinstance(value, _PLAIN_KINDS):
            return str(value)
        if (text := _format_driver_value(value)) is not None:
            return text
    cause = f"a column of this type does not accept {type(value).__name__}"
    raise errors.PermanentError(
        "write",
        pg_type,
        cause,
        "Pass a value of the column's type, or a string in PostgreSQL's text format for that type.",
    )


def _format_driver_value(value: Any) -> str | None:
    """Format a range, a bit string or a composite value as asyncpg returns it. Return None for anything else."""
    kind = type(value).__name__  # by name, because moves use this module and do not import that driver
    if kind == "Range" and hasattr(value, "isempty"):
        bounds = (
            f"{'(['[value.lower_inc]}{_format_member(value.lower)},{_format_member(value.upper)}{')]'[value.upper_inc]}"
        )
        return "empty" if value.isempty else bounds
    if kind == "BitString":
        return str(value.as_string()).replace(" ", "")
    return f"({','.join(map(_format_member, value))})" if kind in ("Record", "tuple") else None


def _format_member(value: Any) -> str:
    """Format a bound of a range or a field of a composite value, whose type is known only from the value."""
    if value is None:
        return ""
    is_instant = isinstance(value, datetime) and value.tzinfo is not None
    if is_instant:
        pg_type = "timestamp with time zone"
    elif isinstance(value, list):
        pg_type = "unknown[]"
    else:
        pg_type = "unknown"
    return _quote_text(str(value) if isinstance(value, bool) else _format_value(value, pg_type))


def _quote_text(text: str) -> str:
    return '"' + text.replace("\\", "\\\\").replace('"', '\\"') + '"'


def _to_utc(value: date) -> datetime:
    """Convert a value for a `timestamptz` column to UTC.

    Raise ValueError for a finite value without a time zone, which drivers would interpret as local time.
    """
    if not isinstance(value, datetime):
        raise ValueError(f"{value} is a date, not a timestamp; pass a timezone-aware datetime")
    if value.utcoffset() is not None:
        return value.astimezone(UTC)
    if value not in _INFINITIES:
        raise ValueError(f"{value} has no time zone; pass a timezone-aware datetime")
    return value


def _to_exact_integer(value: Any) -> int:
    """Convert a value to an int. Raise ValueError if it has a fraction, which drivers would silently drop."""
    if value != value or value in (inf, -inf) or value != int(value):
        raise ValueError(f"{value} is not a whole number; round it, or pass None")
    return int(value)


def require_unambiguous(value: Any, column: str, pg_type: str) -> None:
    """Reject a value that asyncpg would silently alter when writing it to this column.

    Raises:
        PermanentError: A timestamp has no time zone, or a number for an integer column has a fraction.
    """
    family = _type_family(pg_type)
    try:
        if family is _Family.INSTANT and isinstance(value, date):
            _to_utc(value)
        elif family is _Family.INTEGER and type(value) is not int and isinstance(value, Number):
            _to_exact_integer(value)
    except (ValueError, TypeError, ArithmeticError) as exc:
        raise errors.PermanentError("write", column, str(exc)) from exc
    if family is _Family.ARRAY and isinstance(value, list | tuple):
        for item in value:
            require_unambiguous(item, column, pg_type if isinstance(item, list | tuple) else pg_type[:-2])


def _date_text(value: date) -> str:
    """Format a datetime or date."""
    return _INFINITIES.get(value.replace(tzinfo=None) if isinstance(value, datetime) else value) or str(value)


def _format_array(values: Sequence[Any], pg_type: str) -> str:
    """Format an array literal, quoting every element."""
    parts = []
    for value in values:
        if isinstance(value, list | tuple):
            parts.append(_format_array(value, pg_type))
        elif value is None:
            parts.append("NULL")
        else:
            parts.append(_quote_text(_format_value(value, pg_type)))
    return "{" + ",".join(parts) + "}"
