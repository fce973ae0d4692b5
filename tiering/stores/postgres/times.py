"""SQL on a dataset's time column, whatever its type (model/table_time.py).

Conditions convert the bounds and not the column, so they use indexes and prune partitions. They have literals, not
parameters, as a column name may contain %. Where a name can stand for the dataset, it is that of a timestamptz column.
"""

from __future__ import annotations

from collections.abc import Sequence
from datetime import UTC, datetime

from psycopg2 import sql

from tiering.model import Dataset, Unit
from tiering.model.document_time import MICROS_PER
from tiering.model.table_time import epoch_number, is_epoch

DATED_RANGE = datetime(1, 1, 2, tzinfo=UTC), datetime(9999, 1, 1, tzinfo=UTC)
"""The times that can be in a unit."""


def bound_literal(dataset: Dataset | str, at: datetime) -> sql.Composable:
    """Return a unit's bound as a value of the time column. Untyped text is valid for every date and time type."""
    if isinstance(dataset, Dataset) and is_epoch(dataset):
        return sql.Literal(epoch_number(dataset, at))
    return sql.Literal(at.astimezone(UTC).isoformat(" "))


def unit_condition(unit: Unit, dataset: Dataset | str) -> sql.Composed:
    """Return the condition for a unit's rows."""
    column = sql.Identifier(dataset.time_column if isinstance(dataset, Dataset) else dataset)
    return _range_condition(dataset, column, unit.begin, unit.end)


def dated_condition(dataset: Dataset) -> sql.Composed:
    """Return the condition for rows whose time is within the supported range of years."""
    return _range_condition(dataset, sql.Identifier(dataset.time_column), *DATED_RANGE)


def undated_condition(dataset: Dataset) -> sql.Composed:
    """Return the condition for all other rows, including those without a time."""
    return sql.SQL("(NOT ({}) OR {} IS NULL)").format(dated_condition(dataset), sql.Identifier(dataset.time_column))


def _range_condition(dataset: Dataset | str, value: sql.Composable, begin: datetime, end: datetime) -> sql.Composed:
    return sql.SQL("{0} >= {1} AND {0} < {2}").format(value, bound_literal(dataset, begin), bound_literal(dataset, end))


def as_timestamptz(dataset: Dataset, value: sql.Composable) -> sql.Composed:
    """Convert a value of the time column to timestamptz, in a session in UTC. A number out of range gives NULL."""
    if not is_epoch(dataset):
        return sql.SQL("({})::timestamptz").format(value)
    return sql.SQL("CASE WHEN {} THEN timestamptz 'epoch' + {} * {}::interval END").format(
        _range_condition(dataset, value, *DATED_RANGE),
        value,
        sql.Literal(f"{MICROS_PER[dataset.time_format]} microseconds"),
    )


def period_start(value: sql.Composable, dataset: Dataset, edges: Sequence[datetime] = ()) -> sql.Composed:
    """Return the start of the hour or day of a time column's value, or the latest of the sorted `edges` within it."""
    time = as_timestamptz(dataset, value)
    start = sql.SQL("date_trunc({}, {}, 'UTC')").format(sql.Literal("hour" if dataset.unit.hours else "day"), time)
    template = sql.SQL("greatest({0}, ({1}::timestamptz[])[width_bucket({2}, {1}::timestamptz[])])")
    return template.format(start, sql.Literal(list(edges)), time) if edges else start
