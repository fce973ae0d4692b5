"""Divide the old rows of a hot table or collection into those that meet `move_when`, and those that have to wait.

The planner treats only the former as rows to move, so waiting rows cause no move and no merge. This module only reads.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Mapping
from dataclasses import dataclass, replace
from datetime import datetime, timedelta
from functools import partial

from psycopg2 import sql

from tiering import errors
from tiering.lifecycle.documents import locations
from tiering.lifecycle.planning.hot_survey import HotSurvey
from tiering.lifecycle.planning.row_survey import COUNTED_MAX, count_rows, movable_rows_condition
from tiering.model import Dataset, Unit
from tiering.model.table_time import on_clock
from tiering.policy.spans import EARLIEST, subtract_span
from tiering.stores.ledger.placement import list_pins
from tiering.stores.opening import Stores
from tiering.stores.postgres import partitions, times
from tiering.stores.postgres.rows import links
from tiering.stores.postgres.rows.move_when import condition_settings, find_condition_obstacles, waits_condition

log = logging.getLogger(__name__)

WaitingCounts = dict[datetime, int]
"""The number of rows that wait for `move_when`, by the start of their time range."""


@dataclass(frozen=True, slots=True)
class _Division:
    movable_count: int
    waiting_count: int


def divide_table_rows(
    stores: Stores, dataset: Dataset, survey: HotSurvey, now: datetime
) -> tuple[HotSurvey, WaitingCounts]:
    """Subtract the rows that wait for `move_when` from the survey of a table. Return the new survey, and their number.

    If the condition is invalid, nothing is subtracted. It is then reported as an obstacle, which stops all moves.
    """
    if not dataset.move_when:
        return survey, {}
    with stores.hot.transaction("survey", dataset.name, read_only=True) as connection:
        if not partitions.relation_exists(connection, dataset.table) or find_condition_obstacles(connection, dataset):
            return survey, {}
    return _divide(stores, dataset, survey, now, dict(survey[1]), partial(_count_table_rows, stores, dataset))


def divide_documents(
    stores: Stores, dataset: Dataset, survey: HotSurvey, now: datetime
) -> tuple[HotSurvey, WaitingCounts]:
    """Subtract the documents that wait for `move_when` from the survey of a collection, and return their number too."""
    if not dataset.move_when:
        return survey, {}
    hot_counts = {residence.unit: residence.row_count for residence in survey[0]}
    return _divide(stores, dataset, survey, now, hot_counts, partial(_count_documents, stores, dataset))


def _divide(
    stores: Stores,
    dataset: Dataset,
    survey: HotSurvey,
    now: datetime,
    hot_counts: Mapping[Unit, int],
    count: Callable[[Unit], _Division],
) -> tuple[HotSurvey, WaitingCounts]:
    """Replace the share of each old time range's counts that is in `hot_counts` with the number of movable rows.

    The rest of these counts are rows that have already left the application's table or collection.
    """
    residences, late_counts, newest = survey
    moved_begins = {begin for begin, _ in stores.ledger.unit_bounds(dataset.name)}
    cutoff = _latest_due_end(stores, dataset, on_clock(dataset, now) if dataset.ages_by_calendar else newest)
    corrections = {}
    waiting_counts = {}
    for unit in (unit for unit in hot_counts if unit.end <= cutoff or unit.begin in moved_begins):
        try:
            division = count(unit)
        except errors.PermanentError as exc:
            # Only the move of this range should fail, and not every command that lists the ranges.
            log.warning("`move_when` cannot be evaluated on the rows of %s: %s", unit.name, exc.cause)
            continue
        if division.waiting_count:
            corrections[unit.begin] = division.movable_count - hot_counts[unit]
            waiting_counts[unit.begin] = division.waiting_count

    new_residences = []
    for residence in residences:
        row_count = residence.row_count + corrections.get(residence.unit.begin, 0)
        size_bytes = residence.size_bytes * row_count // max(1, residence.row_count)
        new_residences.append(replace(residence, row_count=row_count, size_bytes=size_bytes))
    new_late_counts = [(unit, late_count + corrections.get(unit.begin, 0)) for unit, late_count in late_counts]
    return (new_residences, new_late_counts, newest), waiting_counts


def _latest_due_end(stores: Stores, dataset: Dataset, reference: datetime | None) -> datetime:
    """Return a time after which no range that is due to leave the hot tier can end. Younger ranges need not be read."""
    if reference is None or dataset.policy.hot_age is None:
        return EARLIEST
    cutoff = subtract_span(reference, dataset.policy.hot_age)
    advances = [-pin.shift_seconds for pin in list_pins(stores.warm, dataset.name) if pin.shift_seconds < 0]
    # The extra days allow for an age in months, which a pin converts to days.
    return cutoff + timedelta(days=4, seconds=max(advances)) if advances else cutoff


def _count_documents(stores: Stores, dataset: Dataset, unit: Unit) -> _Division:
    movable_count = locations.movable_documents(stores, dataset).count(unit)
    return _Division(movable_count, locations.waiting_documents(stores, dataset).count(unit))


def _count_table_rows(stores: Stores, dataset: Dataset, unit: Unit) -> _Division:
    movable_rows = movable_rows_condition(dataset, unit)
    waiting_rows = sql.SQL("{} AND {}").format(times.unit_condition(unit, dataset), waits_condition(dataset))
    with (
        stores.hot.transaction("survey", unit.name, read_only=True) as connection,
        condition_settings(connection, dataset),
    ):
        movable_count = count_rows(connection, dataset.table, movable_rows)
        waiting_count = count_rows(connection, dataset.table, waiting_rows)
        # A row that a foreign key links to a waiting row waits with it. An estimate is too rough to be corrected.
        if 0 < movable_count < COUNTED_MAX:
            tied_count = min(movable_count, len(links.find_linked_rows(connection, dataset, movable_rows).tied))
            return _Division(movable_count - tied_count, waiting_count + tied_count)
    return _Division(movable_count, waiting_count)
