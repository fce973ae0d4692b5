"""Estimate the rows, bytes, duration, lock time and storage cost of planned moves, at the policy file's prices.

Durations are based on earlier moves of the same kind in the same dataset, or else in other datasets, or else on a
default. Every estimate says which of these it used.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from datetime import datetime
from statistics import median

from tiering.lifecycle.plan.moves import next_storage
from tiering.model import Dataset, Form, Move, Prices, Residence, Tier, Transition, Unit
from tiering.model.text import plural

GIB = 1024**3

DEFAULT_BYTES_PER_SECOND = 10_000_000.0
"""The assumed throughput of a move that copies rows, if there are no earlier moves to measure."""

DEFAULT_SECONDS = 0.1
"""The assumed duration of a metadata-only move, and the minimum for any move, when there is no history."""

DEFAULT_LOCK_SECONDS = 0.01
DEFAULT_SIZE_RATIOS = {Transition.COMPRESS: 0.25, Transition.WARM_TO_COLD: 0.3, Transition.EXPIRE: 0.0}
"""The assumed size after each kind of move, as a fraction of the size before, if there are no earlier moves to
measure.
"""

PUBLISHED_OBJECTS = 4
"""The number of S3 requests that an Iceberg commit makes for its metadata, in addition to the data file."""

COPYING_TRANSITIONS = (Transition.MERGE, Transition.COMPRESS, Transition.WARM_TO_COLD)
"""The kinds of move that read every row. HOT_TO_WARM does too if the hot and warm tiers are separate databases."""


@dataclass(frozen=True, slots=True)
class MoveStatistics:
    """Statistics about earlier moves of one kind, for estimating future moves. Rates are medians of the larger half.

    Attributes:
        basis: A description of the moves that were used.
        bytes_per_second: The throughput. None if it is unknown, or if the duration does not depend on the size.
        seconds_min: The duration of the fastest move.
        lock_seconds: The duration of the first and last steps, which hold table locks.
        shrink: The size after the move, as a fraction of the size before.
        is_default: Whether these are default values, because there are no earlier moves.
    """

    basis: str
    bytes_per_second: float | None
    seconds_min: float
    lock_seconds: float
    shrink: float
    is_default: bool = False


@dataclass(frozen=True, slots=True)
class MoveSample:
    """The sizes and step durations of one finished move, from which future moves are estimated."""

    dataset: str
    transition: Transition
    size_before: int
    size_after: int
    stage_seconds: Mapping[str, float]


@dataclass(frozen=True, slots=True)
class MoveEstimate:
    """The estimated cost and savings of moving one time range.

    Attributes:
        seconds: The duration of all steps on one worker.
        lock_seconds: How long writes to the table may be blocked.
        place_before, place_after: The tier or S3 storage class. `place_after` is empty if the rows expire.
        month_before, month_after: The monthly storage cost of the rows.
        once: The one-time cost of S3 requests.
        route: How the rows leave an ordinary table, `in place` or `batches`. It is empty for other moves.
        route_reason: Why the rows move in batches, or empty.
    """

    move: Move
    size_before: int
    size_after: int
    seconds: float
    lock_seconds: float
    place_before: str
    place_after: str
    month_before: float
    month_after: float
    once: float
    basis: str
    route: str = ""
    route_reason: str = ""


@dataclass(frozen=True, slots=True)
class PlaceTotal:
    """The number of time ranges, bytes and monthly cost in one tier or S3 storage class, before and after the planned
    moves.
    """

    place: str
    units_before: int
    units_after: int
    bytes_before: int
    bytes_after: int
    month_before: float
    month_after: float


@dataclass(frozen=True, slots=True)
class PlanTotals:
    """The total rows, bytes, duration and cost of all planned moves. `seconds` assumes a single worker."""

    moves: int
    row_count: int
    size_bytes: int
    seconds: float
    lock_seconds: float
    lock_seconds_max: float
    once: float
    month_before: float
    month_after: float
    currency: str
    places: tuple[PlaceTotal, ...] = field(default=())


def compute_statistics(samples: Iterable[MoveSample]) -> dict[tuple[str, Transition], MoveStatistics]:
    """Summarize earlier moves by dataset and kind of move. The dataset name "" holds the statistics across all
    datasets.
    """
    groups: dict[tuple[str, Transition], list[MoveSample]] = {}
    for sample in samples:
        for dataset in (sample.dataset, ""):
            groups.setdefault((dataset, sample.transition), []).append(sample)
    return {key: _summarize_samples(key[0], group) for key, group in groups.items()}


def _summarize_samples(dataset: str, samples: Sequence[MoveSample]) -> MoveStatistics:
    # Small moves are dominated by fixed costs, so their rate does not predict that of large ones.
    large_samples = sorted(samples, key=lambda sample: sample.size_before)[len(samples) // 2 :]
    rates = [s.size_before / _total_seconds(s) for s in large_samples if s.size_before and _total_seconds(s)]
    size_ratios = [s.size_after / s.size_before for s in large_samples if s.size_before and s.size_after]
    locks = [s.stage_seconds.get("seal", 0.0) + s.stage_seconds.get("commit", 0.0) for s in samples]
    step = samples[0].transition
    count = len(samples)
    return MoveStatistics(
        basis=f"{plural(count, 'past move')} of {dataset or 'other datasets'}",
        bytes_per_second=median(rates) if rates else None,
        seconds_min=min(_total_seconds(s) for s in samples),
        lock_seconds=median(locks),
        shrink=median(size_ratios) if size_ratios else DEFAULT_SIZE_RATIOS.get(step, 1.0),
    )


def _total_seconds(sample: MoveSample) -> float:
    return sum(sample.stage_seconds.values())


@dataclass(frozen=True, slots=True)
class MoveEstimator:
    """Estimates the duration, size and cost of planned moves.

    Attributes:
        past: Statistics about earlier moves, from `compute_statistics`.
        is_one_database: Whether the hot and warm tiers share a database, so that moving between them copies no rows.
        lake_bytes: The predicted Parquet file size of each time range for which a prediction exists.
    """

    prices: Prices
    past: Mapping[tuple[str, Transition], MoveStatistics] = field(default_factory=dict)
    is_one_database: bool = True
    lake_bytes: Mapping[Unit, int] = field(default_factory=dict)

    def estimate(self, dataset: Dataset, residence: Residence, move: Move, reference: datetime | None) -> MoveEstimate:
        """Estimate the cost of one move. `reference` is the time up to which the plan measures ages."""
        if move.transition is Transition.HOT_TO_WARM and dataset.policy.skips_warm:
            export_move = replace(move, transition=Transition.WARM_TO_COLD)
            return replace(self.estimate(dataset, residence, export_move, reference), move=move)
        statistics = self._statistics_for(dataset, move.transition)
        size_after = self._size_after(dataset, residence, move, statistics)
        is_flat = statistics.bytes_per_second is None or not self._copies_rows(dataset, move)
        basis = statistics.basis
        if statistics.is_default:
            rate = statistics.bytes_per_second or DEFAULT_BYTES_PER_SECOND
            basis += f"{statistics.seconds_min:g} s" if is_flat else f"{rate / 1e6:.0f} MB/s"
        seconds = 0.0 if is_flat else residence.size_bytes / (statistics.bytes_per_second or DEFAULT_BYTES_PER_SECOND)
        place = billed_place(dataset, residence)
        target = _place_after(dataset, residence, move, reference)
        return MoveEstimate(
            move=move,
            size_before=residence.size_bytes,
            size_after=size_after,
            seconds=round(max(seconds, statistics.seconds_min), 3),
            lock_seconds=round(statistics.lock_seconds, 4),
            place_before=place,
            place_after=target,
            month_before=self.monthly_cost(place, residence.size_bytes),
            month_after=self.monthly_cost(target, size_after),
            once=self._request_cost(dataset, residence, move),
            basis=basis,
        )

    def monthly_cost(self, place: str, size_bytes: int) -> float:
        """Return the monthly storage cost of some bytes. A tier or class without a price costs nothing."""
        return dict(self.prices.gib_month).get(place, 0.0) * size_bytes / GIB if place else 0.0

    def total(self, units: Iterable[tuple[Dataset, Residence]], estimates: Sequence[MoveEstimate]) -> PlanTotals:
        """Add up the estimates of the planned moves, and the data in each tier or storage class before and after those
        moves.
        """
        by_unit = {(e.move.unit.dataset, e.move.unit.begin): e for e in estimates}
        # Each value has the units before and after the plan, and then the bytes before and after it.
        sums: dict[str, list[int]] = {}
        for dataset, residence in units:
            estimate = by_unit.get((dataset.name, residence.unit.begin))
            place_before = billed_place(dataset, residence)
            place_after = estimate.place_after if estimate else place_before
            size = estimate.size_after if estimate else residence.size_bytes
            for place, index, bytes_here in ((place_before, 0, residence.size_bytes), (place_after, 1, size)):
                if place:
                    row = sums.setdefault(place, [0, 0, 0, 0])
                    row[index] += 1
                    row[2 + index] += bytes_here
        places = tuple(
            PlaceTotal(
                place,
                row[0],
                row[1],
                row[2],
                row[3],
                self.monthly_cost(place, row[2]),
                self.monthly_cost(place, row[3]),
            )
            for place, row in sorted(sums.items(), key=lambda item: _place_order(item[0]))
        )
        return PlanTotals(
            moves=len(estimates),
            row_count=sum(e.move.row_count for e in estimates),
            size_bytes=sum(e.size_before for e in estimates),
            seconds=round(sum(e.seconds for e in estimates), 3),
            lock_seconds=round(sum(e.lock_seconds for e in estimates), 4),
            lock_seconds_max=max((e.lock_seconds for e in estimates), default=0.0),
            once=sum(e.once for e in estimates),
            month_before=sum(place.month_before for place in places),
            month_after=sum(place.month_after for place in places),
            currency=self.prices.currency,
            places=places,
        )

    def _statistics_for(self, dataset: Dataset, step: Transition) -> MoveStatistics:
        for name in (dataset.name, ""):
            if statistics := self.past.get((name, step)):
                return statistics
        return MoveStatistics(
            "no past move: ",
            DEFAULT_BYTES_PER_SECOND,
            DEFAULT_SECONDS,
            DEFAULT_LOCK_SECONDS,
            DEFAULT_SIZE_RATIOS.get(step, 1.0),
            is_default=True,
        )

    def _copies_rows(self, dataset: Dataset, move: Move) -> bool:
        if move.transition is Transition.HOT_TO_WARM:
            return dataset.form is not Form.TABLE or not self.is_one_database
        return move.transition in COPYING_TRANSITIONS

    def _size_after(self, dataset: Dataset, residence: Residence, move: Move, statistics: MoveStatistics) -> int:
        if move.transition is Transition.MERGE and residence.row_count:
            return residence.size_bytes * move.row_count // residence.row_count
        if move.transition is Transition.EXPIRE:
            return 0
        if move.transition in (Transition.ARCHIVE, Transition.MERGE):
            return residence.size_bytes
        if move.transition is Transition.HOT_TO_WARM and dataset.form is Form.TABLE:
            return residence.size_bytes
        return self.lake_bytes.get(move.unit) or int(residence.size_bytes * statistics.shrink)

    def _request_cost(self, dataset: Dataset, residence: Residence, move: Move) -> float:
        objects = residence.row_count if not dataset.has_rows else 1
        puts, gets = {
            Transition.WARM_TO_COLD: (1 + PUBLISHED_OBJECTS, 1 + PUBLISHED_OBJECTS),
            Transition.ARCHIVE: (objects, objects),
            Transition.EXPIRE: (PUBLISHED_OBJECTS, PUBLISHED_OBJECTS) if residence.tier is Tier.COLD else (0, 0),
            Transition.MERGE: (1 + PUBLISHED_OBJECTS, 2 + PUBLISHED_OBJECTS) if residence.tier is Tier.COLD else (0, 0),
        }.get(move.transition, (0, 0))
        return (puts * self.prices.put_thousand + gets * self.prices.get_thousand) / 1000


def billed_place(dataset: Dataset, residence: Residence) -> str:
    """Return the tier or S3 storage class whose price applies to a time range, or "" if it has expired."""
    if residence.tier is Tier.EXPIRED:
        return ""
    if residence.tier is Tier.COLD or not dataset.has_rows:
        return str(residence.storage_class)
    return str(residence.tier)


def _place_after(dataset: Dataset, residence: Residence, move: Move, reference: datetime | None) -> str:
    if move.transition is Transition.ARCHIVE and (step := next_storage(dataset, residence, reference)):
        return str(step[0])
    places = {Transition.HOT_TO_WARM: "warm", Transition.WARM_TO_COLD: "STANDARD", Transition.EXPIRE: ""}
    return places.get(move.transition, billed_place(dataset, residence))


def _place_order(place: str) -> tuple[int, str]:
    order = ("hot", "warm", "STANDARD", "STANDARD_IA", "GLACIER_IR", "DEEP_ARCHIVE")
    return (order.index(place) if place in order else len(order)), place
