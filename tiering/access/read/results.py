"""Convert rows and documents to the requested form: dicts, an Arrow table or a pandas DataFrame."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, Literal, get_args

from tiering import errors
from tiering.access import extras
from tiering.access.column_types import ColumnType

if TYPE_CHECKING:
    from tiering.access.read import arrow_results
else:
    arrow_results = extras.ARROW.module("tiering.access.read.arrow_results")


ResultForm = Literal["rows", "arrow", "pandas"]
"""The type of a read's result.

"rows" is a list of dicts, "arrow" a pyarrow.Table, and "pandas" a pandas.DataFrame that keeps Arrow's types.
"""

SENTIMENT_COLUMNS = ("symbol", "hour", "score", "posts")
PRICE_COLUMNS = ("hour", "close", "change", "score", "posts")


@dataclass(frozen=True, slots=True)
class Correlation:
    """The correlation between a symbol's sentiment and its price changes.

    Attributes:
        coefficient: Pearson's r. None if fewer than three hours have both values, or if either is constant.
        hours: rows of hour, close, change, score and posts, in the requested form.
    """

    symbol: str
    coefficient: float | None
    hours: Any


def needs_arrow(form: str) -> bool:
    """Return whether a result format needs Arrow. Raises PermanentError if it is unknown or Arrow is missing."""
    if form not in get_args(ResultForm):
        raise errors.PermanentError(
            "read", str(form), "there is no such form of result", "Set `form` to 'rows', 'arrow' or 'pandas'."
        )
    if form != "rows":
        extras.ARROW.require("read", f"form={form!r}", alternative="Or use form='rows'.")
    return form != "rows"


def convert_tuples(columns: Sequence[ColumnType], tuples: Sequence[Sequence[Any]], as_arrow: bool) -> Any:
    """Convert a table's rows to dicts, or to an Arrow table if they were read with the columns' `arrow_cast`."""
    if as_arrow:
        return arrow_results.tuples_to_table(columns, tuples)
    names = [column.name for column in columns]
    return [dict(zip(names, row, strict=True)) for row in tuples]


def convert_records(records: Sequence[Any], names: Sequence[str], form: ResultForm) -> Any:
    """Convert hourly records to dicts, an Arrow table or a DataFrame, with the attributes `names` as columns."""
    if needs_arrow(form):
        return to_form(arrow_results.records_to_table(records, names), form)
    rows = []
    for record in records:
        rows.append({name: getattr(record, name) for name in names})
    return rows


def to_form(result: Any, form: ResultForm) -> Any:
    """Convert an Arrow table to a DataFrame if that is the form. Return any other result unchanged."""
    return arrow_results.to_data_frame(result) if form == "pandas" else result
