"""The list of PostgreSQL's functions and operators that are known to give the same result in DuckDB.

An entry may also make DuckDB fail, for example on an overflow, because PostgreSQL then runs the statement. It must
never return another value. tests/query/auto compares each entry with PostgreSQL on awkward values.

A key is a call with PostgreSQL's names of the argument types, such as `length(text)` or `int4 + int8`. A cast is the
function that has the name of its target type.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, replace
from itertools import permutations, product

from tiering.query.auto.plan.catalog import ENUM
from tiering.query.auto.plan.constants import DUCKDB_TYPES, INTEGERS, Constant, quote_text
from tiering.query.plan.syntax import ZONE_GUARD, ZONE_YEARS

LEFT_TO_POSTGRES = "this value is left to PostgreSQL"
FAIL = f"error('{LEFT_TO_POSTGRES}')"
MACROS = f"""
    CREATE TEMP MACRO {ZONE_GUARD}(x) AS CASE
        WHEN epoch_us(x) < epoch_us(TIMESTAMP '{ZONE_YEARS[0]}-01-09')
          OR epoch_us(x) > epoch_us(TIMESTAMP '{ZONE_YEARS[1] - 1}-12-01') THEN {FAIL} ELSE x END"""
"""The DuckDB macros that the entries use."""


@dataclass(frozen=True, slots=True)
class Sql:
    """A translated expression.

    Attributes:
        type: The name of its type in PostgreSQL.
        scale: The decimal places of a `numeric`, or None if they depend on the data.
        typmod: PostgreSQL's type modifier of a column, which holds the length of a `char(n)`.
        labels: The labels of an enum, in their order.
        stored_text: For a value of a `numeric` column that is stored as text, the SQL of that text.
    """

    text: str
    type: str
    scale: int | None = None
    constant: Constant | None = None
    typmod: int = -1
    labels: tuple[str, ...] = ()
    stored_text: str = ""

    def read_as(self, text: str) -> Sql:
        """Describe this result column of a subquery, when it is read with the SQL `text`."""
        return replace(self, text=text, constant=None, stored_text="")


Writer = Callable[[Sequence[Sql], str], str | None]
"""Writes a call for DuckDB, given its arguments and the time zone. Returns None if the arguments are unsuitable."""


@dataclass(frozen=True, slots=True)
class Equivalent:
    """How DuckDB computes one of PostgreSQL's functions or operators.

    Attributes:
        sql: A template in which `{0}` is the first argument, or a function that writes the SQL.
        scale: Computes the decimal places of a `numeric` result from the arguments.
        takes_any_numeric: Whether the arguments may have decimal places that depend on the data.
        collation: What the text's collation must be like: "equal", "order" or "case".
        uses_zone: Whether the result depends on the session's time zone.
        argument: For an aggregate, a template that its argument is put into.
    """

    sql: str | Writer
    scale: Callable[[Sequence[Sql]], int | None] = lambda _: 0
    takes_any_numeric: bool = False
    collation: str = "equal"
    uses_zone: bool = False
    argument: str = "{0}"

    def write(self, arguments: Sequence[Sql], zone: str) -> str | None:
        """Return the SQL for DuckDB, or None if this entry does not cover these arguments."""
        if isinstance(self.sql, str):
            return self.sql.format(*(argument.text for argument in arguments))
        return self.sql(arguments, zone)


Entries = Iterator[tuple[str, Equivalent]]

ORDERED_TYPES = (*DUCKDB_TYPES, "numeric", ENUM)
"""The types that both engines compare, group and sort alike. Text also needs a suitable collation."""
EQUALITIES = ("=", "<>")
COMPARISONS = (*EQUALITIES, "<", "<=", ">", ">=")


def _constant_of(argument: Sql) -> str | None:
    return argument.constant.text if argument.constant else None


def _integer_in(argument: Sql, allowed: range) -> bool:
    return (text := _constant_of(argument)) is not None and int(text) in allowed


def sort_key(value: Sql) -> str:
    """Return SQL that sorts as a value does: the value itself, or the position of an enum's label."""
    if value.type != ENUM:
        return value.text
    return f"enum_code(CAST({value.text} AS ENUM({', '.join(map(quote_text, value.labels))})))"


def _order_enums(operator: str) -> Writer:
    return lambda arguments, _: f"({sort_key(arguments[0])} {operator} {sort_key(arguments[1])})"


def _comparisons() -> Entries:
    pairs = [(name, name) for name in ORDERED_TYPES]
    pairs += [*permutations(INTEGERS, 2), ("date", "timestamp"), ("timestamp", "date")]
    for operator, (left, right) in product(COMPARISONS, pairs):
        collation = "equal" if operator in EQUALITIES else "order"
        template = f"({{0}} {operator} {{1}})"
        writer = _order_enums(operator) if left == ENUM and operator not in EQUALITIES else template
        entry = Equivalent(writer, takes_any_numeric=True, collation=collation)
        yield f"{left} {operator} {right}", entry
    for operator, (left, right) in product(COMPARISONS, permutations(("float4", "float8"))):
        # DuckDB would round a constant to `real`, instead of widening the column.
        sql = f"(CAST({{0}} AS DOUBLE) {operator} CAST({{1}} AS DOUBLE))"
        yield f"{left} {operator} {right}", Equivalent(sql)


def _integers() -> Entries:
    for left, right in product(INTEGERS, repeat=2):
        result = DUCKDB_TYPES[max(left, right)]
        first = f"CAST({{0}} AS {result})"
        second = f"CAST({{1}} AS {result})"
        for operator in "+-*":
            yield f"{left} {operator} {right}", Equivalent(f"({first} {operator} {second})")
        yield f"{left} / {right}", Equivalent(f"(CASE WHEN {{1}} = 0 THEN {FAIL} ELSE {first} // {second} END)")
        if left == right:
            yield (
                f"{left} % {right}",
                Equivalent(f"(CASE WHEN {{1}} = 0 THEN {FAIL} ELSE {first} % {second} END)"),
            )
        else:
            yield f"{left}({right})", Equivalent(f"CAST({{0}} AS {DUCKDB_TYPES[left]})")
    for name in INTEGERS:
        yield f"- {name}", Equivalent(f"(- CAST({{0}} AS {DUCKDB_TYPES[name]}))")
        yield f"abs({name})", Equivalent(f"abs(CAST({{0}} AS {DUCKDB_TYPES[name]}))")
        yield f"numeric({name})", Equivalent("CAST({0} AS DECIMAL(19, 0))")
        yield f"float8({name})", Equivalent("CAST(CAST({0} AS BIGINT) AS DOUBLE)")


def _first_scale(arguments: Sequence[Sql]) -> int | None:
    return arguments[0].scale


def _combine_scales(combine: Callable[[list[int]], int]) -> Callable[[Sequence[Sql]], int | None]:
    def scale(arguments: Sequence[Sql]) -> int | None:
        scales = [argument.scale for argument in arguments if argument.scale is not None]
        return combine(scales) if len(scales) == len(arguments) else None

    return scale


def _round(arguments: Sequence[Sql], _zone: str) -> str | None:
    number, places = arguments
    if not _integer_in(places, range(19)):
        return None
    return f"CAST(round({_widen(number)}, {places.text}) AS DECIMAL(38, {_constant_of(places)}))"


def _widen(number: Sql) -> str:
    return f"CAST({number.text} AS DECIMAL(38, {number.scale}))"


def _decimals() -> Entries:
    for operator, combine in (("+", max), ("-", max), ("*", sum)):
        scale = _combine_scales(combine)
        yield (
            f"numeric {operator} numeric",
            Equivalent(f"({{0}} {operator} {{1}})", scale, takes_any_numeric=True),
        )
    yield "- numeric", Equivalent("(- {0})", scale=_first_scale)
    yield "abs(numeric)", Equivalent("abs({0})", scale=_first_scale)
    for name in ("round", "floor", "ceil", "trunc"):
        yield f"{name}(numeric)", Equivalent(lambda arguments, _, name=name: f"{name}({_widen(arguments[0])})")  # type: ignore[misc]
    yield "round(numeric, int4)", Equivalent(_round, scale=lambda arguments: int(_constant_of(arguments[1]) or 0))
    for name in INTEGERS:
        yield f"{name}(numeric)", Equivalent(f"CAST({{0}} AS {DUCKDB_TYPES[name]})")
    # DuckDB's own cast divides two doubles, which can be wrong in the last digit.
    yield "float8(numeric)", Equivalent("CAST(CAST({0} AS VARCHAR) AS DOUBLE)")


def _checked_float(value: str, underflow: str = "false") -> str:
    """Wrap a float, so that it fails where PostgreSQL would report an overflow or an underflow."""
    return f"(CASE WHEN isinf({value}) OR {underflow} THEN {FAIL} ELSE {value} END)"


def _floats() -> Entries:
    for operator in "+-":
        yield f"float8 {operator} float8", Equivalent(_checked_float(f"({{0}} {operator} {{1}})"))
    yield "float8 * float8", Equivalent(_checked_float("({0} * {1})", "{0} * {1} = 0 AND {0} <> 0 AND {1} <> 0"))
    yield "float8 / float8", Equivalent(_checked_float("({0} / {1})", "{1} = 0 OR {0} / {1} = 0 AND {0} <> 0"))
    yield "- float8", Equivalent("(- {0})")
    yield "float8(float4)", Equivalent("CAST({0} AS DOUBLE)")
    for name in ("abs", "floor", "ceil"):
        yield f"{name}(float8)", Equivalent(f"{name}({{0}})")


def _like(operator: str) -> Writer:
    def write(arguments: Sequence[Sql], _zone: str) -> str | None:
        pattern = _constant_of(arguments[1])
        is_plain = pattern is not None and "\\" not in pattern  # a backslash escapes only in PostgreSQL
        return f"({arguments[0].text} {operator} {arguments[1].text})" if is_plain else None

    return write


def _with_positions(name: str, lowest: Sequence[int]) -> Writer:
    """Write a call whose arguments after the text must be constants, because the engines differ for negative ones."""

    def write(arguments: Sequence[Sql], _zone: str) -> str | None:
        if not all(
            _integer_in(number, range(first, 2**30)) for number, first in zip(arguments[1:], lowest, strict=True)
        ):
            return None
        return f"{name}({', '.join(argument.text for argument in arguments)})"

    return write


def _texts() -> Entries:
    yield "text || text", Equivalent("({0} || {1})")
    yield "text ~~ text", Equivalent(_like("LIKE"))
    yield "text !~~ text", Equivalent(_like("NOT LIKE"))
    yield "length(text)", Equivalent("length({0})")
    yield "char_length(text)", Equivalent("length({0})")
    yield "starts_with(text, text)", Equivalent("starts_with({0}, {1})")
    yield "strpos(text, text)", Equivalent("strpos({0}, {1})")
    yield "replace(text, text, text)", Equivalent("replace({0}, {1}, {2})")
    yield "btrim(text)", Equivalent("trim({0}, ' ')")
    for name in ("left", "right"):
        yield f"{name}(text, int4)", Equivalent(_with_positions(name, [0]))
    for name in ("substring", "substr"):
        yield f"{name}(text, int4)", Equivalent(_with_positions("substring", [1]))
        yield f"{name}(text, int4, int4)", Equivalent(_with_positions("substring", [1, 0]))
    for name in ("lower", "upper"):
        sql = f"(CASE WHEN strlen({{0}}) > length({{0}}) THEN {FAIL} ELSE {name}({{0}}) END)"  # ASCII only
        yield f"{name}(text)", Equivalent(sql, collation="case")


def convert_zone(time: str, zone: str) -> str:
    """Convert an instant to the local time in a zone, or a local time to an instant."""
    return f"timezone({quote_text(zone)}, {time if zone == 'UTC' else f'{ZONE_GUARD}({time})'})"


def _local_time(time: Sql, zone: str) -> str:
    """Return the local time of a value. In UTC, DuckDB's functions take an instant as it is."""
    return convert_zone(time.text, zone) if time.type == "timestamptz" and zone != "UTC" else time.text


_TRUNCATIONS = ("day", "week", "month", "quarter", "year")
_SHORT_TRUNCATIONS = ("second", "minute", "hour")
_DATE_FIELDS = ("year", "quarter", "month", "week", "day", "doy", "dow", "isodow")
_FORMAT_PARTS = {"YYYY": "%Y", "MM": "%m", "DD": "%d", "HH24": "%H", "MI": "%M", "SS": "%S"}
_FORMAT = re.compile(r"({0})([-/:. ]({0}))*".format("|".join(_FORMAT_PARTS)))


def _truncate(arguments: Sequence[Sql], zone: str) -> str | None:
    unit = _constant_of(arguments[0])
    time = arguments[1]
    if unit not in (*_TRUNCATIONS, *_SHORT_TRUNCATIONS):
        return None
    local = _local_time(time, zone)
    truncated = f"date_trunc('{unit}', {local})"
    if local == time.text:
        return truncated
    if unit in _TRUNCATIONS:
        return convert_zone(truncated, zone)
    # PostgreSQL keeps the offset, which matters in the hour that is repeated when the clocks go back.
    return f"({time.text} - to_microseconds(epoch_us({local}) - epoch_us({truncated})))"


def _in_common_era(time: str, value: str) -> str:
    """Wrap a value that depends on a time's year. The engines have other ranges, and count the years BC differently."""
    years = "epoch_us(DATE '0001-01-02') AND epoch_us(DATE '9999-12-31')"
    return f"(CASE WHEN epoch_us({time}) NOT BETWEEN {years} THEN {FAIL} ELSE {value} END)"


def _extract(result_type: str) -> Writer:
    def write(arguments: Sequence[Sql], zone: str) -> str | None:
        field = _constant_of(arguments[0])
        time = _local_time(arguments[1], zone)
        if field not in _DATE_FIELDS and (field not in ("hour", "minute") or arguments[1].type == "date"):
            return None
        value = f"CAST(date_part('{field}', {time}) AS {result_type})"
        return _in_common_era(time, value) if field == "year" else value

    return write


def _format_time(arguments: Sequence[Sql], zone: str) -> str | None:
    pattern = _constant_of(arguments[1])
    if pattern is None or not _FORMAT.fullmatch(pattern):
        return None
    time = _local_time(arguments[0], zone)
    duckdb_pattern = re.sub("|".join(_FORMAT_PARTS), lambda part: _FORMAT_PARTS[part[0]], pattern)
    return _in_common_era(time, f"strftime({time}, '{duckdb_pattern}')")


def _shift(sign: int) -> Writer:
    def write(arguments: Sequence[Sql], zone: str) -> str | None:
        time, interval = arguments
        if interval.constant is None or interval.constant.text is None:
            return None
        months, days, microseconds = (sign * part for part in interval.constant.interval_parts)
        is_zoned = time.type == "timestamptz" and zone != "UTC"
        text = f"CAST({time.text} AS TIMESTAMP)" if time.type == "date" else time.text
        # As in PostgreSQL, months and then days are added on the local clock.
        for count, function in ((months, "to_months"), (days, "to_days")):
            if count and is_zoned:
                text = convert_zone(f"({convert_zone(text, zone)} + {function}({count}))", zone)
            elif count:
                text = f"({text} + {function}({count}))"
        text = f"({text} + to_microseconds({microseconds}))"
        return _in_common_era(text, text)

    return write


def _at_time_zone(arguments: Sequence[Sql], _zone: str) -> str | None:
    zone = _constant_of(arguments[0])
    return None if zone is None else convert_zone(arguments[1].text, zone)


def _instant_of(arguments: Sequence[Sql], zone: str) -> str:
    return convert_zone(f"CAST({arguments[0].text} AS TIMESTAMP)", zone)


def _local_part(duckdb_type: str) -> Writer:
    return lambda arguments, zone: f"CAST({_local_time(arguments[0], zone)} AS {duckdb_type})"


def _times() -> Entries:
    for name in ("date", "timestamp", "timestamptz"):
        is_zoned = name == "timestamptz"
        yield f"{name} + interval", Equivalent(_shift(1), uses_zone=is_zoned)
        yield f"{name} - interval", Equivalent(_shift(-1), uses_zone=is_zoned)
        yield f"extract(text, {name})", Equivalent(_extract("DECIMAL(18, 0)"), uses_zone=is_zoned)
        if name != "date":
            yield f"date_trunc(text, {name})", Equivalent(_truncate, uses_zone=is_zoned)
            yield f"date_part(text, {name})", Equivalent(_extract("DOUBLE"), uses_zone=is_zoned)
            yield f"to_char({name}, text)", Equivalent(_format_time, uses_zone=is_zoned)
            yield f"timezone(text, {name})", Equivalent(_at_time_zone)
            yield f"date({name})", Equivalent(_local_part("DATE"), uses_zone=is_zoned)
        if name != "timestamptz":
            yield f"timestamptz({name})", Equivalent(_instant_of, uses_zone=True)
    yield "timestamp(timestamptz)", Equivalent(_local_part("TIMESTAMP"), uses_zone=True)
    yield "timestamp(date)", Equivalent("CAST({0} AS TIMESTAMP)")
    yield "date - date", Equivalent("({0} - {1})")
    for operator in "+-":
        shifted = f"({{0}} {operator} CAST({{1}} AS INTEGER))"
        yield f"date {operator} int4", Equivalent(_in_common_era(shifted, shifted))


FUNCTIONS = dict(entry for group in (_comparisons, _integers, _decimals, _floats, _texts, _times) for entry in group())
"""The scalar functions, operators and casts."""


def _aggregates() -> Entries:
    for name in ORDERED_TYPES:
        if name not in ("bool", "uuid", ENUM):
            for edge in ("min", "max"):
                yield (
                    f"{edge}({name})",
                    Equivalent("{0}", _first_scale, takes_any_numeric=True, collation="order"),
                )
    for name in ("int2", "int4"):
        yield f"sum({name})", Equivalent("CAST({0} AS BIGINT)")
    yield "sum(int8)", Equivalent("CAST({0} AS DECIMAL(38, 0))")
    yield "sum(numeric)", Equivalent("{0}", scale=_first_scale, takes_any_numeric=True)
    # The last digits of these depend on the order of the rows, in PostgreSQL too.
    yield "sum(float8)", Equivalent(_checked_float("{0}"))
    # PostgreSQL also sums the squares, and reports their overflow.
    yield "avg(float8)", Equivalent("{0}", argument=f"(CASE WHEN abs({{0}}) > 1e140 THEN {FAIL} ELSE {{0}} END)")
    for key in ("count()", "count(any)", "bool_and(bool)", "bool_or(bool)"):
        yield key, Equivalent("{0}", takes_any_numeric=True)


AGGREGATES = dict(_aggregates())
"""The aggregates, with or without OVER. They have the same names in DuckDB, and `{0}` is the whole call."""

WINDOW_FUNCTIONS = {key: Equivalent("{0}") for key in ("row_number()", "rank()", "dense_rank()")} | {
    f"{function}({name})": Equivalent("{0}", scale=_first_scale)
    for function in ("lag", "lead")
    for name in ORDERED_TYPES
    if name != ENUM
}
"""The functions that need OVER, in the same form."""
