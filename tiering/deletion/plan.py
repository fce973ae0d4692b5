"""What a delete works on and reports, and the assignment of selected keys to units."""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass
from datetime import datetime

from tiering.lifecycle.plan.grid import UnitGrid
from tiering.model import Dataset, Tier, Unit
from tiering.policy.spans import EARLIEST, LATEST

Selected = Iterable[tuple[bytes, datetime | None]]
"""Keys, each with its row's time if that is in a unit. A key is a line in COPY's text format, or a raw `_id`."""

Span = tuple[datetime, datetime]

Find = Callable[[Span | None], Selected]
"""Selects the rows to delete as they are now: all of them, or at least those within a time range."""


@dataclass(frozen=True, slots=True)
class UnitCount:
    """The number of rows of one unit that were deleted, or would be."""

    unit: str
    tier: Tier
    row_count: int


@dataclass(frozen=True, slots=True)
class Deleted:
    """The result of a delete or of its dry run.

    Attributes:
        units: those that had selected rows, oldest first.
        number: identifies the delete for `tiering undo --delete`; None if nothing was changed.
        undo_until: when the sweep may destroy the deleted rows.
    """

    dataset: str
    row_count: int
    units: tuple[UnitCount, ...]
    number: int | None = None
    undo_until: datetime | None = None


def undated(dataset: str) -> Unit:
    """Return the stand-in unit for rows without a usable time, which never leave the hot tier. Its range is empty."""
    return Unit(dataset, LATEST, LATEST)


def is_undated(unit: Unit) -> bool:
    """Return whether a unit is the stand-in for rows without a usable time."""
    return unit.begin == unit.end


def name_of(unit: Unit) -> str:
    """Return a unit's name for people."""
    return f"{unit.dataset}/undated" if is_undated(unit) else unit.name


def is_within(unit: Unit, at: datetime | None) -> bool:
    """Return whether a row with this time belongs to a unit."""
    return is_undated(unit) if at is None else unit.begin <= at < unit.end


def table_time(at: datetime | None) -> datetime | None:
    """Return the time of a table's row if it is in a unit, as `partitions.is_dated` decides. Infinity has no zone."""
    return at if at and at.tzinfo and at >= EARLIEST.replace(day=2) and at.year < LATEST.year else None


def by_unit(dataset: Dataset, known: Sequence[Unit], selected: Selected) -> dict[Unit, set[bytes]]:
    """Group keys by unit. `known` are the existing units, sorted; they may differ in length from the policy's."""
    groups: dict[Unit, set[bytes]] = {}
    grid = UnitGrid(dataset.unit, tuple((one.begin, one.end) for one in known), fills_gaps=bool(dataset.table))
    unit = nowhere = undated(dataset.name)
    for key, at in selected:
        if at is None:
            unit = nowhere
        elif (before := bisect_right(known, at, key=lambda one: one.begin)) and at < known[before - 1].end:
            unit = known[before - 1]
        elif not is_within(unit, at):
            unit = Unit(dataset.name, *grid.unit_at(at))
        groups.setdefault(unit, set()).add(key)
    return groups


def span_of(units: Collection[Unit]) -> Span | None:
    """Return a time range that has all rows of these units; None if some have no time."""
    if any(map(is_undated, units)):
        return None
    return min(unit.begin for unit in units), max(unit.end for unit in units)


def summary(dataset: str, counts: Mapping[Unit, int], tiers: Mapping[datetime, Tier]) -> Deleted:
    """Summarise the row counts of units. A unit that is not in `tiers` is hot."""
    units = [UnitCount(name_of(u), tiers.get(u.begin, Tier.HOT), count) for u, count in sorted(counts.items()) if count]
    return Deleted(dataset, sum(counts.values()), tuple(units))
