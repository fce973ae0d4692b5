"""Estimate the monthly cost of storage: now, if everything were hot, and in each of the next twelve months.

docs/guides/monitoring.md states the assumptions.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from datetime import datetime

import numpy as np
from numpy.typing import NDArray

from tiering.lifecycle.plan.estimates import GIB, SHRINKS
from tiering.model import Dataset, Prices, Span, StorageClass, Tier, Transition
from tiering.monitor.plan.data_map import TIERS, UNIT, DatasetMap, LifecycleStage, Units, unix_time
from tiering.policy.spans import add, subtract

MONTHS, DAY = 12, 86_400
RATE_DAYS, STALLED_DAYS = 90, 14
"""New rows are assumed to arrive as in the last RATE_DAYS, unless the newest unit ended over STALLED_DAYS ago."""


@dataclass(frozen=True, slots=True)
class MonthlyCost:
    """The cost per month of what is stored at one time."""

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


def forecast(maps: Iterable[DatasetMap], prices: Prices, now: datetime) -> list[MonthlyCost]:
    """Return the cost at `now`, followed by that of each of the next months."""
    times = [add(now, Span(months=number)) for number in range(MONTHS + 1)]
    costs = np.zeros((len(times), len(TIERS) + 1))
    for one in maps:
        if len(one.units):
            costs += _costs(one, prices, times)
    return [
        MonthlyCost(at, dict(zip(TIERS, tiers, strict=True)), all_hot)
        for at, (*tiers, all_hot) in zip(times, costs.tolist(), strict=True)
    ]


def _costs(one: DatasetMap, prices: Prices, times: list[datetime]) -> list[list[float]]:
    """For each time, return a dataset's cost in each tier, and if it were all hot."""
    dataset, now = one.dataset, times[0]
    arrivals, row_bytes = _arrivals(one, now, times[-1]), _row_bytes(one)
    units = np.concatenate((one.units, arrivals))
    hottest = LifecycleStage.of(dataset, Tier.HOT, StorageClass.STANDARD, is_compressed=False)
    rows, sizes, stages = units["rows"], units["bytes"].astype(float), units["stage"]
    by_end = np.argsort(units["end"], kind="stable")
    sorted_ends = units["end"][by_end]
    is_new = np.arange(len(units)) >= len(one.units)
    stages[is_new], sizes[is_new] = hottest, rows[is_new] * row_bytes[hottest]
    may_move = ~np.r_[one.is_quarantined, np.full(len(arrivals), False)]
    for begin, end in one.kept:
        may_move &= (
            (stages != LifecycleStage.HOT) | (units["end"] <= unix_time(begin)) | (units["begin"] >= unix_time(end))
        )
    may_expire = may_move & ~np.r_[one.is_held, np.full(len(arrivals), None in one.holds)]
    has_hot_size = (stages == hottest) | (hottest >= LifecycleStage.STANDARD)  # an object keeps its size
    hot_sizes = np.where(has_hot_size, sizes, np.maximum(sizes, rows * row_bytes[LifecycleStage.HOT]))
    per_byte = np.array([_price(prices, stage) for stage in LifecycleStage]) / GIB
    in_tier = np.array([[stage.tier(dataset) is tier for stage in LifecycleStage] for tier in TIERS])
    assert one.span
    keeps_size, ages = stages >= LifecycleStage.STANDARD, _ages(dataset)
    costs, reached, due_before = [], stages.copy(), dict.fromkeys(LifecycleStage, 0)
    for at in times:
        # As in the planner, a dataset that gets no new rows does not age.
        reference = at if len(arrivals) else min(now, one.newest or one.span[1])
        for stage, age in ages if at > now else ():
            due = by_end[due_before[stage] : sorted_ends.searchsorted(unix_time(subtract(reference, age)), "right")]
            due_before[stage] += len(due)
            due = due[(reached[due] < stage.value) & (may_expire if stage is LifecycleStage.EXPIRED else may_move)[due]]
            reached[due], sizes[due] = stage.value, np.where(keeps_size[due], sizes[due], rows[due] * row_bytes[stage])
        count = len(one.units) + arrivals["begin"].searchsorted(unix_time(at))
        stored = np.bincount(reached[:count], sizes[:count], len(LifecycleStage))
        all_hot = hot_sizes[:count].sum(where=reached[:count] != LifecycleStage.EXPIRED.value)
        costs.append([*(in_tier @ (stored * per_byte)), all_hot * per_byte[hottest]])
    return costs


def _price(prices: Prices, stage: LifecycleStage) -> float:
    place = {LifecycleStage.HOT: "hot", LifecycleStage.WARM: "warm", LifecycleStage.COMPRESSED: "warm"}.get(
        stage, stage.name
    )
    return dict(prices.gib_month).get(place, 0.0)


def _ages(dataset: Dataset) -> list[tuple[LifecycleStage, Span]]:
    policy = dataset.policy
    ages = {
        LifecycleStage.WARM: policy.hot_to_warm,
        LifecycleStage.COMPRESSED: policy.compression,
        LifecycleStage.STANDARD: policy.warm_to_cold,
    }
    ages |= {LifecycleStage[name]: age for name, age in dataset.storage} | {LifecycleStage.EXPIRED: policy.retention}
    return [(stage, age) for stage, age in ages.items() if age is not None]


def _row_bytes(one: DatasetMap) -> NDArray[np.float64]:
    """Measure the size of a row in each stage. A stage without units gets the ratio that `tiering plan` assumes."""

    def measured(first: LifecycleStage, last: LifecycleStage, rows: int = 0, size_bytes: int = 0) -> float:
        total = one.total((one.units["stage"] >= first) & (one.units["stage"] <= last) & (one.units["bytes"] > 0))
        return (total.size_bytes + size_bytes) / (total.rows + rows) if total.rows + rows else 0.0

    hot = measured(LifecycleStage.HOT, LifecycleStage.WARM, one.when_hot.rows, one.when_hot.size_bytes)
    compressed = measured(LifecycleStage.COMPRESSED, LifecycleStage.COMPRESSED) or hot * SHRINKS[Transition.COMPRESS]
    cold = measured(LifecycleStage.STANDARD, LifecycleStage.DEEP_ARCHIVE) or hot * SHRINKS[Transition.WARM_TO_COLD]
    known = {LifecycleStage.HOT: hot, LifecycleStage.WARM: hot, LifecycleStage.COMPRESSED: compressed}
    return np.array([known.get(stage, cold) for stage in LifecycleStage])


def _arrivals(one: DatasetMap, now: datetime, until: datetime) -> Units:
    """Predict each day's new rows. `begin` is the day, and `end` the end of the unit that they will belong to."""
    units, start = one.units, unix_time(now)
    is_recent = (units["end"] > start - RATE_DAYS * DAY) & (units["begin"] < start)
    recent = units[is_recent & (units["stage"] != LifecycleStage.EXPIRED)]
    if not len(recent) or (last := recent["end"][-1]) < start - STALLED_DAYS * DAY:
        return np.zeros(0, UNIT)
    per_day = recent["rows"].sum() / max(1.0, (min(start, last) - recent["begin"][0]) / DAY)
    days, length = np.arange(start, unix_time(until), DAY), last - recent["begin"][-1]
    arrivals = np.zeros(len(days), UNIT)
    arrivals["begin"], arrivals["end"] = days, last + ((days - last) // length + 1) * length
    arrivals["rows"] = np.diff(np.round(per_day * np.arange(len(days) + 1)))
    return arrivals
