"""Find out whether PostgreSQL's time zone or date style would affect a statement that DuckDB runs.

DuckDB applies a time zone in the same way as PostgreSQL, except in subtractions. DuckDB has no equivalent of
PostgreSQL's `DateStyle` setting, and always reads and prints dates with the year first.
"""

from __future__ import annotations

import re
from collections.abc import Iterator
from dataclasses import dataclass

from tiering.model.time_settings import TimeSettings
from tiering.query.plan.syntax import BadQuery, Node
from tiering.query.plan.traits import (
    CAST_TRAITS,
    DATED,
    LOCAL_NOW,
    PICKING_FUNCTIONS,
    YEAR_NOT_FIRST,
    StatementValues,
    Trait,
    function_name,
    list_expressions,
    list_operands,
    string_value,
)

DATE_ORDER = (
    "DuckDB reads a date such as '05/03/24' as the year 5, whatever the database's date style is. "
    "Write the date as '2024-03-05', or read it with `strptime(text, '%d/%m/%y')`."
)
DATE_OUTPUT = "DuckDB turns a date into a text such as '2024-03-05', although the database has the date style '{}'."
UNKNOWN_ZONE = (
    "DuckDB does not know the database's time zone, {}, so it uses UTC. "
    "Give the database a time zone that has a name, such as Asia/Shanghai."
)
OTHER_ZONE_RULES = (
    "DuckDB and PostgreSQL give the time zone {} different offsets at some times. "
    "Write each time with its offset, as in '2024-03-01 00:00:00-08', and do not convert times to dates."
)
SUBTRACTION = (
    "DuckDB subtracts two times as the clock in {} shows them, so the result is wrong if the clocks were changed "
    "between them. `epoch(a) - epoch(b)` gives the seconds that have passed."
)
ABBREVIATION = (
    "DuckDB and PostgreSQL give different offsets to abbreviations such as CST. "
    "Write an offset such as '2024-03-01 08:00:00+08', or a name such as Asia/Shanghai."
)

_ZONE_ABBREVIATION = re.compile(r"(?!UTC|GMT)[A-Z]{3,5}", re.IGNORECASE)
_ZONE_FREE_FUNCTIONS = re.compile(rf"count|epoch(_[mun]s)?|isfinite|{PICKING_FUNCTIONS.pattern}")
_TEXT_FUNCTIONS = re.compile(r"\|\||concat(_ws)?|string_agg|format")


class InexactTimes(BadQuery):
    """Raised if DuckDB would interpret a statement's dates or times unlike PostgreSQL."""


@dataclass(frozen=True, slots=True)
class TimeDifference:
    """A place where DuckDB may treat a date or a time unlike PostgreSQL.

    Attributes:
        pattern: If set, this matters only if the regex matches a value in `columns`, or in any column if that is empty.
    """

    advice: str
    pattern: str = ""
    columns: frozenset[str] = frozenset()


def find_style_differences(select: Node, values: StatementValues, times: TimeSettings) -> Iterator[TimeDifference]:
    """Yield each place in a SELECT where DuckDB parses or prints dates unlike PostgreSQL."""
    for node in list_expressions(select):
        operands = values.unite(list_operands(node))
        target = CAST_TRAITS.get(node.get("cast_type", {}).get("id", ""), Trait.NONE)
        if Trait.YEAR_NOT_FIRST in operands.traits and (target | operands.traits) & DATED:
            yield TimeDifference(DATE_ORDER)
        elif target & DATED and Trait.TEXT in operands.traits:
            yield TimeDifference(DATE_ORDER, YEAR_NOT_FIRST, frozenset(column.name for column in operands.columns))

        makes_text = target is Trait.TEXT or _TEXT_FUNCTIONS.fullmatch(function_name(node))
        if makes_text and operands.traits & DATED and not times.prints_iso:
            yield TimeDifference(DATE_OUTPUT.format(times.date_style))


def find_zone_differences(select: Node, values: StatementValues, time_zone: str) -> Iterator[TimeDifference]:
    """Yield each place where DuckDB, running in `time_zone`, handles time zones differently from PostgreSQL."""
    for node in list_expressions(select):
        name = function_name(node)
        operands = list_operands(node)
        traits = values.unite(operands).traits
        target = CAST_TRAITS.get(node.get("cast_type", {}).get("id", ""), Trait.NONE)
        has_abbreviated_literal = Trait.ABBREVIATED_ZONE in traits and Trait.INSTANT in target | traits
        zone_names = map(string_value, operands) if name == "timezone" else ()
        if has_abbreviated_literal or any(map(_ZONE_ABBREVIATION.fullmatch, zone_names)):
            yield TimeDifference(ABBREVIATION)
        has_only_times = all(values.of(operand).traits & (DATED | Trait.LITERAL) for operand in operands)
        if name == "-" and has_only_times and Trait.INSTANT in traits and time_zone != "UTC":
            yield TimeDifference(SUBTRACTION.format(time_zone))


def may_depend_on_zone(select: Node, values: StatementValues) -> bool:
    """Return whether a statement's result may depend on the session's time zone.

    This is the case if it reads the local time, or converts a `timestamptz` to or from a date, a timestamp or text.
    """
    return any(_needs_zone(node, values) for node in list_expressions(select))


def _needs_zone(node: Node, values: StatementValues) -> bool:
    name = function_name(node)
    if LOCAL_NOW.fullmatch(name or ".".join(node.get("column_names", ())).lower()):
        return True
    if name in ("make_timestamptz", "age"):
        return True
    traits = values.unite(list_operands(node)).traits
    is_local = bool(traits & (Trait.WALL_CLOCK | Trait.WITHOUT_OFFSET | Trait.TEXT))
    if node["class"] == "CAST":
        becomes_instant = CAST_TRAITS.get(node["cast_type"]["id"]) is Trait.INSTANT
        return is_local if becomes_instant else Trait.INSTANT in traits
    if name == "timezone":  # AT TIME ZONE names its own zone
        return False
    return Trait.INSTANT in traits and (is_local or bool(name and not _ZONE_FREE_FUNCTIONS.fullmatch(name)))
