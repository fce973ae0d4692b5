"""Parse and format the strings that say where a set of MongoDB documents is stored.

The format is `hot|warm:collection[@begin/end]`: the tier, the collection's name and an optional time range. Tiering
uses these strings in its records of old copies kept for undo, and in its records of erased personal data. Some SQL
statements in stores/ledger also parse this format.
"""

from __future__ import annotations

from dataclasses import dataclass, replace
from datetime import datetime
from enum import StrEnum

from tiering.model import Unit


class Side(StrEnum):
    """Whether a collection is in the hot or the warm MongoDB database."""

    HOT = "hot"
    WARM = "warm"


@dataclass(frozen=True, slots=True)
class DocumentLocation:
    """A MongoDB collection in the hot or warm database, optionally limited to the half-open time range `span`.

    `str()` formats the location as it is stored: `side:collection[@begin/end]`.
    """

    side: Side
    collection: str
    span: tuple[datetime, datetime] | None = None

    @classmethod
    def parse(cls, text: str) -> DocumentLocation:
        """Parse `side:collection[@begin/end]`, or raise ValueError.

        Use this only for collections that Tiering created, because their names never contain `@`.
        """
        name, separator, bounds = text.partition("@")
        location = cls.parse_whole(name)
        if not separator:
            return location
        begin, _, end = bounds.partition("/")
        return replace(location, span=(datetime.fromisoformat(begin), datetime.fromisoformat(end)))

    @classmethod
    def parse_whole(cls, text: str) -> DocumentLocation:
        """Parse `side:collection`, or raise ValueError. The collection name may contain any character, including
        `@`.
        """
        side, _, collection = text.partition(":")
        if not collection:
            raise ValueError(f"{text!r} names no collection")
        return cls(Side(side), collection)

    def __str__(self) -> str:
        if self.span is None:
            return f"{self.side}:{self.collection}"
        begin, end = self.span
        return f"{self.whole}@{begin.isoformat()}/{end.isoformat()}"

    @property
    def whole(self) -> DocumentLocation:
        """The location of the same collection without a time range."""
        return replace(self, span=None)

    def range_of(self, unit: Unit) -> DocumentLocation:
        """Return the location of the documents in this collection that fall into the time range of `unit`."""
        return replace(self, span=(unit.begin, unit.end))

    def is_warm_range(self, dataset: str) -> bool:
        """Return whether this location is a time range within `warm_<dataset>`, the collection that many ranges
        share.
        """
        return self.side is Side.WARM and self.collection == f"warm_{dataset}" and self.span is not None


def without_range(location: str) -> str:
    """Remove the time range suffix `@begin/end` from a location string, if it has one."""
    return location.partition("@")[0]


def range_pattern(side: Side, collection_pattern: str) -> str:
    """Return a regex for Python and PostgreSQL that matches `side:collection@…` for the given collection name
    pattern.
    """
    return f"^{side}:{collection_pattern}@"
