"""Format and parse the `_exact` column, which Tiering adds to each Parquet file of the cold tier.

Some PostgreSQL values, such as an infinite date, do not fit their Parquet type. The `_exact` column preserves these
values in PostgreSQL's text format.
"""

from __future__ import annotations

import json
import re

import numpy as np
import pyarrow as pa

from tiering.model import Kind
from tiering.stores.arrow.buffers import string_array

INT64_MAX = 2**63 - 1
INT64_MIN = -(2**63)
INT32_MAX = 2**31 - 1
INT32_MIN = -(2**31)
_NUMERIC = {0xC000: "NaN", 0xD000: "Infinity", 0xF000: "-Infinity"}
_DAY = 86_400_000_000
_FIRST_DAY = np.datetime64("2000-01-01", "D")
_TIMESTAMP = re.compile(r"(\d{4,6}-\d\d-\d\d) (\d\d):(\d\d):(\d\d)(?:\.(\d{1,6}))?(?:\+00)?")


def format_exact_value(kind: Kind, raw: int) -> str:
    """Return PostgreSQL's text for a value that Parquet cannot store, such as a numeric NaN or an infinite date.

    `raw` comes from PostgreSQL's binary format. It is the sign field of a numeric, or the integer that encodes a date
    or timestamp.
    """
    if kind is Kind.DECIMAL:
        return _NUMERIC[raw]
    if kind is Kind.DATE:
        return "infinity" if raw == INT32_MAX else "-infinity"
    if raw in (INT64_MAX, INT64_MIN):
        return "infinity" if raw == INT64_MAX else "-infinity"
    return _timestamp_text(raw) + ("+00" if kind is Kind.TIMESTAMPTZ else "")


def parse_exact_value(kind: Kind, text: str) -> int:
    """Convert text such as "NaN" or "infinity" to the integer that represents it in PostgreSQL's binary format.

    This reverses `format_exact_value`, and raises ValueError for an unrecognized date or timestamp.
    """
    if kind is Kind.DECIMAL:
        return {name: code for code, name in _NUMERIC.items()}[text]
    if text in ("infinity", "-infinity"):
        is_date = kind is Kind.DATE
        if text == "infinity":
            return INT32_MAX if is_date else INT64_MAX
        return INT32_MIN if is_date else INT64_MIN
    match = _TIMESTAMP.fullmatch(text)
    if match is None:
        raise ValueError(f"not an exact value: {text!r}")
    days = int((np.datetime64(match[1], "D") - _FIRST_DAY).astype(np.int64))
    hour, minute, second = (int(part) for part in match.groups()[1:4])
    micros = int((match[5] or "").ljust(6, "0"))
    return days * _DAY + ((hour * 60 + minute) * 60 + second) * 1_000_000 + micros


def exact_json(values: dict[str, str]) -> str:
    """Encode the values of a row that do not fit their Parquet columns as compact JSON with sorted keys."""
    return json.dumps(values, ensure_ascii=False, sort_keys=True, separators=(",", ":"))


def exact_array(rows: dict[int, dict[str, str]], count: int) -> pa.Array:
    """Build the Arrow column `_exact`, which preserves the values that do not fit their own columns as JSON.

    `rows` maps a row number to that row's values, as text by column name. The rest of the `count` rows get null.
    """
    if not rows:
        return pa.nulls(count, pa.string())
    return string_array([exact_json(rows[row]) if row in rows else None for row in range(count)])


def _timestamp_text(raw: int) -> str:
    """Format a number of microseconds since the year 2000 as a PostgreSQL timestamp string.

    This is only used for timestamps so far in the future that they overflow int64 when counted from 1970, so BC dates
    are not handled.
    """
    days, micros = divmod(raw, _DAY)
    seconds, fraction = divmod(micros, 1_000_000)
    clock = f"{seconds // 3600:02}:{seconds // 60 % 60:02}:{seconds % 60:02}"
    return f"{_FIRST_DAY + np.timedelta64(days, 'D')} {clock}" + (f".{fraction:06}".rstrip("0") if fraction else "")
