"""Write PostgreSQL's SQL for a key of the list of equivalents, and awkward values for each type."""

import re
from uuid import UUID

from tiering.query.auto.plan.catalog import ENUM

MOOD = "mood"
MOODS = ("sad", "ok", "Happy", "")
ZONES = ("UTC", "America/New_York", "Australia/Lord_Howe", "America/Sao_Paulo", "Asia/Kathmandu")
"""With a change of one hour, of half an hour, at midnight, and with an offset of 45 minutes."""

_TIMES = (
    "2024-02-29 23:59:59.999999", "2024-03-10 02:30:00", "2024-11-03 01:30:00", "2024-11-03 05:30:00.5",
    "2024-11-03 06:30:00", "2018-11-04 00:30:00", "2018-11-04 12:00:00", "2018-02-17 23:30:00", "2018-02-18 02:30:00",
    "2024-04-06 14:45:00", "2024-04-07 01:45:00", "2024-10-06 02:15:00", "2024-03-09 07:30:00", "2021-01-03 00:00:00",
    "2024-01-31 03:00:00", "1999-12-31 23:59:59.5",
)  # fmt: skip
_OLD_TIMES = (
    "1969-12-31 23:59:59.25", "1582-10-10 12:00:00", "0001-01-01 00:00:00", "0044-03-15 12:00:00 BC",
    "9999-12-31 23:00:00", "20000-06-01 00:00:00",
)  # fmt: skip

ORDINARY = {
    "bool": ("true", "false"),
    "int2": ("0", "1", "-1", "7", "-7", "2", "100"),
    "int4": ("0", "1", "-1", "7", "-7", "2", "40000", "365"),
    "int8": ("0", "1", "-1", "7", "-7", "2", "3000000001"),
    "float4": ("0", "-0", "0.1", "1.5", "-2.5", "16777217"),
    "float8": ("0", "-0", "0.1", "1.5", "-2.5", "0.10000000149011612", "1e15", "7"),
    "numeric": ("0", "0.5", "-0.5", "2.5", "-2.5", "19.90", "0.005", "-0.1049", "7", "12345.6789", "0.3"),
    "text": ("", " ", "a", "A", "ab", "b ", " a\t", "50%", "a_b", "it's", "a\\b", "a\nb", "abab", "10", "9"),
    "uuid": tuple(str(UUID(int=number)) for number in (0, 2**127 - 1, 2**127, 2**128 - 2**96 + 1)),
    "date": tuple(dict.fromkeys(time[:10] for time in _TIMES)),
    "timestamp": _TIMES,
    "timestamptz": tuple(f"{time}+00" for time in _TIMES),
    ENUM: MOODS,
}  # fmt: skip
"""Values with which DuckDB seldom has to give up."""

EXTREME = {
    "int2": ("32767", "-32768"),
    "int4": ("2147483647", "-2147483648"),
    "int8": ("9223372036854775807", "-9223372036854775808", "9007199254740993"),
    "float4": ("NaN", "Infinity", "3e38", "1e-45"),
    "float8": ("NaN", "Infinity", "-Infinity", "1.7e308", "5e-324", "9007199254740993"),
    "numeric": ("99999999999999.9999", "-99999999999999.9999", "32767.5", "2147483647.4999", "9007199254740.9931"),
    "text": ("ß", "İı", "é", "é", "日本", "😀x", "\U0010ffff", "～", " x ", "👨‍👩‍👧", "\r\n"),
    "date": tuple(time[:-9] if not time.endswith("BC") else "0044-03-15 BC" for time in _OLD_TIMES[1:]),
    "timestamp": _OLD_TIMES,
    "timestamptz": _OLD_TIMES,
}  # fmt: skip

COLUMN_TYPES = {name: name for name in ORDINARY} | {"numeric": "numeric(18, 4)", "text": 'text COLLATE "C"', ENUM: MOOD}

_FIELDS = ("year", "quarter", "month", "week", "day", "doy", "dow", "isodow")
_INTERVALS = ("1 day", "1 month", "-1 year 2 days 03:00:00.5", "24 hours", "1 month -1 day", "0")
CONSTANT_ARGUMENTS = {
    r"date_trunc\(.*": (0, ("second", "minute", "hour", "day", "week", "month", "quarter", "year")),
    r"extract\(text, date\)": (0, _FIELDS),
    r"(extract|date_part)\(.*": (0, (*_FIELDS, "hour", "minute")),
    r"timezone\(.*": (0, ZONES[:4]),
    r"to_char\(.*": (1, ("YYYY-MM", "DD.MM.YYYY HH24:MI:SS", "YYYY")),
    r".* interval": (1, _INTERVALS),
    r".*~~.*": (1, ("a%", "%b", "_", "%", "", "a_b", "%\n%", "__", "%a%b%", "50%%", "A")),
    r"round\(numeric, int4\)": (1, ("0", "1", "2", "3", "6")),
    r"(left|right)\(.*": (1, ("0", "1", "2", "99")),
    r"substr(ing)?\(text, int4\)": (1, ("1", "2", "99")),
    r"substr(ing)?\(text, int4, int4\)": (slice(1, 3), (("1", "0"), ("1", "1"), ("2", "2"), ("99", "1"))),
}
"""The entries that need a constant, with its position and examples."""


def quote(text):
    return "'" + text.replace("'", "''") + "'"


def argument_types(key):
    if call := re.fullmatch(r"\w+\((.*)\)", key):
        return call[1].split(", ") if call[1] else []
    return [word for word in key.split() if word.isalnum()]


def write_calls(key, arguments):
    """Yield the SQL of an entry with these arguments, once for each example if it needs a constant."""
    pattern = next((pattern for pattern in CONSTANT_ARGUMENTS if re.fullmatch(pattern, key)), None)
    if pattern is None:
        yield _write_call(key, arguments)
        return
    position, examples = CONSTANT_ARGUMENTS[pattern]
    for example in examples:
        filled = list(arguments)
        if isinstance(position, slice):
            filled[position] = example
        else:
            prefix = {"int4": None, "interval": "interval ", "text": ""}[argument_types(key)[position]]
            filled[position] = example if prefix is None else prefix + quote(example)
        yield _write_call(key, filled)


def _write_call(key, arguments):
    if call := re.fullmatch(r"(\w+)\(.*\)", key):
        name = call[1]
        if name == "extract":
            return f"extract({arguments[0].strip(chr(39))} FROM {arguments[1]})"
        if name == "numeric":  # without a precision, DuckDB's own cast would round; with one, it is another function
            return f"({arguments[0]} + 0.0)"
        if name in ORDINARY:
            return f"CAST({arguments[0]} AS {name})"
        return f"{name}({', '.join(arguments) or ('*' if name == 'count' else '')})"
    [operator] = [word for word in key.split() if not word.isalnum()]
    return f"({operator} {arguments[0]})" if len(arguments) == 1 else f"({arguments[0]} {operator} {arguments[1]})"
