"""Estimate the monthly cost of storage: now, if everything were hot, and in each of the next twelve months.

The assumptions are:
- If everything were hot, each row would have the size of the dataset's uncompressed rows, and files would be in the
  STANDARD storage class. Space that moved rows have left unused in the user's table would hold those rows.
- Rows keep arriving at the rate of the last 90 days. A dataset whose newest time range ended more than 14 days ago
  neither grows nor ages.
- Time ranges move at the ages that the policy sets, without adjustments for how often they are read. Ranges under a
  legal hold do not expire. Quarantined ranges, and those that `tiering untier` keeps hot, do not move.
- A time range that moves to a tier shrinks like those that are already there, or else by the default ratios of `tiering
  plan`.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from datetime import datetime

import numpy as np
from numpy.typing import NDArray

from tiering.lifecycle.plan import DEFAULT_SIZE_RATIOS, GIB
from tiering.model import Dataset, Prices, Span, StorageClass, Tier, Transition
from tiering.model.space import SpaceUsage
from tiering.monitor.plan.data_map import TIERS, UNIT, DatasetMap, LifecycleStage, Units, unix_time
from tiering.policy.spans import add_span, subtract_span

MONTHS = 12
DAY = 86_400
RATE_DAYS = 90
STALLED_DAYS = 14
"""If a dataset's newest time range ended more than this many days ago, no new rows are forecast.

Otherwise, rows are assumed to keep arriving at the rate of the last RATE_DAYS.
"""


@dataclass(frozen=True, slots=True)
class MonthlyCost:
    """The monthly cost of the data stored at the time `at`: by tier, and if it were all in the hot tier."""

    at: datetime
    tiers: Mapping[Tier, float]
    all_hot: float

    @property
    def total(self) -> float:
        """The cost of all tiers."""
        return sum(self.tiers.values())

    @property
    def saving(self) -> float:
        """The share of `all_hot` that tiering saves; negative if it costs more."""
        return 1 - self.total / self.all_hot if self.all_hot else 0.0


def forecast_costs(
    maps: Iterable[DatasetMap], prices: Prices, now: datetime, usages: Iterable[SpaceUsage] = ()
) -> list[MonthlyCost]:
    """Return the monthly storage cost at `now`, followed by a forecast for each of the next twelve months.

    The old copies that `usages` count are paid for today, but will be gone in a month.
    """
    times = [add_span(now, Span(months=number)) for number in range(MONTHS + 1)]
    costs = np.zeros((len(times), len(TIERS) + 1))
    trash_bytes = sum(usage.trash_bytes for usage in usages)
    costs[0, TIERS.index(Tier.HOT)] = trash_bytes * _stage_price(prices, LifecycleStage.HOT) / GIB
    for data_map in maps:
        if len(data_map.units):
            costs += _dataset_costs(data_map, prices, times)
    return [
        MonthlyCost(at, dict(zip(TIERS, tiers, strict=True)), all_hot)
        for at, (*tiers, all_hot) in zip(times, costs.tolist(), strict=True)
    ]


def _dataset_costs(data_map: DatasetMap, prices: Prices, times: list[datetime]) -> list[list[float]]:
    """Return a dataset's cost in each tier, and its cost if all its data stayed hot, for each of `times`."""
    dataset = data_map.dataset
    now = times[0]
    arrivals = _predict_arrivals(data_map, now, times[-1])
    freed_bytes = _freed_bytes(data_map)
    row_bytes = _row_bytes(data_map, freed_bytes)
    units = np.concatenate((data_map.units, arrivals))
    hottest = LifecycleStage.of(dataset, Tier.HOT, StorageClass.STANDARD, is_compressed=False)
    rows = units["rows"]
    sizes = units["bytes"].astype(float)
    stages = units["stage"]
    by_end = np.argsort(units["end"], kind="stable")
    sorted_ends = units["end"][by_end]
    is_new = np.arange(len(units)) >= len(data_map.units)
    stages[is_new] = hottest
    sizes[is_new] = rows[is_new] * row_bytes[hottest]
    may_move = ~np.r_[data_map.is_quarantined, np.full(len(arrivals), False)]
    for begin, end in data_map.kept:
        may_move &= (
            (stages != LifecycleStage.HOT) | (units["end"] <= unix_time(begin)) | (units["begin"] >= unix_time(end))
        )
    may_expire = may_move & ~np.r_[data_map.is_held, np.full(len(arrivals), data_map.is_wholly_held)]
    has_hot_size = (stages == hottest) | (hottest >= LifecycleStage.STANDARD)  # an object keeps its size
    moved_row_bytes = _measured_row_bytes(data_map) or row_bytes[LifecycleStage.HOT]
    hot_sizes = np.where(has_hot_size, sizes, np.maximum(sizes, rows * moved_row_bytes))
    if freed_bytes:
        hot_sizes[(stages == hottest) & ~is_new] *= 1 - freed_bytes / data_map.totals[Tier.HOT].size_bytes
    per_byte = np.array([_stage_price(prices, stage) for stage in LifecycleStage]) / GIB
    in_tier = np.empty((len(TIERS), len(LifecycleStage)), bool)
    for index, tier in enumerate(TIERS):
        in_tier[index] = [stage.tier(dataset) is tier for stage in LifecycleStage]
    assert data_map.span
    keeps_size = stages >= LifecycleStage.STANDARD
    ages = _stage_ages(dataset)
    costs = []
    reached = stages.copy()
    due_before = dict.fromkeys(LifecycleStage, 0)
    for at in times:
        # As in the planner, a dataset that gets no new rows ages only by the calendar.
        reference = at if len(arrivals) or dataset.ages_by_calendar else min(now, data_map.newest or data_map.span[1])
        for stage, age in ages if at > now else ():
            due = by_end[
                due_before[stage] : sorted_ends.searchsorted(unix_time(subtract_span(reference, age)), "right")
            ]
            due_before[stage] += len(due)
            due = due[(reached[due] < stage.value) & (may_expire if stage is LifecycleStage.EXPIRED else may_move)[due]]
            reached[due] = stage.value
            sizes[due] = np.where(keeps_size[due], sizes[due], rows[due] * row_bytes[stage])
        count = len(data_map.units) + arrivals["begin"].searchsorted(unix_time(at))
        stage_bytes = np.bincount(reached[:count], sizes[:count], len(LifecycleStage))
        all_hot = hot_sizes[:count].sum(where=reached[:count] != LifecycleStage.EXPIRED.value)
        costs.append([*(in_tier @ (stage_bytes * per_byte)), all_hot * per_byte[hottest]])
    return costs


def _stage_price(prices: Prices, stage: LifecycleStage) -> float:
    price_key = {LifecycleStage.HOT: "hot", LifecycleStage.WARM: "warm", LifecycleStage.COMPRESSED: "warm"}.get(
        stage, stage.name
    )
    return dict(prices.gib_month).get(price_key, 0.0)


def _stage_ages(dataset: Dataset) -> list[tuple[LifecycleStage, Span]]:
    policy = dataset.policy
    ages = {
        LifecycleStage.WARM: policy.hot_to_warm,
        LifecycleStage.COMPRESSED: policy.compression,
        LifecycleStage.STANDARD: policy.warm_to_cold,
    }
    ages |= {LifecycleStage[name]: age for name, age in dataset.storage} | {LifecycleStage.EXPIRED: policy.retention}
    return [(stage, age) for stage, age in ages.items() if age is not None]


def _measured_row_bytes(data_map: DatasetMap) -> float:
    """Return the size that a moved row had in the user's own table, or 0 if there is no such row."""
    when_hot = data_map.when_hot
    return when_hot.size_bytes / when_hot.rows if data_map.dataset.table and when_hot.rows else 0.0


def _freed_bytes(data_map: DatasetMap) -> float:
    """Estimate the space that moved rows have left in the user's table. It is paid for until the table is shrunk."""
    row_bytes = _measured_row_bytes(data_map)
    hot = data_map.totals[Tier.HOT]
    moved_rows = data_map.totals[Tier.WARM].rows + data_map.totals[Tier.COLD].rows
    return max(0.0, min(hot.size_bytes - hot.rows * row_bytes, moved_rows * row_bytes))


def _row_bytes(data_map: DatasetMap, freed_bytes: float) -> NDArray[np.float64]:
    """Return the average size of a row in each `LifecycleStage`.

    For a stage that has no data yet, the size is estimated with the ratio that `tiering plan` assumes.
    """

    def mean_size(first: LifecycleStage, last: LifecycleStage, rows: int = 0, size_bytes: float = 0) -> float:
        total = data_map.total(
            (data_map.units["stage"] >= first) & (data_map.units["stage"] <= last) & (data_map.units["bytes"] > 0)
        )
        return (total.size_bytes + size_bytes) / (total.rows + rows) if total.rows + rows else 0.0

    when_hot = data_map.when_hot
    hot = mean_size(LifecycleStage.HOT, LifecycleStage.WARM, when_hot.rows, when_hot.size_bytes - freed_bytes)
    compressed = (
        mean_size(LifecycleStage.COMPRESSED, LifecycleStage.COMPRESSED)
        or hot * DEFAULT_SIZE_RATIOS[Transition.COMPRESS]
    )
    cold = (
        mean_size(LifecycleStage.STANDARD, LifecycleStage.DEEP_ARCHIVE)
        or hot * DEFAULT_SIZE_RATIOS[Transition.WARM_TO_COLD]
    )
    by_stage = {LifecycleStage.HOT: hot, LifecycleStage.WARM: hot, LifecycleStage.COMPRESSED: compressed}
    return np.array([by_stage.get(stage, cold) for stage in LifecycleStage])


def _predict_arrivals(data_map: DatasetMap, now: datetime, until: datetime) -> Units:
    """Predict each day's new rows. In the result, `begin` is the day, and `end` the end of its time range."""
    units = data_map.units
    start = unix_time(now)
    is_recent = (units["end"] > start - RATE_DAYS * DAY) & (units["begin"] < start)
    recent = units[is_recent & (units["stage"] != LifecycleStage.EXPIRED)]
    if not len(recent) or (last := recent["end"][-1]) < start - STALLED_DAYS * DAY:
        return np.zeros(0, UNIT)
    per_day = recent["rows"].sum() / max(1.0, (min(start, last) - recent["begin"][0]) / DAY)
    days = np.arange(start, unix_time(until), DAY)
    length = last - recent["begin"][-1]
    arrivals = np.zeros(len(days), UNIT)
    arrivals["begin"] = days
    arrivals["end"] = last + ((days - last) // length + 1) * length
    arrivals["rows"] = np.diff(np.round(per_day * np.arange(len(days) + 1)))
    return arrivals
