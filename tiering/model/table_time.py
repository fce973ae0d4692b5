"""Convert between the values of a table's time column and the boundaries of the time ranges that Tiering moves.

For `timestamptz` columns and epoch numbers, the boundaries are in UTC. For `timestamp` and `date` columns, they are
local times in the dataset's `time_zone`, although their datetime objects are labelled UTC. A row's time range therefore
never depends on time zone rules. Only external times, such as the current time, are converted. The encodings of the
values are in time_axis.py.
"""

from __future__ import annotations

from collections.abc import Callable
from datetime import UTC, datetime
from typing import Any
from zoneinfo import ZoneInfo

from tiering.model import Dataset, Form, TimeFormat
from tiering.model.key_axes import SnowflakeAxis, UlidAxis, Uuid7Axis
from tiering.model.time_axis import CalendarAxis, EpochAxis, TimeAxis

_AXES: dict[TimeFormat, Callable[[Dataset], TimeAxis]] = {
    TimeFormat.DATE: lambda _: CalendarAxis(),
    TimeFormat.EPOCH_SECONDS: lambda _: EpochAxis(TimeFormat.EPOCH_SECONDS),
    TimeFormat.EPOCH_MILLIS: lambda _: EpochAxis(TimeFormat.EPOCH_MILLIS),
    TimeFormat.EPOCH_MICROS: lambda _: EpochAxis(TimeFormat.EPOCH_MICROS),
    TimeFormat.UUID7: lambda _: Uuid7Axis(),
    TimeFormat.ULID: lambda _: UlidAxis(),
    TimeFormat.ULID_LOWERCASE: lambda _: UlidAxis(is_lowercase=True),
    TimeFormat.SNOWFLAKE: lambda dataset: SnowflakeAxis(dataset.time_shift, dataset.time_epoch, dataset.time_tick),
}


def time_axis(dataset: Dataset) -> TimeAxis:
    """Return the object that converts between times and the values of a dataset's time column.

    MongoDB datasets are treated as having a timestamptz column, as they do in queries and Parquet files.
    """
    return _AXES[dataset.time_format](dataset) if dataset.form is Form.TABLE else CalendarAxis()


def describe_time_format(dataset: Dataset) -> str:
    """Describe a table's `time_format` together with its parameters, such as `time_epoch`."""
    parameters = [f"{name}: {value}" for name, value in time_axis(dataset).parameters.items()]
    return ", ".join([str(dataset.time_format), *parameters])


def has_wall_clock(dataset: Dataset) -> bool:
    """Return whether a dataset is a table that stores local times in its `time_zone`."""
    return bool(dataset.time_zone) and dataset.form is Form.TABLE


def on_clock(dataset: Dataset, instant: datetime) -> datetime:
    """Convert a time to the dataset's local time, but label it UTC, so that it can be compared with time range
    boundaries.

    A naive time is taken to be local already. If the dataset does not store local times, the instant is unchanged.
    """
    if not has_wall_clock(dataset):
        return instant
    if instant.utcoffset() is None or instant.year in (1, 9999):
        return instant.replace(tzinfo=UTC)
    return instant.astimezone(ZoneInfo(dataset.time_zone)).replace(tzinfo=UTC, fold=0)


def off_clock(dataset: Dataset, at: datetime) -> datetime:
    """Convert a dataset's local time to a true UTC instant. An ambiguous time gives the earlier instant."""
    if not has_wall_clock(dataset) or at.year in (1, 9999):
        return at
    return at.replace(tzinfo=ZoneInfo(dataset.time_zone)).astimezone(UTC)


def time_of(dataset: Dataset, value: Any) -> datetime | None:
    """Return the time of a time column's value, limited to the years 1 to 9999; None if it is not a time."""
    return time_axis(dataset).time_of(value)


def time_literal(dataset: Dataset, at: datetime) -> str:
    """Return a SQL literal for `at` that can be compared with the dataset's time column, in DuckDB or a UTC PostgreSQL
    session.
    """
    return time_axis(dataset).literal(at)
