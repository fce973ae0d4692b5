"""The settings whose default depends on the policy key `defaults`."""

from __future__ import annotations

from dataclasses import dataclass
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


@dataclass(frozen=True, slots=True)
class Defaults:
    """The top-level settings of a policy. The values here apply to a policy file without the key `defaults`.

    Attributes:
        age_from: None if the policy does not choose. Ages then count from the newest row.
        strict_exit_codes: Whether `up` fails if a service does not start, `doctor` if an alert fires, and `failover` if
            it may have lost rows or writes.
        automatic_setup: Whether `install` sets up the backups, and `up` runs the WAL archiver and the heartbeat also on
            the user's own servers.
        separate_holds: Whether legal holds with the same start and different reasons are lifted separately.
        strict_inputs: Whether the offset of a time always counts, even for a table with local times, and whether a
            policy is refused if every query of a live view would fail.
    """

    age_from: AgeFrom | None = None
    query_engine: QueryEngine = QueryEngine.DUCKDB
    strict_exit_codes: bool = False
    automatic_setup: bool = False
    separate_holds: bool = False
    strict_inputs: bool = False
