"""Build SQL expressions and conditions on a dataset's time column, whatever the column's type.

model/time_axis.py defines the supported types. A condition converts its bounds instead of the column, so that
PostgreSQL can use indexes and prune partitions. The SQL contains literals instead of parameters, because a `%` in a
column name would be mistaken for a placeholder. Some functions accept a string as their `dataset` argument. That string
is the name of a timestamptz column.
"""

from __future__ import annotations

from collections.abc import Sequence
from datetime import datetime
from itertools import pairwise

from psycopg2 import sql

from tiering.model import Dataset, Kind, Unit
from tiering.model.table_time import time_axis
from tiering.model.time_axis import DATED_RANGE as DATED_RANGE
from tiering.model.time_axis import CalendarAxis, TimeAxis


def _axis_of(dataset: Dataset | str) -> TimeAxis:
    return time_axis(dataset) if isinstance(dataset, Dataset) else CalendarAxis()


def bound_literal(dataset: Dataset | str, at: datetime) -> sql.Composable:
    """Return the boundary of a time range as an SQL literal that can be compared with the dataset's time column.

    Dates and times are written as untyped text, which is valid for every date and time type.
    """
    return sql.Literal(_axis_of(dataset).bound(at))


def unit_condition(unit: Unit, dataset: Dataset | str) -> sql.Composed:
    """Return an SQL condition that selects the rows in one unit (time range)."""
    column = sql.Identifier(dataset.time_column if isinstance(dataset, Dataset) else dataset)
    return _range_condition(dataset, column, unit.begin, unit.end)


def divide_unit(unit: Unit, dataset: Dataset, count: int) -> list[sql.Composable]:
    """Return SQL conditions that divide a unit into `count` time ranges of equal length."""
    edges = [unit.begin + (unit.end - unit.begin) // count * number for number in range(count)]
    return [unit_condition(Unit(unit.dataset, begin, end), dataset) for begin, end in pairwise([*edges, unit.end])]


def dated_condition(dataset: Dataset) -> sql.Composed:
    """Return an SQL condition that selects the rows whose time is within the supported range of years."""
    return _range_condition(dataset, sql.Identifier(dataset.time_column), *DATED_RANGE)


def bounds_condition(dataset: Dataset | str, value: sql.Composable, begin: datetime, end: datetime) -> sql.Composed:
    """Return an SQL condition that `value` sorts within [begin, end).

    If the time is encoded in a key, a key that contains no valid time can match too.
    """
    return sql.SQL("{0} >= {1} AND {0} < {2}").format(value, bound_literal(dataset, begin), bound_literal(dataset, end))


def _range_condition(dataset: Dataset | str, value: sql.Composable, begin: datetime, end: datetime) -> sql.Composed:
    axis = _axis_of(dataset)
    if axis.dated_range != DATED_RANGE:  # otherwise the bounds stay, which may be those of an owner's partition
        begin = max(begin, axis.dated_range[0])
        end = min(end, axis.dated_range[1])
    condition = bounds_condition(dataset, value, begin, end)
    if is_well_formed := axis.well_formed_sql("{0}"):
        # The planner expects nearly all rows to pass an IS NOT NULL, and hardly any to pass the test itself.
        condition += sql.SQL(f" AND CASE WHEN {is_well_formed} THEN 1 END IS NOT NULL").format(value)
    return condition


def newest_value_query(dataset: Dataset, table: sql.Composable) -> sql.Composed:
    """Return a query for the greatest value in a table's time column, ignoring values that are not a valid time.

    It uses ORDER BY and LIMIT, because PostgreSQL has no max(uuid).
    """
    select = sql.SQL("SELECT {} FROM {} WHERE {} ORDER BY 1 DESC LIMIT 1")
    return select.format(sql.Identifier(dataset.time_column), table, dated_condition(dataset))


def as_timestamptz(dataset: Dataset, value: sql.Composable) -> sql.Composed:
    """Return SQL that converts a value of the time column to timestamptz. The session must be in UTC.

    A number or key that contains no valid time is converted to NULL.
    """
    template = sql.SQL(time_axis(dataset).timestamptz_sql("{0}", "{1}"))
    return template.format(value, _range_condition(dataset, value, *DATED_RANGE))


def trigger_time(dataset: Dataset, kind: Kind, row: str) -> sql.Composed:
    """Return SQL for the time of a trigger's `old` or `new` row, independent of the writing session's time zone."""
    value = sql.SQL("{}.{}").format(sql.SQL(row), sql.Identifier(dataset.time_column))
    template = sql.SQL(time_axis(dataset).trigger_time_sql("{0}", "{1}", kind))
    return template.format(value, _range_condition(dataset, value, *DATED_RANGE))


def period_start(value: sql.Composable, dataset: Dataset, edges: Sequence[datetime] = ()) -> sql.Composed:
    """Return SQL that rounds a value of the time column down to the start of its hour or day.

    `edges` is a sorted list of additional boundaries. If a boundary lies between the start of the hour or day and the
    value, the SQL returns the latest such boundary instead.
    """
    time = as_timestamptz(dataset, value)
    start = sql.SQL("date_trunc({}, {}, 'UTC')").format(sql.Literal("hour" if dataset.unit.hours else "day"), time)
    template = sql.SQL("greatest({0}, ({1}::timestamptz[])[width_bucket({2}, {1}::timestamptz[])])")
    return template.format(start, sql.Literal(list(edges)), time) if edges else start
