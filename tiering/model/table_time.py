"""The time of a table's row: how the values of a time column relate to the bounds of units.

Units are ranges on the column's own clock, labelled UTC. For `timestamptz` and epoch numbers that clock is UTC. For
`timestamp` and `date` it is the wall clock of the dataset's `time_zone`, so a row's unit depends on no zone's rules.
Only instants from outside, such as the present, are converted. stores/postgres/times.py has the
same conversions in SQL.
"""

from __future__ import annotations

import math
from datetime import UTC, date, datetime, time, timedelta
from decimal import Decimal
from fractions import Fraction
from typing import Any
from zoneinfo import ZoneInfo

from tiering.model import Dataset, Form
from tiering.model.document_time import END, FIRST, MICROS_PER

_EPOCH = datetime(1970, 1, 1, tzinfo=UTC)
_MICRO = timedelta(microseconds=1)


def has_wall_clock(dataset: Dataset) -> bool:
    """Return whether a dataset is a table whose times are those of its `time_zone`."""
    return bool(dataset.time_zone) and dataset.form is Form.TABLE


def on_clock(dataset: Dataset, instant: datetime) -> datetime:
    """Return an instant as it compares with the bounds of a dataset's units. A naive time is on the wall clock."""
    if not has_wall_clock(dataset):
        return instant
    if instant.utcoffset() is None or instant.year in (1, 9999):
        return instant.replace(tzinfo=UTC)
    return instant.astimezone(ZoneInfo(dataset.time_zone)).replace(tzinfo=UTC, fold=0)


def off_clock(dataset: Dataset, at: datetime) -> datetime:
    """Return the instant at which a dataset's clock shows a time; the first, if it does so twice."""
    if not has_wall_clock(dataset) or at.year in (1, 9999):
        return at
    return at.replace(tzinfo=ZoneInfo(dataset.time_zone)).astimezone(UTC)


def is_epoch(dataset: Dataset) -> bool:
    """Return whether a dataset is a table whose time is a number since 1970."""
    return dataset.time_format in MICROS_PER and dataset.form is Form.TABLE


def time_of(dataset: Dataset, value: Any) -> datetime | None:
    """Return the time of a time column's value, limited to the years 1 to 9999; None if it is not a time."""
    if isinstance(value, datetime):
        return value if value.tzinfo else value.replace(tzinfo=UTC)
    if isinstance(value, date):
        return datetime.combine(value, time(), UTC)
    try:
        micros = math.floor(Fraction(value) * MICROS_PER[dataset.time_format])
    except (KeyError, TypeError, ValueError, OverflowError):
        return None
    return _EPOCH + min(max(micros, FIRST), END - 1) * _MICRO


def epoch_number(dataset: Dataset, at: datetime) -> int:
    """Return the lowest whole number of a dataset's epoch format that is not before a time."""
    return -((_EPOCH - at) // _MICRO // MICROS_PER[dataset.time_format])


def time_literal(dataset: Dataset, at: datetime) -> str:
    """Return SQL for exactly this time, which DuckDB or PostgreSQL in UTC can compare with the time column."""
    if is_epoch(dataset):
        return f"{Decimal((at - _EPOCH) // _MICRO) / MICROS_PER[dataset.time_format]:f}"
    return f"TIMESTAMPTZ '{at.isoformat()}'"


def between_parameters(dataset: Dataset, column: str, pg_type: str) -> str:
    """Return PostgreSQL's condition that a quoted time column is in `[$1, $2)`, two timestamptz, in any session."""
    if is_epoch(dataset):
        number = f"extract(epoch FROM {{}}::timestamptz) * {10**6 // MICROS_PER[dataset.time_format]}"
        bound = number if pg_type == "double precision" else f"ceil(least(greatest({number}, -9e18), 9e18))::bigint"
    else:
        bound = "{}" if pg_type.endswith("with time zone") else "({}::timestamptz AT TIME ZONE 'UTC')"
    return f"{column} >= {bound.format('$1')} AND {column} < {bound.format('$2')}"
