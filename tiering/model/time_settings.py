"""The time zone and date style with which PostgreSQL interprets a user's SQL statement."""

from __future__ import annotations

from dataclasses import dataclass

_UTC_NAMES = frozenset({"utc", "uct", "gmt", "gmt0", "gmt+0", "gmt-0", "greenwich", "universal", "zulu"})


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

    def has_same_zone(self, other: TimeSettings) -> bool:
        """Return whether `other` has the same time zone. The names of UTC count as one."""
        return self.time_zone == other.time_zone or (self.is_utc and other.is_utc)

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
"""The time zone and date style of Tiering's own SQL and files."""
