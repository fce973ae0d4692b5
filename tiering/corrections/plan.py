"""Define the input and result types of a delete or an update, and group the selected keys by time range."""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass
from datetime import datetime
from enum import StrEnum

from tiering.lifecycle.plan import UnitGrid
from tiering.model import Dataset, Tier, Unit
from tiering.policy.spans import EARLIEST, LATEST

SelectedKeys = Iterable[tuple[bytes, datetime | None]]
"""Pairs of a row's key and its time. The time is None if the row has no usable time.

A table's key is a line in PostgreSQL's COPY text format, and a document's key is its `_id` in BSON. For a table without
a key, the line contains the row's time and a hash of the row. Identical rows are numbered.
"""

Span = tuple[datetime, datetime]

KeyFinder = Callable[[Span | None], SelectedKeys]
"""A function that returns the keys of the rows that match now. If given a time range, it may skip rows outside it."""


class SkippedRows(StrEnum):
    """The choices of `--skipped-rows`: whether to update rows that an earlier update changed and its undo could not
    restore.
    """

    LEAVE = "leave"
    CHANGE = "change"


@dataclass(frozen=True, slots=True)
class UnitCount:
    """The number of rows that were deleted or updated in one time range, or would be in a dry run."""

    unit: str
    tier: Tier
    row_count: int


@dataclass(frozen=True, slots=True)
class Deleted:
    """The result of a delete or an update, or of its dry run.

    Attributes:
        units: The row count of each time range that had selected rows, oldest first.
        number: The number to pass to `tiering undo`, or None if nothing was changed.
        undo_until: The time until which the deleted rows or old values are kept for an undo.
    """

    dataset: str
    row_count: int
    units: tuple[UnitCount, ...]
    number: int | None = None
    undo_until: datetime | None = None


def undated_unit(dataset: str) -> Unit:
    """Return an empty placeholder time range for rows without a usable time. Such rows never leave the hot tier."""
    return Unit(dataset, LATEST, LATEST)


def is_undated(unit: Unit) -> bool:
    """Return whether `unit` is the placeholder time range for rows without a usable time."""
    return unit.begin == unit.end


def unit_name(unit: Unit) -> str:
    """Return the name of a time range for messages. The placeholder for rows without a time is called
    `DATASET/undated`.
    """
    return f"{unit.dataset}/undated" if is_undated(unit) else unit.name


def is_within_unit(unit: Unit, at: datetime | None) -> bool:
    """Return whether a row with the time `at` belongs to the time range `unit`."""
    return is_undated(unit) if at is None else unit.begin <= at < unit.end


def table_time(at: datetime | None) -> datetime | None:
    """Return a row's time unchanged, or None if it is missing, infinite, or outside the years that Tiering supports.

    This matches the SQL of `dated_condition`. An infinite time is recognized by its lack of a time zone.
    """
    return at if at and at.tzinfo and at >= EARLIEST.replace(day=2) and at.year < LATEST.year else None


def group_by_unit(dataset: Dataset, known_units: Sequence[Unit], selected_keys: SelectedKeys) -> dict[Unit, set[bytes]]:
    """Group row keys by the time range that each row belongs to.

    `known_units` are the existing time ranges, sorted. They may have another length than the policy now specifies.
    """
    groups: dict[Unit, set[bytes]] = {}
    grid = UnitGrid(dataset.unit, tuple((unit.begin, unit.end) for unit in known_units), fills_gaps=bool(dataset.table))
    unit = no_unit = undated_unit(dataset.name)
    for key, at in selected_keys:
        if at is None:
            unit = no_unit
        elif (position := bisect_right(known_units, at, key=lambda unit: unit.begin)) and at < known_units[
            position - 1
        ].end:
            unit = known_units[position - 1]
        elif not is_within_unit(unit, at):
            unit = Unit(dataset.name, *grid.unit_at(at))
        groups.setdefault(unit, set()).add(key)
    return groups


def span_of(units: Collection[Unit]) -> Span | None:
    """Return the smallest time range that covers all of `units`, or None if one of them holds rows without a time."""
    if any(map(is_undated, units)):
        return None
    return min(unit.begin for unit in units), max(unit.end for unit in units)


def summarize_counts(dataset: str, counts: Mapping[Unit, int], tiers: Mapping[datetime, Tier]) -> Deleted:
    """Build the result of a delete from the row count of each time range. A time range that is not in `tiers` is
    hot.
    """
    units = [
        UnitCount(unit_name(u), tiers.get(u.begin, Tier.HOT), count) for u, count in sorted(counts.items()) if count
    ]
    return Deleted(dataset, sum(counts.values()), tuple(units))
