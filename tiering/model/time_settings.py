"""Data classes for the time zone and date style with which PostgreSQL interprets a user's SQL statement."""

from __future__ import annotations

from dataclasses import dataclass

_UTC_NAMES = frozenset({"utc", "uct", "gmt", "gmt0", "gmt+0", "gmt-0", "greenwich", "universal", "zulu"})
SWITCH_HINT = "To use the database's settings from now on, run `tiering install --sql-settings database`."


@dataclass(frozen=True, slots=True)
class TimeSettings:
    """PostgreSQL's settings `TimeZone` and `DateStyle`, as `SHOW` prints them."""

    time_zone: str
    date_style: str

    def __str__(self) -> str:
        return f"the time zone {self.time_zone} and the date style '{self.date_style}'"

    @property
    def is_utc(self) -> bool:
        """Whether the time zone is UTC, under any of its names."""
        return self.time_zone.lower().removeprefix("etc/") in _UTC_NAMES

    @property
    def prints_iso(self) -> bool:
        """Whether dates are printed as in `2024-03-01`."""
        return self.date_style.startswith("ISO")

    @property
    def prints_like_tiering(self) -> bool:
        """Whether these settings print dates and times as Tiering itself does: in UTC and in ISO format."""
        return self.is_utc and self.prints_iso

    @property
    def with_iso_output(self) -> TimeSettings:
        """The same settings, except that dates are printed in the ISO format, which any session reads correctly."""
        return TimeSettings(self.time_zone, f"ISO,{self.date_style.partition(',')[2]}")


TIERING_TIMES = TimeSettings("UTC", "ISO, YMD")
"""The time zone and date style of Tiering's own SQL and files. Releases up to 0.7 also used them for a user's SQL."""


@dataclass(frozen=True, slots=True)
class SqlSettings:
    """The time zone and date style for a user's SQL, together with the database's own defaults.

    Attributes:
        used: The settings with which Tiering evaluates the user's SQL.
        database: The defaults of the application's database. They can differ from `used` in an installation that still
            evaluates SQL in UTC.
    """

    used: TimeSettings
    database: TimeSettings

    @property
    def has_other_zone(self) -> bool:
        """Whether Tiering evaluates a user's SQL in a different time zone than the database's default."""
        return self.used.time_zone != self.database.time_zone and not (self.used.is_utc and self.database.is_utc)

    @property
    def has_other_style(self) -> bool:
        """Whether Tiering evaluates a user's SQL with a different `DateStyle` than the database's default."""
        return self.used.date_style != self.database.date_style

    @property
    def warning(self) -> str:
        """The warning that a statement may mean something else in psql, because the time settings differ."""
        return (
            f"This installation evaluates SQL with {self.used}, but the database has {self.database}. "
            f"This statement may therefore mean something else in psql. {SWITCH_HINT}"
        )


TIERING_SQL = SqlSettings(TIERING_TIMES, TIERING_TIMES)
"""The time zone and date style for SQL that Tiering generates itself, as opposed to SQL from a user."""
