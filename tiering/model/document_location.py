"""Where documents are in MongoDB, as the trash and an erasure's records store it: `side:collection[@begin/end]`.

Some statements in stores/ledger also read this text.
"""

from __future__ import annotations

from dataclasses import dataclass, replace
from datetime import datetime
from enum import StrEnum

from tiering.model import Unit


class Side(StrEnum):
    """The database that holds a collection."""

    HOT = "hot"
    WARM = "warm"


@dataclass(frozen=True, slots=True)
class DocumentLocation:
    """A whole collection, or the half-open time range `span` of it. `str` returns the stored text."""

    side: Side
    collection: str
    span: tuple[datetime, datetime] | None = None

    @classmethod
    def parse(cls, text: str) -> DocumentLocation:
        """Parse a location in one of our own collections, whose names have no `@`. Raises ValueError."""
        name, separator, bounds = text.partition("@")
        location = cls.parse_whole(name)
        if not separator:
            return location
        begin, _, end = bounds.partition("/")
        return replace(location, span=(datetime.fromisoformat(begin), datetime.fromisoformat(end)))

    @classmethod
    def parse_whole(cls, text: str) -> DocumentLocation:
        """Parse a location without a range. The collection may be a user's, with any name. Raises ValueError."""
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
        """The whole collection."""
        return replace(self, span=None)

    def range_of(self, unit: Unit) -> DocumentLocation:
        """Return a unit's range of the collection."""
        return replace(self, span=(unit.begin, unit.end))

    def is_warm_range(self, dataset: str) -> bool:
        """Return whether it is a range of a dataset's warm collection, which other units still use."""
        return self.side is Side.WARM and self.collection == f"warm_{dataset}" and self.span is not None


def without_range(location: str) -> str:
    """Return any store's location, less the time range that one of documents may have."""
    return location.partition("@")[0]


def range_pattern(side: Side, collection_pattern: str) -> str:
    """Return a regular expression, for Python or PostgreSQL, that finds the ranges of the matching collections."""
    return f"^{side}:{collection_pattern}@"
