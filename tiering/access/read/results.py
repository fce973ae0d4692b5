"""Convert rows to the requested form: dicts, an Arrow table or a pandas DataFrame."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Literal

import pyarrow as pa

from tiering import errors
from tiering.access.read.ranges import Rows

Form = Literal["rows", "arrow", "pandas"]
"""rows: a list of dicts; arrow: pyarrow.Table; pandas: pandas.DataFrame with Arrow's types kept."""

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


def shaped(rows: Rows, form: Form) -> Any:
    """Convert rows. Raises PermanentError for an unknown form."""
    if form == "rows":
        return [dict(zip(rows.columns, row, strict=True)) for row in rows.tuples]
    columns = list(zip(*rows.tuples, strict=True)) or [() for _ in rows.columns]
    return of_table(pa.table([pa.array(list(column)) for column in columns], names=list(rows.columns)), form)


def of_records(records: Sequence[Any], types: Mapping[str, Any], form: Form) -> Any:
    """Convert the attributes of records that `types` names."""
    columns = {name: pa.array([getattr(record, name) for record in records], kind) for name, kind in types.items()}
    return of_table(pa.table(columns), form)


def of_table(table: pa.Table, form: Form) -> Any:
    """Convert an Arrow table. Raises PermanentError for an unknown form."""
    if form == "rows":
        return table.to_pylist()
    if form == "arrow":
        return table
    if form == "pandas":
        import pandas as pd  # deferred: the import takes half a second

        return table.to_pandas(types_mapper=pd.ArrowDtype)
    raise errors.PermanentError("read", str(form), "no such form", "Use 'rows', 'arrow' or 'pandas'.")
