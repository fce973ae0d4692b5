"""Define the input and result types of a delete, and group the selected keys by unit (time range)."""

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
"""Pairs of a row's key and its time. The time is None if the row belongs to no unit.

A key is a line in COPY's text format, or a raw `_id`.

In an append-only table the line has the row's time and hash, and the hash of a duplicate is followed by its number.
"""

Span = tuple[datetime, datetime]

KeyFinder = Callable[[Span | None], SelectedKeys]
"""Selects the rows to delete as they are now: all of them, or at least those within a time range."""


class SkippedRows(StrEnum):
    """What an update does with the rows that the undo of an earlier update had to skip."""

    LEAVE = "leave"
    CHANGE = "change"


@dataclass(frozen=True, slots=True)
class UnitCount:
    """The number of rows of one unit that were deleted, or would be."""

    unit: str
    tier: Tier
    row_count: int


@dataclass(frozen=True, slots=True)
class Deleted:
    """The result of a delete or an update, or of its dry run.

    Attributes:
        units: those that had selected rows, oldest first.
        number: identifies it for `tiering undo`; None if nothing was changed.
        undo_until: when the sweep may destroy the deleted rows or the old values.
    """

    dataset: str
    row_count: int
    units: tuple[UnitCount, ...]
    number: int | None = None
    undo_until: datetime | None = None


def undated_unit(dataset: str) -> Unit:
    """Return the stand-in unit for rows without a usable time, which never leave the hot tier. Its range is empty."""
    return Unit(dataset, LATEST, LATEST)


def is_undated(unit: Unit) -> bool:
    """Return whether a unit is the stand-in for rows without a usable time."""
    return unit.begin == unit.end


def unit_name(unit: Unit) -> str:
    """Return a unit's name for people."""
    return f"{unit.dataset}/undated" if is_undated(unit) else unit.name


def is_within_unit(unit: Unit, at: datetime | None) -> bool:
    """Return whether a row with this time belongs to a unit."""
    return is_undated(unit) if at is None else unit.begin <= at < unit.end


def table_time(at: datetime | None) -> datetime | None:
    """Return a row's time, or None if the time is missing, infinite or outside the range that units cover.

    This matches the SQL of `dated_condition`. An infinite time is recognised by its lack of a time zone.
    """
    return at if at and at.tzinfo and at >= EARLIEST.replace(day=2) and at.year < LATEST.year else None


def group_by_unit(dataset: Dataset, known_units: Sequence[Unit], selected_keys: SelectedKeys) -> dict[Unit, set[bytes]]:
    """Group keys by unit. `known_units` are the existing units, sorted; they may differ in length from the policy's."""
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
    """Return a time range that has all rows of these units; None if some have no time."""
    if any(map(is_undated, units)):
        return None
    return min(unit.begin for unit in units), max(unit.end for unit in units)


def summarize_counts(dataset: str, counts: Mapping[Unit, int], tiers: Mapping[datetime, Tier]) -> Deleted:
    """Summarise the row counts of units. A unit that is not in `tiers` is hot."""
    units = [
        UnitCount(unit_name(u), tiers.get(u.begin, Tier.HOT), count) for u, count in sorted(counts.items()) if count
    ]
    return Deleted(dataset, sum(counts.values()), tuple(units))
