"""Estimate the number of rows in each time range from database statistics, without counting them."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence
from datetime import datetime, timedelta
from itertools import pairwise

from tiering.lifecycle.plan.ages import age_reference
from tiering.lifecycle.plan.grid import Bounds, UnitGrid
from tiering.model import Dataset, Unit
from tiering.model.table_time import on_clock
from tiering.policy.spans import subtract_span

GAP_BUCKETS = 4
"""A histogram bucket that is this many times as wide as the median is taken for a gap in the data."""

GROWTH_SHARE_MAX = 0.5
"""How far, as a fraction of its span, a histogram may be extrapolated to reach the newest row.

Autovacuum analyses a table that has grown by a tenth.
"""


def spread_histogram(
    bounds: Sequence[datetime], bucket_rows: float, newest: datetime, grid: UnitGrid
) -> dict[Bounds, float]:
    """Estimate the rows in each time range from an equal-height histogram of times, extrapolated up to the `newest`
    row.
    """
    rows: dict[Bounds, float] = defaultdict(float)
    widths = sorted(end - begin for begin, end in pairwise(bounds))
    if not widths:
        return rows
    usual_width = widths[len(widths) // 2]
    for begin, end in pairwise(bounds):
        if timedelta() < end - begin <= GAP_BUCKETS * usual_width:
            for unit, overlap in _split_by_unit(begin, end, grid):
                rows[unit] += bucket_rows * (overlap / (end - begin))
        else:
            # Spreading the rows across a gap would invent units. Only the bucket's bounds are known to have rows.
            rows[grid.unit_at(begin)] += bucket_rows / 2
            rows[grid.unit_at(end)] += bucket_rows / 2
    if newest - bounds[-1] <= GROWTH_SHARE_MAX * len(widths) * usual_width:
        for unit, overlap in _split_by_unit(bounds[-1], newest, grid):
            rows[unit] += bucket_rows * (overlap / usual_width)
    return rows


def _split_by_unit(begin: datetime, end: datetime, grid: UnitGrid) -> Iterator[tuple[Bounds, timedelta]]:
    while begin < end:
        unit = grid.unit_at(begin)
        yield unit, min(unit[1], end) - begin
        begin = unit[1]


def spread_evenly(row_count: int, first_times: Mapping[Unit, datetime], newest: datetime) -> dict[Unit, int]:
    """Divide `row_count` among time ranges, in proportion to the time that each range covers from its first row
    onward.
    """
    seconds = {unit: max(1.0, (min(unit.end, newest) - at).total_seconds()) for unit, at in first_times.items()}
    total_seconds = sum(seconds.values())
    return {unit: max(1, round(row_count * covered / total_seconds)) for unit, covered in seconds.items()}


def hot_cutoff(dataset: Dataset, newest: datetime | None, now: datetime) -> datetime:
    """Return the time by which a time range must have ended to be due to leave the hot tier, by the unadjusted
    policy.
    """
    reference = age_reference(dataset, newest, now) or on_clock(dataset, now)
    return subtract_span(reference, dataset.policy.hot_age) if dataset.policy.hot_age else reference
