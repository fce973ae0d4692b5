"""Rows as the text that PostgreSQL's COPY takes: made once, the journal keeps the same bytes that the table is given.

Why not the binary form that moves use (write.py): an application's rows come as Python values, one or a thousand at
a time. A bar of eleven columns is text in 1.3 µs; asyncpg takes 8 µs to give it to COPY in binary.
Does not: know a dataset; check what the server checks (ranges, lengths, NULLs).
"""

from __future__ import annotations

import json
import re
from collections.abc import Iterable, Sequence
from datetime import UTC, date, datetime, time, timedelta
from decimal import Decimal
from enum import Enum
from functools import lru_cache
from ipaddress import IPv4Address, IPv4Interface, IPv6Address, IPv6Interface
from typing import Any
from uuid import UUID

from tiering import errors

_SPECIAL = "\\\t\n\r"
_ESCAPES = str.maketrans({"\\": "\\\\", "\t": "\\t", "\n": "\\n", "\r": "\\r"})
_UNESCAPED = {"t": "\t", "n": "\n", "r": "\r"}
_ESCAPE = re.compile(r"\\(.)", re.DOTALL)
_NULL = "\\N"
_ENDS: dict[date, str] = {
    datetime.min: "-infinity", date.min: "-infinity", datetime.max: "infinity", date.max: "infinity",
}  # fmt: skip
"""The first and the last that Python knows stand for infinity, as asyncpg reads it."""

_FIRST, _LAST = datetime.min.replace(tzinfo=UTC), datetime.max.replace(tzinfo=UTC)

_PLAIN = frozenset({
    int, float, Decimal, time, UUID, IPv4Address, IPv6Address, IPv4Interface, IPv6Interface,
})  # fmt: skip
"""What `str` writes as PostgreSQL reads it."""

_PLAIN_KINDS = tuple(_PLAIN)


class _Family(Enum):
    """Types that are written alike."""

    TEXT = "takes nothing but text: a number among names is a mistake, and read back it would be another value"
    INSTANT = "takes nothing but a datetime: a text could be any zone's"
    JSON = "takes whatever JSON can say; a text is JSON already"
    WHOLE = "takes nothing but whole numbers: pandas makes 100.0 of them where others are missing"
    ARRAY = "takes a list"
    OTHER = "the server judges"


@lru_cache(maxsize=1024)
def _family(pg_type: str) -> _Family:
    if pg_type.endswith("[]"):
        return _Family.ARRAY
    if pg_type.startswith(("text", "character", "citext", "name")):
        return _Family.TEXT
    known = {"timestamp with time zone": _Family.INSTANT, "json": _Family.JSON, "jsonb": _Family.JSON}
    known |= dict.fromkeys(("smallint", "integer", "bigint"), _Family.WHOLE)
    return known.get(pg_type, _Family.OTHER)


def encode_rows(rows: Sequence[Sequence[Any]], types: Sequence[str]) -> bytes:
    """Write rows as lines; each ends with a newline.

    Args:
        rows: not empty; their values in the order of the columns.
        types: of the columns, as `format_type` names them.

    Raises:
        PermanentError: a value that its column's type cannot take, in a way that the server would not notice.
    """
    try:
        columns = [_texts(values, pg_type) for values, pg_type in zip(zip(*rows, strict=True), types, strict=True)]
        lines = ("\n".join(map("\t".join, zip(*columns, strict=True))) + "\n").encode()
    except (ValueError, TypeError, ArithmeticError) as exc:  # a lone surrogate, a time before year 1, a list in itself
        raise errors.PermanentError("write", "rows", " ".join(str(exc).split())[:200]) from exc
    if b"\0" in lines:
        raise errors.PermanentError("write", "rows", "a text with a zero byte, which PostgreSQL cannot hold")
    return lines


def decode_columns(lines: bytes) -> Sequence[Sequence[str | None]]:
    """Read lines back as the texts of their columns; None is NULL."""
    text = lines.decode()
    width = text.count("\t", 0, text.index("\n")) + 1
    cells = text[:-1].replace("\n", "\t").split("\t")  # a list for each line would keep the garbage collector busy
    columns = [cells[first::width] for first in range(width)]
    if "\\" not in text:
        return columns
    return [list(map(_unescaped, column)) if "\\" in "".join(column) else column for column in columns]


def split_lines(lines: bytes, count: int) -> tuple[bytes, bytes]:
    """Cut lines behind the first `count` rows."""
    rest = lines.split(b"\n", count)[-1]
    return lines[: len(lines) - len(rest)], rest


def _unescaped(text: str | None) -> str | None:
    if text is None or text == _NULL:
        return None
    return _ESCAPE.sub(lambda match: _UNESCAPED.get(match[1], match[1]), text) if "\\" in text else text


def _texts(values: Sequence[Any], pg_type: str) -> Iterable[str]:
    """Write a column; all at once where its values are of one simple kind."""
    kinds, family = set(map(type, values)), _family(pg_type)
    if type(None) in kinds:
        others = iter(_texts([value for value in values if value is not None], pg_type))
        return [_NULL if value is None else next(others) for value in values]
    if kinds == {str} and family in (_Family.TEXT, _Family.OTHER):
        together = "".join(values)
        if not any(sign in together for sign in _SPECIAL):
            return values
    elif kinds == {datetime} and family is _Family.INSTANT:
        times = {value: str(value) for value in set(values)}  # many symbols have the same minute
        if {at.tzinfo for at in times} == {UTC} and times.keys().isdisjoint((_FIRST, _LAST)):
            return map(times.__getitem__, values)
    elif (kinds <= _PLAIN and family is _Family.OTHER) or (kinds == {int} and family is _Family.WHOLE):
        return map(str, values)
    return [_text(value, pg_type).translate(_ESCAPES) for value in values]


def _text(value: Any, pg_type: str) -> str:
    """Write one value of whatever kind, not yet escaped."""
    family = _family(pg_type)
    if isinstance(value, str) and family not in (_Family.INSTANT, _Family.ARRAY, _Family.WHOLE):
        return str.__str__(value)
    if family is _Family.JSON:
        return json.dumps(value, default=str, allow_nan=False)
    if family is _Family.ARRAY and isinstance(value, list | tuple):
        return _array(value, pg_type.removesuffix("[]"))
    if family is _Family.INSTANT and isinstance(value, datetime):
        return _when(value.astimezone(UTC))  # without a zone it is local, as it is for asyncpg
    if family is _Family.WHOLE and hasattr(value, "__index__"):  # True, and numpy's integers
        return str(int(value))
    if family is _Family.OTHER:
        if isinstance(value, datetime) and value.tzinfo is not None:
            raise errors.PermanentError("write", pg_type, "a time with a zone, and the column has none", "Take it off.")
        if isinstance(value, date):
            return _when(value)
        if isinstance(value, bytes | bytearray | memoryview):
            return "\\x" + bytes(value).hex()
        if isinstance(value, timedelta):
            return f"{value.days} days {value.seconds} seconds {value.microseconds} microseconds"
        if hasattr(value, "__index__"):  # True, and numpy's integers
            return str(value if pg_type == "boolean" else int(value))
        if isinstance(value, _PLAIN_KINDS):
            return str(value)
    raise errors.PermanentError("write", pg_type, f"a column of this type takes no {type(value).__name__}")


def _when(value: date) -> str:
    """Write a time or a day."""
    return _ENDS.get(value.replace(tzinfo=None) if isinstance(value, datetime) else value) or str(value)


def _array(values: Sequence[Any], pg_type: str) -> str:
    """Write an array's literal; each value in it is quoted."""
    parts = []
    for value in values:
        if isinstance(value, list | tuple):
            parts.append(_array(value, pg_type))
        elif value is None:
            parts.append("NULL")
        else:
            parts.append('"' + _text(value, pg_type).replace("\\", "\\\\").replace('"', '\\"') + '"')
    return "{" + ",".join(parts) + "}"
