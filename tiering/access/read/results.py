"""Convert rows and documents to the requested form: dicts, an Arrow table or a pandas DataFrame."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Literal, get_args

import pyarrow as pa

from tiering import errors
from tiering.access.column_types import ColumnType

ResultForm = Literal["rows", "arrow", "pandas"]
"""rows: a list of dicts; arrow: pyarrow.Table; pandas: pandas.DataFrame with Arrow's types kept."""

CONVERSION_ERRORS = (pa.ArrowException, ValueError, TypeError, OverflowError)
"""What pyarrow raises for a Python value that does not fit a type."""

_HOUR = pa.timestamp("us", "UTC")
SENTIMENT_COLUMNS = {"symbol": pa.string(), "hour": _HOUR, "score": pa.float64(), "posts": pa.int64()}
PRICE_COLUMNS = {"hour": _HOUR, "close": None, "change": pa.float64(), "score": pa.float64(), "posts": pa.int64()}
"""The result columns' types. None is inferred from the values."""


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
    """Return whether a form is made from an Arrow table. Raises PermanentError for an unknown form."""
    if form not in get_args(ResultForm):
        raise errors.PermanentError("read", str(form), "no such form", "Use 'rows', 'arrow' or 'pandas'.")
    return form != "rows"


def convert_tuples(columns: Sequence[ColumnType], tuples: Sequence[Sequence[Any]], as_arrow: bool) -> Any:
    """Convert a table's rows to dicts, or to an Arrow table if they were read with the columns' `arrow_cast`."""
    names = [column.name for column in columns]
    if not as_arrow:
        return [dict(zip(names, row, strict=True)) for row in tuples]
    values = list(zip(*tuples, strict=True)) or [() for _ in columns]
    return pa.table(list(map(typed_array, columns, values)), names=names)


def typed_array(column: ColumnType, values: Sequence[Any]) -> pa.Array:
    """Build a column's Arrow array. Raises PermanentError if its type cannot hold one of the values."""
    try:
        return pa.array(values, column.arrow)
    except CONVERSION_ERRORS as exc:
        example = "an array of several dimensions, or NaN" if column.is_array else "NaN, infinity or too many digits"
        cause = f"it has a value that Arrow's {column.arrow} cannot hold, such as {example}"
        raise errors.PermanentError("read", column.name, cause, "Use form='rows', or omit it from `columns`.") from exc


def convert_records(records: Sequence[Any], types: Mapping[str, Any], form: ResultForm) -> Any:
    """Convert the attributes of records that `types` names."""
    columns = {name: pa.array([getattr(record, name) for record in records], kind) for name, kind in types.items()}
    table = pa.table(columns)
    return to_form(table if needs_arrow(form) else table.to_pylist(), form)


def to_form(result: Any, form: ResultForm) -> Any:
    """Convert an Arrow table to a DataFrame if that is the form. Return any other result unchanged."""
    if form != "pandas":
        return result
    import pandas as pd  # deferred: the import takes half a second

    return result.to_pandas(types_mapper=pd.ArrowDtype)


def to_ipc_stream(table: pa.Table) -> bytes:
    """Serialize a table as an Arrow IPC stream."""
    buffer = pa.BufferOutputStream()
    with pa.ipc.new_stream(buffer, table.schema) as writer:
        writer.write_table(table)
    return bytes(buffer.getvalue())
