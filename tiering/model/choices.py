"""The allowed values of the policy key `age_from`, and of the option `--engine`."""

from __future__ import annotations

from enum import StrEnum


class AgeFrom(StrEnum):
    """The time up to which the age of rows is measured: the current time, or that of the dataset's newest row."""

    CALENDAR = "calendar"
    NEWEST_ROW = "newest_row"


class QueryEngine(StrEnum):
    """The SQL engines of `tiering query`. AUTO chooses one of the others for each statement."""

    AUTO = "auto"
    DUCKDB = "duckdb"
    POSTGRES = "postgres"
