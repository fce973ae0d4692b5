"""Classify the PostgreSQL types that Tiering stores as text in Parquet files, such as enums and intervals.

For each type, this module says how its values are compared, and provides DuckDB SQL that converts the text.
"""

from __future__ import annotations

from collections.abc import Collection
from dataclasses import dataclass
from enum import Enum, auto

from tiering.lifecycle.plan import DECIMAL_DIGITS_MAX

WIDE_DIGITS = 19
"""The smallest DECIMAL precision for which DuckDB uses 128 bits. Smaller decimals overflow at 18 digits."""


class ComparisonFamily(Enum):
    """The method by which a query compares the values of a PostgreSQL type that DuckDB receives as text."""

    NUMERIC = auto()  # as a DECIMAL that is sized from the data; by rank if there is none
    NATIVE = auto()  # as a DuckDB type that compares exactly like it
    ENUM = auto()  # this and all that follow: by the rank that PostgreSQL gives each value
    ONE_SPELLING = auto()  # equal values have equal text
    INTERVAL = auto()
    ARRAY = auto()
    CITEXT = auto()
    JSONB = auto()
    OTHER = auto()
    JSON_PART = auto()  # the result of `->`, which is not known in advance and so has no rank


@dataclass(frozen=True, slots=True)
class TextType:
    """A PostgreSQL type whose values are stored as text in Parquet files, such as an enum or an interval.

    Attributes:
        name: The type's name for use in a cast, without a length or precision. For a domain, this is the base type.
        conversion: A DuckDB expression that converts the text `x` to a typed value. It is empty if DuckDB has no
            matching type, and for NUMERIC.
        is_number: Whether the values are exported to spreadsheets as numbers.
    """

    name: str
    family: ComparisonFamily
    conversion: str = ""
    is_number: bool = False

    @property
    def has_value(self) -> bool:
        """Whether this PostgreSQL type can be converted to a DuckDB type."""
        return bool(self.conversion) or self.family is ComparisonFamily.NUMERIC

    @property
    def has_one_spelling(self) -> bool:
        """Whether equal values of this type always have the same text, unlike the numerics 1.0 and 1.00."""
        return self.family in (ComparisonFamily.ENUM, ComparisonFamily.ONE_SPELLING, ComparisonFamily.JSON_PART)


JSON_PART = TextType("jsonb", ComparisonFamily.JSON_PART)

_TEXT = ("text", "varchar", "name", "json", "xml")
"""The PostgreSQL types that need no conversion, because PostgreSQL compares them as text or cannot compare them."""
_NUMBERS = {"int2": "INTEGER", "oid": "BIGINT"} | {name: name.upper() for name in ("int4", "int8", "float4", "float8")}
_CASTS = _NUMBERS | {name: name.upper() for name in ("bool", "uuid", "date", "time", "timestamp", "timestamptz")}
_CONVERSIONS = {
    **{name: f"CAST(x AS {target})" for name, target in _CASTS.items()},
    "money": f"CAST(regexp_replace(x, '[$,]', '', 'g') AS DECIMAL({WIDE_DIGITS}, 2))",
    "bpchar": "rtrim(x, ' ')",
    "bytea": "unhex(substr(x, 3))",
}
_FAMILIES = {
    "citext": ComparisonFamily.CITEXT,
    "jsonb": ComparisonFamily.JSONB,
    **dict.fromkeys(("inet", "cidr", "macaddr", "macaddr8", "bit", "varbit"), ComparisonFamily.ONE_SPELLING),
}
# Source: https://www.postgresql.org/docs/current/arrays.html#ARRAYS-IO
_ELEMENTS = r"""CASE WHEN regexp_matches(x, '^(\[|\{\{)') THEN error(refusal) ELSE list_transform(
    regexp_extract_all(x, '(?s)"(?:[^"\\]|\\.)*"|[^,{}]+'),
    lambda e: CASE WHEN e[1] = '"' THEN regexp_replace(e[2:-2], '(?s)\\(.)', '\1', 'g') ELSE nullif(e, 'NULL') END
) END"""


def classify_type(name: str, short_name: str, is_enum: bool, element: str | None) -> TextType | None:
    """Return how a query should compare and convert a PostgreSQL type, or None if the type is plain text.

    The arguments come from the catalog `pg_type`. For an array, `element` is the name of the element type.
    """
    if is_enum:
        return TextType(name, ComparisonFamily.ENUM)
    if element:
        target = "VARCHAR" if element in _TEXT else _CASTS.get(element)
        return TextType(name, ComparisonFamily.ARRAY, f"CAST({_ELEMENTS} AS {target}[])" if target else "")
    if short_name == "numeric":
        return TextType(name, ComparisonFamily.NUMERIC, is_number=True)
    if short_name == "interval":
        return TextType(name, ComparisonFamily.INTERVAL, "CAST(replace(x, '+', '') AS INTERVAL)")
    if short_name in _CONVERSIONS:
        return TextType(name, ComparisonFamily.NATIVE, _CONVERSIONS[short_name], short_name in (*_NUMBERS, "money"))
    return None if short_name in _TEXT else TextType(name, _FAMILIES.get(short_name, ComparisonFamily.OTHER))


DIGITS = r"""CASE WHEN regexp_full_match(x, '-?\d+(\.\d+)?')
    THEN [length(ltrim(split_part(x, '.', 1), '-0')), length(split_part(x, '.', 2))] END"""
"""A DuckDB expression that counts the digits before and after the decimal point in the text `x`.

The expression is NULL for NaN and infinity.
"""


def decimal_conversion(digits: Collection[list[int] | None]) -> tuple[str, bool]:
    """Return SQL that converts the text `x` to a DECIMAL that is wide enough for a column, and whether all values fit.

    `digits` has, for each value, the number of digits before and after the decimal point. If a value does not fit, the
    SQL fails only when it reaches that value, so a query that filters the value out succeeds.
    """
    fitting_pairs = [pair for pair in digits if pair and sum(pair) <= DECIMAL_DIGITS_MAX]
    whole_digits = max((pair[0] for pair in fitting_pairs), default=0)
    scale = max((pair[1] for pair in fitting_pairs), default=0)
    all_fit = len(fitting_pairs) == len(digits) and whole_digits + scale <= DECIMAL_DIGITS_MAX
    scale = min(scale, DECIMAL_DIGITS_MAX - whole_digits)
    cast = f"TRY_CAST(x AS DECIMAL({max(WIDE_DIGITS, whole_digits + scale)}, {scale}))"
    pattern = rf"-?0?\d{{0,{whole_digits}}}(\.\d{{0,{scale}}}0*)?"
    return (
        cast if all_fit else f"CASE WHEN NOT regexp_full_match(x, '{pattern}') THEN error(refusal) ELSE {cast} END",
        all_fit,
    )
