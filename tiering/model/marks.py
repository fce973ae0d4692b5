"""Data classes for detecting that one database or bucket was restored to a different time than the others.

Tiering writes the same increasing counter (a *high-water mark*) to its metadata database and to every other database
and bucket. If the counters disagree (a *divergence*), one of these systems has been restored. `lifecycle/plan/marks.py`
compares the counters.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, field
from datetime import datetime
from enum import StrEnum
from typing import Any

SEQUENCES = ("move", "erasure", "trash", "hold")
"""The metadata tables whose IDs are used in the names of other objects, such as the collection `trash_news_17`."""

VERSIONS_PER_MARK = 16
"""How many versions of time ranges a mark carries, for the case that both the ledger and the bucket lose them."""

Horizons = Mapping[str, datetime]
"""For each dataset, the end of the newest time range that has been moved. No later row has ever been moved."""


class DivergenceKind(StrEnum):
    """Whether a database or bucket is ahead of or behind Tiering's metadata, or was explicitly declared as restored."""

    AHEAD = "ahead"
    BEHIND = "behind"
    DECLARED = "declared"


@dataclass(frozen=True, slots=True, order=True)
class Mark:
    """A counter value that Tiering writes to every database and bucket, so that it can detect if one is restored.

    After the metadata database is restored, the same `number` can occur again, but the random `token` will differ.

    Attributes:
        ids: The last ID that each of the metadata tables in `SEQUENCES` had issued.
        rows: The number of rows that each dataset had in the warm and cold tiers.
        versions: The newest versions of time ranges as JSON objects, newest first. None if they were not read.
        changing: The dataset and start of each time range whose correction was about to commit.
    """

    number: int
    token: str
    horizons: Horizons = field(default_factory=dict, compare=False)
    ids: Mapping[str, int] = field(default_factory=dict, compare=False)
    rows: Mapping[str, int] = field(default_factory=dict, compare=False)
    versions: Sequence[Mapping[str, Any]] | None = field(default=None, compare=False)
    changing: Sequence[tuple[str, datetime]] = field(default=(), compare=False)

    def to_json(self) -> dict[str, Any]:
        """Convert this restore detection marker to the JSON object that is written to each database and bucket."""
        horizons = horizons_to_json(self.horizons)
        counts = {"ids": dict(self.ids), "rows": dict(self.rows)}
        history = {"versions": self.versions, "changing": [[name, begin.isoformat()] for name, begin in self.changing]}
        return {"number": self.number, "token": self.token, "horizons": horizons, **counts, **history}

    @classmethod
    def from_json(cls, document: Any) -> Mark | None:
        """Parse a restore detection marker from JSON. Return None if the marker is missing or malformed."""
        try:
            ids = {name: int(document["ids"][name]) for name in SEQUENCES if name in document["ids"]}
            rows = {dataset: int(count) for dataset, count in document["rows"].items()}
            horizons = horizons_from_json(document["horizons"])
            changing = [(name, datetime.fromisoformat(begin)) for name, begin in document.get("changing", ())]
            versions = document.get("versions")
            return cls(int(document["number"]), str(document["token"]), horizons, ids, rows, versions, changing)
        except TypeError, KeyError, ValueError, AttributeError, OverflowError:
            return None


@dataclass(frozen=True, slots=True)
class Divergence:
    """A finding that a database or bucket is at a different point in time than Tiering's metadata, as after a restore.

    Attributes:
        horizons: How far each dataset had been moved, according to that database or bucket. None if it has no marker.
        token: The ID of the declaration, if a restore was explicitly declared. Otherwise empty.
    """

    store: str
    kind: DivergenceKind
    text: str
    horizons: Horizons | None = None
    token: str = ""


@dataclass(frozen=True, slots=True)
class MarkState:
    """The saved state of restore detection: which numbered marker each database and bucket has, and any mismatches.

    Attributes:
        settled: The number of the marker that the last `tiering reconcile` wrote, or 0.
        confirmed: The highest marker number that each database or bucket has received.
        accepted: The IDs of the declared restores that have already been reconciled.
        recorded: The mismatches that were found since the last reconciliation.
        is_standby: Whether the metadata was read from a replica, whose lag differs from that of the other replicas.
    """

    settled: int = 0
    confirmed: Mapping[str, int] = field(default_factory=dict)
    accepted: Collection[str] = ()
    recorded: tuple[Divergence, ...] = ()
    is_standby: bool = False

    @classmethod
    def from_json(cls, document: Mapping[str, Any]) -> MarkState:
        """Build a `MarkState` from the JSON object that the metadata database returns."""
        return cls(**{**document, "recorded": tuple(map(_parse_divergence, document["recorded"]))})


def _parse_divergence(row: Mapping[str, Any]) -> Divergence:
    horizons = None if row["horizons"] is None else horizons_from_json(row["horizons"])
    return Divergence(row["store"], DivergenceKind(row["kind"]), row["text"], horizons, row["token"])


def horizons_to_json(horizons: Horizons) -> dict[str, str]:
    """Convert a mapping from dataset names to datetimes into a JSON object with ISO 8601 strings."""
    return {dataset: end.isoformat() for dataset, end in horizons.items()}


def horizons_from_json(document: Mapping[str, str]) -> Horizons:
    """Convert a JSON object of ISO 8601 strings back into a mapping from dataset names to datetimes."""
    return {dataset: datetime.fromisoformat(end) for dataset, end in document.items()}
