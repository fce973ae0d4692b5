"""Summarise where a dataset's data is stored, as totals per tier and as a timeline bar (a "strip").

A unit is one time range of the dataset. All units are kept in one NumPy array, because creating an object for each
would take seconds in a large installation.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from enum import IntEnum
from functools import cached_property
from typing import Any

import numpy as np
from numpy.typing import NDArray

from tiering.lifecycle.plan import tier_of
from tiering.model import Dataset, Form, Residence, StorageClass, Tier
from tiering.model.holds import Hold
from tiering.model.unfinished import UnfinishedWork

UNIT = np.dtype([(name, "i8") for name in ("begin", "end", "rows", "bytes", "stage")])
"""The NumPy record type for one time range of a dataset. `begin` and `end` are in Unix time."""

Units = NDArray[Any]
Mask = NDArray[np.bool_]

TIERS = (Tier.HOT, Tier.WARM, Tier.COLD)
GAPS_MAX = 20
"""The maximum number of gaps in the data that a dataset's timeline shows.

Only the longest gaps are drawn, so that weekends do not hide a missing week.
"""

SYMBOLS = {"hot": "█", "warm": "▒", "cold": "░", "expired": "·", "gap": "_", "hold": "H", "quarantined": "Q"}
_KINDS = tuple(Tier)
_EPOCH = datetime(1970, 1, 1, tzinfo=UTC)


class LifecycleStage(IntEnum):
    """The storage stages that data passes through, in order. The stage determines the data's size and price."""

    HOT, WARM, COMPRESSED, STANDARD, STANDARD_IA, GLACIER_IR, DEEP_ARCHIVE, EXPIRED = range(8)

    @classmethod
    def of(cls, dataset: Dataset, tier: Tier, storage_class: str, is_compressed: bool) -> LifecycleStage:
        """Return the stage of a time range, given its tier, its S3 storage class and whether it is compressed."""
        if tier is Tier.COLD or (dataset.form is Form.FILES and tier is not Tier.EXPIRED):
            return cls[storage_class]
        return cls.COMPRESSED if tier is Tier.WARM and is_compressed else cls[tier.name]

    def tier(self, dataset: Dataset) -> Tier:
        """Return the tier that this stage belongs to."""
        if LifecycleStage.STANDARD <= self < LifecycleStage.EXPIRED:
            return tier_of(StorageClass(self.name)) if not dataset.has_rows else Tier.COLD
        return Tier.WARM if self is LifecycleStage.COMPRESSED else Tier[self.name]


@dataclass(frozen=True, slots=True)
class UnitTotal:
    """The number of time ranges (units) in a selection, with their total rows and bytes."""

    units: int = 0
    rows: int = 0
    size_bytes: int = 0


@dataclass(frozen=True, slots=True)
class StripPiece:
    """One segment of a timeline bar. `left` and `width` are fractions of the bar's length.

    Later segments are drawn over earlier segments.
    """

    kind: str
    begin: datetime
    end: datetime
    left: float
    width: float


@dataclass(frozen=True, eq=False)
class DatasetMap:
    """Shows which tier holds each time range (unit) of one dataset, with its legal holds and problems.

    Attributes:
        units: The dataset's time ranges, in time order.
        newest: The time of the dataset's newest row in the hot tier.
        holds: The legal holds that protect the dataset's data from deletion.
        quarantined: The start of each time range that failed a check and is quarantined.
        when_hot: The size that some recently moved time ranges had while they were in the hot tier.
        kept: The periods that `tiering untier` keeps in the hot tier.
        problem: Why the hot tier could not be read, if so. `units` then has only what Tiering's metadata records.
        conflict_count: The number of hot documents that must not replace their moved version, as of the last check.
        moved_at: When the policy last moved any of the dataset's rows.
        unfinished: The operations on the dataset that stopped halfway.
    """

    dataset: Dataset
    units: Units
    newest: datetime | None = None
    holds: Sequence[Hold] = ()
    quarantined: tuple[datetime, ...] = ()
    when_hot: UnitTotal = UnitTotal()
    kept: Sequence[tuple[datetime, datetime]] = ()
    problem: str = ""
    conflict_count: int = 0
    moved_at: datetime | None = None
    unfinished: Sequence[UnfinishedWork] = ()

    @cached_property
    def totals(self) -> dict[Tier, UnitTotal]:
        """The number of time ranges, rows and bytes in each tier."""
        return {tier: self.total(self._tiers == _KINDS.index(tier)) for tier in TIERS}

    @cached_property
    def _tiers(self) -> NDArray[np.int64]:
        return np.take([_KINDS.index(stage.tier(self.dataset)) for stage in LifecycleStage], self.units["stage"])

    @cached_property
    def is_held(self) -> Mask:
        """A mask that says which of the time ranges in `units` are under a legal hold."""
        mask = np.full(len(self.units), self.is_wholly_held)
        for hold in self.holds:
            if hold.begin and hold.end:
                mask |= (self.units["begin"] < unix_time(hold.end)) & (unix_time(hold.begin) < self.units["end"])
        return mask

    @property
    def needs_attention(self) -> bool:
        """Whether the dataset is unreadable, or has conflicts, quarantined data or an interrupted operation."""
        return bool(self.problem or self.conflict_count or self.quarantined or self.unfinished)

    @property
    def is_wholly_held(self) -> bool:
        """Whether a legal hold covers the whole dataset, including data that arrives later."""
        return any(hold.begin is None for hold in self.holds)

    @cached_property
    def is_quarantined(self) -> Mask:
        """A mask that says which of the time ranges in `units` are quarantined."""
        return self._begins_at(self.quarantined)

    @cached_property
    def gaps(self) -> NDArray[np.int64]:
        """The start and end of each period without data between two of the dataset's time ranges."""
        ranges = np.column_stack((self.units["end"][:-1], self.units["begin"][1:]))
        return ranges[ranges[:, 0] < ranges[:, 1]]

    @property
    def span(self) -> tuple[datetime, datetime] | None:
        """The start of the dataset's first time range and the end of its last; None if it has no data."""
        return (
            (_from_unix_time(self.units["begin"][0]), _from_unix_time(self.units["end"][-1]))
            if len(self.units)
            else None
        )

    def total(self, mask: Mask) -> UnitTotal:
        """Return the number, rows and bytes of the time ranges that `mask` selects."""
        return UnitTotal(int(mask.sum()), int(self.units["rows"][mask].sum()), int(self.units["bytes"][mask].sum()))

    def strip(self, width_min: float) -> list[StripPiece]:
        """Return the segments of the dataset's timeline bar: tiers first, then gaps, holds and quarantines.

        Each range of one tier is widened by `width_min`, or a week of hot data would be invisible beside ten years of
        cold data.
        """
        if not len(self.units):
            return []
        run_starts = np.flatnonzero(np.r_[True, self._tiers[1:] != self._tiers[:-1]])
        edges = np.r_[self.units["begin"][run_starts], self.units["end"][-1]]
        extra = min(width_min, 0.5 / len(run_starts))
        scale = (1 - extra * len(run_starts)) / (edges[-1] - edges[0])

        def piece(kind: str, begin: int, end: int) -> StripPiece:
            left, right = (float(scale * (at - edges[0]) + extra * np.searchsorted(edges, at)) for at in (begin, end))
            return StripPiece(kind, _from_unix_time(begin), _from_unix_time(end), left, right - left)

        lengths = self.gaps[:, 1] - self.gaps[:, 0]
        usual_gap = np.sort(lengths)[-GAPS_MAX - 1] if len(lengths) > GAPS_MAX else 0
        return [
            *map(piece, (_KINDS[tier].value for tier in self._tiers[run_starts]), edges, edges[1:], strict=False),
            *(piece("gap", *gap) for gap in self.gaps[lengths > usual_gap]),
            *(piece("hold", *run) for run in self._contiguous_ranges(self.is_held)),
            *(piece("quarantined", *run) for run in self._contiguous_ranges(self.is_quarantined)),
        ]

    def text_strip(self, length: int) -> str:
        """Draw the dataset's timeline bar as `length` characters from `SYMBOLS`.

        A legal hold on the whole dataset is left out, because it would hide the tiers.
        """
        cells = [""] * length
        for piece in self.strip(1 / length):
            first = round(piece.left * length)
            last = round((piece.left + piece.width) * length)
            if piece.kind in ("hold", "quarantined"):
                first = min(first, length - 1)
                last = max(last, first + 1)
            if piece.kind != "hold" or not self.is_wholly_held:
                cells[first:last] = SYMBOLS[piece.kind] * (last - first)
        return "".join(cells)

    def _begins_at(self, instants: Iterable[datetime]) -> Mask:
        return np.isin(self.units["begin"], [unix_time(instant) for instant in instants])

    def _contiguous_ranges(self, mask: Mask) -> Iterable[tuple[int, int]]:
        """Return the start and end of each group of consecutive time ranges that `mask` selects."""
        changes = np.flatnonzero(np.diff(np.r_[False, mask, False]))
        return zip(self.units["begin"][changes[::2]], self.units["end"][changes[1::2] - 1], strict=True)


def to_units(dataset: Dataset, residences: Iterable[Residence]) -> Units:
    """Convert `Residence` objects, which say where each time range is stored, into a NumPy array of units."""
    rows = [
        (
            unix_time(residence.unit.begin),
            unix_time(residence.unit.end),
            residence.row_count,
            residence.size_bytes,
            stage,
        )
        for residence in residences
        for stage in [LifecycleStage.of(dataset, residence.tier, residence.storage_class, residence.is_compressed)]
    ]
    return np.array(rows, UNIT)


def overlay_units(*layers: Units) -> Units:
    """Merge arrays of time ranges into one sorted array. For equal start times, the earliest array wins."""
    units = np.concatenate(layers)
    return units.take(np.unique(units["begin"], return_index=True)[1])


def add_child_rows(units: Units, root_units: Units, in_table: UnitTotal) -> Units:
    """Distribute a child table's hot rows over time ranges, in proportion to its root table's hot rows.

    This is an estimate. Child rows have no time of their own, and finding it would require joining the whole tables.
    """
    moved_begins = units["begin"][units["stage"] != LifecycleStage.HOT]
    hot = root_units[(root_units["stage"] == LifecycleStage.HOT) & ~np.isin(root_units["begin"], moved_begins)]
    if not in_table.rows or not hot["rows"].any():
        return units
    shares = hot["rows"].cumsum() / hot["rows"].sum()
    hot["rows"] = 0
    hot["bytes"] = 0
    combined = overlay_units(units, hot)
    is_shared = np.isin(combined["begin"], hot["begin"])
    for column, total in (("rows", in_table.rows), ("bytes", in_table.size_bytes)):
        combined[column][is_shared] += np.diff(np.rint(total * shares).astype("i8"), prepend=0)
    return combined


def unix_time(instant: datetime) -> int:
    """Convert a datetime to Unix time, in whole seconds."""
    return (instant - _EPOCH) // timedelta(seconds=1)


def _from_unix_time(seconds: int) -> datetime:
    return _EPOCH + timedelta(seconds=int(seconds))
