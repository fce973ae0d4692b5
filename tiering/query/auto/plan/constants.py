"""Decode the constants in PostgreSQL's parse tree, and write them as SQL for either engine.

The tree has each value as it is in the memory of a little-endian server. Source: PostgreSQL's varatt.h and numeric.c.
"""

from __future__ import annotations

import math
import re
import struct
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from decimal import Decimal

from tiering.query.auto.plan.catalog import ENUM, TypeInfo
from tiering.query.auto.plan.tree import PgNode, Unlisted

DUCKDB_TYPES = {
    "bool": "BOOLEAN",
    "int2": "SMALLINT",
    "int4": "INTEGER",
    "int8": "BIGINT",
    "float4": "FLOAT",
    "float8": "DOUBLE",
    "text": "VARCHAR",
    "uuid": "UUID",
    "date": "DATE",
    "timestamp": "TIMESTAMP",
    "timestamptz": "TIMESTAMPTZ",
}
"""The types that DuckDB has too, apart from `numeric`."""

INTEGERS = ("int2", "int4", "int8")
_EPOCH = datetime(2000, 1, 1, tzinfo=UTC)
_NUMBER = re.compile(r"-?\d{1,18}|-?(?=.{3,38}$)\d+\.\d+")
"""A longer number would be a HUGEINT or a DOUBLE in DuckDB."""
_TIME = re.compile(r"\d{4}-\d\d-\d\d([T ][\d:.]+([+-][\d:]+)?)?")


@dataclass(frozen=True, slots=True)
class Constant:
    """A value as text that PostgreSQL reads correctly under any settings, or None for NULL."""

    type: TypeInfo
    text: str | None

    @property
    def interval_parts(self) -> tuple[int, int, int]:
        """The months, days and microseconds of an interval."""
        months, days, microseconds = map(int, (self.text or "").split()[::2])
        return months, days, microseconds


def decode_constant(node: PgNode, kind: TypeInfo) -> Constant:
    """Return the value of a CONST node, or raise Unlisted."""
    if node["constisnull"] == "true":
        return Constant(kind, None)
    try:
        return Constant(kind, _decode_text(node["constvalue"], kind))
    except OverflowError:
        raise Unlisted("a date outside the years 1 to 9999") from None


def _decode_text(data: bytes, kind: TypeInfo) -> str:
    match kind.name:
        case "bool":
            return "true" if data[0] else "false"
        case "int2" | "int4" | "int8":
            return str(int.from_bytes(data[: int(kind.name[-1])], "little", signed=True))
        case "float4":
            return repr(struct.unpack_from("<f", data)[0])
        case "float8":
            return repr(struct.unpack_from("<d", data)[0])
        case "numeric":
            return _decode_numeric(_strip_length(data))
        case "text":
            return _strip_length(data).decode()
        case "uuid":
            return "-".join(part.hex() for part in (data[:4], data[4:6], data[6:8], data[8:10], data[10:]))
        case "date":
            return (_EPOCH + timedelta(days=struct.unpack_from("<i", data)[0])).date().isoformat()
        case "timestamp" | "timestamptz":
            time = _EPOCH + timedelta(microseconds=struct.unpack_from("<q", data)[0])
            return (time if kind.name == "timestamptz" else time.replace(tzinfo=None)).isoformat(" ")
        case "interval":
            microseconds, days, months = struct.unpack("<qii", data)
            if abs(months) >= 2**31 - 1:
                raise Unlisted("an infinite interval")
            return f"{months:+} months {days:+} days {microseconds:+} microseconds"
    if kind.name == ENUM:
        return kind.labels[str(int.from_bytes(data[:4], "little"))]
    raise Unlisted(f"a constant of the type {kind.sql}")


def _strip_length(data: bytes) -> bytes:
    return data[1:] if data[0] & 1 else data[4:]


def _decode_numeric(data: bytes) -> str:
    (header,) = struct.unpack_from("<H", data)
    if header >= 0xC000:
        raise Unlisted("a numeric NaN or infinity")
    if header >= 0x8000:  # the short format
        is_negative = header & 0x2000
        scale = (header & 0x1F80) >> 7
        weight = (header & 0x3F) - (header & 0x40)
        digit_bytes = data[2:]
    else:
        is_negative = header & 0x4000
        scale = header & 0x3FFF
        (weight,) = struct.unpack_from("<h", data, 2)
        digit_bytes = data[4:]
    groups = [group for (group,) in struct.iter_unpack("<H", digit_bytes)]  # in base 10,000
    digits = "".join(f"{group:04}" for group in groups) or "0"
    number = Decimal(f"{'-' if is_negative else ''}{digits}e{4 * (weight + 1 - len(groups))}")
    return f"{number:.{scale}f}"


def quote_text(text: str) -> str:
    """Write a string constant for DuckDB."""
    return "'" + text.replace("'", "''") + "'"


def write_for_postgres(constant: Constant) -> str:
    """Write a constant with its type, whatever `standard_conforming_strings` is."""
    text = "NULL" if constant.text is None else "E" + quote_text(constant.text.replace("\\", "\\\\"))
    return f"CAST({text} AS {constant.type.sql})"


def write_for_duckdb(constant: Constant) -> str:
    """Write a constant for DuckDB, or raise Unlisted. Numbers and text stay bare, for the pushdown."""
    name = constant.type.name
    text = constant.text
    if name not in (*DUCKDB_TYPES, "numeric", "interval", ENUM):
        raise Unlisted(f"a constant of the type {constant.type.sql}")
    if text is None:
        return f"CAST(NULL AS {DUCKDB_TYPES[name]})" if name in DUCKDB_TYPES else "NULL"
    if name in ("text", ENUM):
        return quote_text(text)
    if name in INTEGERS:
        return f"({text})" if abs(int(text)) < 2**63 else f"CAST('{text}' AS BIGINT)"
    if name == "numeric":
        if not _NUMBER.fullmatch(text):
            raise Unlisted(f"the number {text[:40]}")
        return f"({text})"
    if name == "interval":
        return f"CAST('{text.replace('+', '')}' AS INTERVAL)"
    if name.startswith("float") and not math.isfinite(float(text)):
        raise Unlisted("a constant that is NaN or infinite")
    if name.startswith(("date", "time")) and not _TIME.fullmatch(text):
        raise Unlisted("a date outside the years 1 to 9999")
    return f"CAST({quote_text(text)} AS {DUCKDB_TYPES[name]})"
