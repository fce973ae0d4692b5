"""Convert `numeric` columns that are stored as text to a DECIMAL that is wide enough for their fetched values."""

from __future__ import annotations

import re
from collections.abc import Sequence

from tiering.lifecycle.plan import DECIMAL_DIGITS_MAX
from tiering.model import Kind
from tiering.query.engine import quote_identifier
from tiering.query.plan.syntax import DECIMAL_OF_TEXT
from tiering.query.stores import duck
from tiering.query.views import WIDE_DIGITS, DatasetView

NO_DECIMAL = "a `numeric` value is NaN, infinite or wider than 38 digits"

_DIGITS = r"""SELECT DISTINCT CASE WHEN regexp_full_match(x, '-?\d+(\.\d+)?')
    THEN [length(ltrim(split_part(x, '.', 1), '-0')), length(split_part(x, '.', 2))] END"""


def define_decimal_macro(engine: duck.Connection, views: Sequence[DatasetView]) -> None:
    """Create the macro DECIMAL_OF_TEXT, which gives all such columns of a statement one type."""
    digits = []
    for view in views:
        for name in _list_text_numerics(view):
            digits += _count_digits(view, name)
    engine.execute(f"CREATE TEMP MACRO {DECIMAL_OF_TEXT}(x) AS {_write_conversion('x', digits)}")


def convert_text_numerics(view: DatasetView) -> None:
    """Make a view show each such column as a DECIMAL."""
    for name in _list_text_numerics(view):
        view.replace_column(name, _write_conversion(quote_identifier(name), _count_digits(view, name)))


def _list_text_numerics(view: DatasetView) -> list[str]:
    columns = [column for column in view.scan.visible_columns if column.kind is Kind.EXACT_TEXT]
    return [column.name for column in columns if re.fullmatch(r"numeric(\(.*\))?", column.pg_type)]


def _count_digits(view: DatasetView, name: str) -> list[list[int] | None]:
    """List the numbers of digits that a column's values have before and after the point, and None for a NaN."""
    condition, values = view.scan.condition
    texts = f"SELECT {quote_identifier(name)} FROM {view.stored_view} WHERE {condition}"
    rows = view.engine.execute(f"{_DIGITS} FROM ({texts}) AS texts (x) WHERE x IS NOT NULL", values).fetchall()
    return [pair for (pair,) in rows]


def _write_conversion(text: str, digits: Sequence[list[int] | None]) -> str:
    """Return SQL that fails only when it reaches a value that does not fit, so that a filter can avoid that value."""
    fitting = [pair for pair in digits if pair and sum(pair) <= DECIMAL_DIGITS_MAX]
    whole_digits = max((whole for whole, _ in fitting), default=0)
    places = max((places for _, places in fitting), default=0)
    scale = min(places, DECIMAL_DIGITS_MAX - whole_digits)
    cast = f"TRY_CAST({text} AS DECIMAL({max(WIDE_DIGITS, whole_digits + scale)}, {scale}))"
    if len(fitting) == len(digits) and scale == places:
        return cast  # DuckDB does not allow `error` in the definition of a window
    pattern = rf"-?(0|\d{{0,{whole_digits}}})(\.\d{{0,{scale}}}0*)?"
    return f"CASE WHEN NOT regexp_full_match({text}, '{pattern}') THEN error('{NO_DECIMAL}') ELSE {cast} END"
