"""The column types of the tables, their values as PostgreSQL's text, and their representation in the lake."""

from __future__ import annotations

import re
from dataclasses import dataclass

import pyarrow as pa

CREATE_TYPES = "CREATE TYPE mood AS ENUM ('sad', 'so so', 'happy'); CREATE TYPE pair AS (x integer, y text)"


@dataclass(frozen=True)
class Type:
    """A column type.

    Attributes:
        lake: the Arrow type in the lake. None for a type that is stored as PostgreSQL's text.
        plain: values that every way of writing takes. The first two are also used in keys.
        hard: values that a file cannot express, because loading takes them for NULL or trims them.
        extreme: values that Python's types cannot hold.
        wider: the name of the type that it can be widened to.
    """

    sql: str
    lake: pa.DataType | None
    plain: tuple[str, ...]
    hard: tuple[str, ...] = ()
    extreme: tuple[str, ...] = ()
    wider: str | None = None

    @property
    def is_ordered(self):
        return self.sql != "json"

    @property
    def has_literals(self):
        """Whether PostgreSQL and DuckDB both compare it with the same string literal."""
        return self.sql not in ("bytea", "pair")

    @property
    def is_number(self):
        return self.sql.endswith(("int", "integer", "real", "precision")) or bool(
            re.fullmatch(r"numeric[^\[]*", self.sql)
        )

    @property
    def has_extremes(self):
        """Whether PostgreSQL has `min` and `max` for it."""
        return self.sql not in ("boolean", "bytea", "uuid", "json", "jsonb", "int4range", "pair", "bit varying(8)")


_INFINITE = ("infinity", "-infinity")
_UUIDS = ("7fffffff-0000-0000-0000-000000000001", "a0eebc99-9c0b-4ef8-bb6d-6bb9bd380a11")

TYPES = {
    "smallint": Type("smallint", pa.int32(), ("9", "10", "32767", "-32768", "0")),
    "integer": Type("integer", pa.int32(), ("9", "10", "2147483647", "-2147483648"), wider="bigint"),
    "bigint": Type(
        "bigint", pa.int64(), ("9", "10", "9223372036854775807", "-9223372036854775808", "9007199254740993")
    ),
    "price": Type(
        "numeric(18,8)",
        pa.decimal128(18, 8),
        ("9.5", "100.25", "0.00000001", "-9999999999.99999999", "0"),
        ("NaN",),
        wider="wide_price",
    ),
    "wide_price": Type(
        "numeric(38,8)", pa.decimal128(38, 8), ("9.5", "100.25", "-99999999999999999999.99999999"), ("NaN",)
    ),
    "numeric": Type(
        "numeric", None, ("9.5", "100.25", "1.00", "-3", "12345678901234567890.123456789"), ("NaN", "-Infinity", "1.0")
    ),
    "broad": Type("numeric(60,20)", None, ("9.5", "100.25", "0.00000000000000000001"), ("NaN", "-1e39")),
    "real": Type(
        "real", pa.float32(), ("9.5", "100.25", "0.1", "3.4028235e38"), ("NaN", "-0", "1e-45"), wider="double"
    ),
    "double": Type(
        "double precision", pa.float64(), ("9.5", "100.25", "0.1", "1.234e-05"), ("NaN", "-0", "-Infinity", "5e-324")
    ),
    "boolean": Type("boolean", pa.bool_(), ("false", "true")),
    "text": Type(
        "text",
        pa.string(),
        ("B", "a", "世界 🦀", 'it\'s, "so"'),
        ("", " a ", "\\N", "tab\tline\nback\\slash", "NULL", "=1+1", "e\u0301"),
    ),
    "varchar": Type("varchar(8)", pa.string(), ("B", "a", "ünïcødé"), ("", "a "), wider="text"),
    "char": Type("char(6)", None, ("B", "a", "abcdef"), ("", " ab")),
    "bytea": Type("bytea", pa.binary(), ("\\x00ff00", "\\x61", "\\x5c"), ("\\x",)),
    "uuid": Type("uuid", pa.uuid(), (*_UUIDS, "00000000-0000-0000-0000-000000000000")),
    "date": Type(
        "date",
        pa.date32(),
        ("1969-12-31", "2024-02-29"),
        (*_INFINITE, "0001-01-02"),
        ("4713-01-01 BC", "5874897-12-31"),
    ),
    "timestamp": Type(
        "timestamp",
        pa.timestamp("us"),
        ("1969-12-31 23:59:59.999999", "2024-03-10 02:30:15"),
        _INFINITE,
        ("4713-01-01 00:00 BC", "294276-12-31 23:59:59.999999"),
    ),
    "timestamptz": Type(
        "timestamptz",
        pa.timestamp("us", "UTC"),
        ("1969-12-31 23:59:59.999999+00", "2024-01-05 09:31:15+08"),
        _INFINITE,
        ("0001-01-01 00:00+00 BC", "294276-12-31 23:59:59.999999+00"),
    ),
    "time": Type("time", None, ("00:00:00", "12:00:00.5", "23:59:59.999999"), extreme=("24:00",)),
    "timetz": Type("timetz", None, ("12:00:00+08", "09:00:00+00", "23:59:59.999999-15:59")),
    "interval": Type(
        "interval", None, ("9 days", "10 days", "00:00:00.000001", "1 year -1 day", "-1 mon"), (), ("-178000000 years",)
    ),
    "json": Type("json", None, ('{"b": 1,  "a":1.10}', "[1, null]", '{"a": 1, "a": 2}'), ("null", '"text"')),
    "jsonb": Type(
        "jsonb", None, ('{"s": "\\u00e9", "n": {"m": [1.50]}}', "[]", "12345678901234567890"), ("null", '"x"')
    ),
    "integers": Type("integer[]", None, ("{9}", "{10,NULL}", "{}", "{{1,2},{3,4}}", "[0:1]={5,6}")),
    "texts": Type("text[]", None, ("{a,b}", '{"",NULL,"NULL","\\"","\\\\"}', "{}")),
    "numerics": Type("numeric[]", None, ("{9.5}", "{100.250,NaN}")),
    "range": Type("int4range", None, ("[9,20)", "[10,)", "empty")),
    "enum": Type("mood", None, ("sad", "happy", "so so")),
    "inet": Type("inet", None, ("9.0.0.1", "10.0.0.1/8", "::1")),
    "cidr": Type("cidr", None, ("9.0.0.0/8", "10.0.0.1/32")),
    "composite": Type("pair", None, ('(9,"x,""y")', "(10,)", '(,"")')),
    "money": Type("money", None, ("9.50", "100.25", "-0.01")),
    "bits": Type("bit varying(8)", None, ("101", "00000001")),
}
IN_ARROW = {
    "numeric": pa.decimal256(76, 38),
    "broad": pa.decimal256(60, 20),
    "char": pa.string(),
    "uuid": None,
    "time": pa.time64("us"),
    "interval": pa.duration("us"),
    "integers": pa.list_(pa.int32()),
    "texts": pa.list_(pa.string()),
    "numerics": pa.list_(pa.decimal256(76, 38)),
}
"""Where the client's Arrow type is not that of the lake. None stands for the value cast to `text`."""

_LONG_FORMS = {"text": "{}", "bytea": "\\x{}", "jsonb": '["{}"]'}

KEY_TYPES = ("bigint", "text", "uuid", "date", "price", "numeric", "enum")


def choose(random, name, long_bytes=0, *, is_plain=False, is_extreme=False):
    """Choose a value of a type, or NULL."""
    type_ = TYPES[name]
    if long_bytes and name in _LONG_FORMS and random.random() < 0.25:
        return _LONG_FORMS[name].format(random.randbytes(16).hex() * (long_bytes // 32))
    if is_extreme and type_.extreme and random.random() < 0.1:
        return random.choice(type_.extreme)
    return None if random.random() < 0.15 else random.choice(type_.plain + (() if is_plain else type_.hard))


def typed(column, name):
    """Return the SQL for a column as queries and the lake have it: a value that only `_exact` can hold is NULL."""
    lake = TYPES[name].lake or pa.string()
    if pa.types.is_decimal(lake):
        return f"nullif({column}, 'NaN')"
    if pa.types.is_date(lake):
        return f"CASE WHEN isfinite({column}) THEN {column} END"
    if pa.types.is_timestamp(lake):
        return f"CASE WHEN isfinite({column}) AND {column} < '294247-01-01' THEN {column} END"
    return column


def stored(value, name):
    """Return the SQL for a typed value as `compare.as_numbers` returns it from the lake, with a UUID as text."""
    lake = TYPES[name].lake
    if lake is None or name == "uuid":
        return f"({value})::text"
    if pa.types.is_date(lake):
        return f"({value}) - '1970-01-01'"
    return f"(extract(epoch FROM {value}) * 1000000)::bigint" if pa.types.is_timestamp(lake) else value


def exact(value, name):
    """Return the SQL for a value of the plain twin. The numbers of a result column share one scale."""
    if name == "numeric":
        return f"trim_scale({value})::text"
    return f"({value})::text" if name.startswith(("date", "timestamp")) else stored(value, name)


def listed(columns):
    return ", ".join(map(quoted, columns))


def quoted(name):
    return f'"{name}"'


def literal(text):
    return "NULL" if text is None else "'" + text.replace("'", "''") + "'"
