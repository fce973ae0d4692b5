"""Convert the values of a query result to Python objects or text without losing precision, for display and export."""

from __future__ import annotations

import json
from datetime import UTC, datetime
from decimal import Decimal
from typing import Any

import pyarrow as pa

from tiering.model.plain import plain
from tiering.model.text import positional

NUMBER_AS_TEXT = {b"tiering.values": b"numbers"}
"""Arrow field metadata that marks a text column as containing numbers, such as an unbounded PostgreSQL `numeric`."""


def python_values(column: pa.ChunkedArray) -> list[Any]:
    """Return a column's values. A date or time outside Python's years 1 to 9999 becomes text."""
    try:
        return list(column.to_pylist())
    except OverflowError, ValueError:
        return [_python_value(scalar) for scalar in column]


def _python_value(scalar: pa.Scalar) -> Any:
    import numpy as np

    kind = scalar.type
    try:
        return scalar.as_py()
    except OverflowError, ValueError:
        if pa.types.is_struct(kind):
            return {name: _python_value(member) for name, member in scalar.items()}
        if pa.types.is_nested(kind):
            return [_python_value(member) for member in scalar.values]
    if abs(scalar.value) == 2 ** (kind.bit_width - 1) - 1:  # DuckDB's infinity
        return "infinity" if scalar.value > 0 else "-infinity"
    zone = "Z" if getattr(kind, "tz", None) else ""
    return f"{np.datetime64(scalar.value, getattr(kind, 'unit', 'D'))}{zone}"


def readable_values(column: pa.ChunkedArray) -> list[Any]:
    """Return an Arrow column as Python values, with 32-bit floats shortened: 0.1 instead of 0.10000000149011612."""
    return python_values(column.cast(pa.string()).cast(pa.float64()) if column.type == pa.float32() else column)


def exact_text(value: Any) -> str:
    """Format a value as text without losing precision.

    Timezone-aware timestamps are converted to UTC and end in Z. Naive timestamps are not converted.
    """
    if isinstance(value, float):
        return positional(value)
    if isinstance(value, Decimal):
        return f"{value:f}"
    if isinstance(value, datetime):
        return value.isoformat(" ") if value.tzinfo is None else f"{value.astimezone(UTC).replace(tzinfo=None)}Z"
    if isinstance(value, pa.MonthDayNano):
        return _interval_text(*value)
    if isinstance(value, bytes):
        return f"\\x{value.hex()}"
    return json.dumps(plain(value), ensure_ascii=False) if isinstance(value, list | dict) else str(value)


def _interval_text(months: int, days: int, nanoseconds: int) -> str:
    """Format an interval as text that both PostgreSQL and DuckDB can parse, such as `1 mon 2 days 03:04:05.6`."""
    seconds, fraction = divmod(abs(nanoseconds), 10**9)
    clock = f"{seconds // 3600:02}:{seconds // 60 % 60:02}:{seconds % 60:02}.{fraction:09}".rstrip("0").rstrip(".")
    parts = [f"{count} {unit}{'' if count == 1 else 's'}" for count, unit in ((months, "mon"), (days, "day")) if count]
    if nanoseconds or not parts:
        parts.append(f"-{clock}" if nanoseconds < 0 else clock)
    return " ".join(parts)
