"""Find a dataset's hot and warm MongoDB collections, and count their documents per time range. This module only reads.

It is separate from collections.py so that queries and planning do not import the code for copying.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator
from dataclasses import dataclass, field, replace
from datetime import UTC, datetime, timedelta
from itertools import chain
from pathlib import Path
from typing import TYPE_CHECKING

from tiering.lifecycle.plan.row_estimates import hot_cutoff, spread_evenly
from tiering.model import Dataset, Residence, Tier, TimeFormat, Unit
from tiering.model.document_time import Filter, TimeField, time_field
from tiering.policy.spans import LATEST, unit_bounds
from tiering.stores.key_set import KeySet
from tiering.stores.ledger.superseded import list_superseded
from tiering.stores.opening import Stores
from tiering.stores.pipe import read_ahead

if TYPE_CHECKING:
    from tiering.stores.bson.batches import RawBatch
    from tiering.stores.mongo.documents import MongoDatabase

COUNT_QUERY_RANGE = timedelta(days=10)
"""The period that one MongoDB count query covers, as a compromise between thousands of queries and one huge scan."""

SMALL_DOCUMENTS_MAX = 20_000
"""The number of documents up to which a collection is counted exactly during planning, rather than estimated."""

DUE_COUNTED_MAX = 200_000
"""The number of documents due to be moved that are counted exactly in a large collection. The rest are estimated."""


@dataclass(frozen=True, slots=True)
class DatasetCollection:
    """A MongoDB collection together with its time field, with methods to read and count the documents of a time
    range.

    If there is a `condition`, the methods for a time range cover only the documents that match this filter.
    """

    documents: MongoDatabase
    collection: str
    time_field: TimeField
    scratch_dir: Path | None = None
    condition: Filter | None = field(default=None, compare=False)

    def read(self, unit: Unit) -> Iterator[RawBatch]:
        """Read the documents of one time range, in batches of raw BSON."""
        if self.condition:
            # Unsorted, because MongoDB may prefer an index on the condition, and would then sort in memory.
            return self.documents.read_matching(self.collection, self._filter(unit))
        return self.documents.read(self.collection, self.time_field, unit.begin, unit.end)

    def read_parallel(self, unit: Unit) -> Iterator[RawBatch]:
        """Read the documents of one time range in no particular order, fetching both halves of the range in
        parallel.
        """
        return read_ahead(
            *(self.documents.read(self.collection, self.time_field, *half) for half in _split_range(unit))
        )

    def read_undated(self) -> Iterator[RawBatch]:
        """Read the documents that have no valid timestamp."""
        return self.documents.read_matching(self.collection, self.time_field.undated_filter())

    def count(self, unit: Unit) -> int:
        """Count the documents in one time range."""
        if self.condition:
            return self.documents.count_matching(self.collection, self._filter(unit))
        return self.documents.count(self.collection, self.time_field, unit.begin, unit.end)

    def read_ids(self, unit: Unit) -> KeySet:
        """Read the `_id`s of the documents in one time range."""
        if self.condition:
            from tiering.stores.bson.batches import document_keys  # imports NumPy

            batches = self.documents.read_matching(self.collection, self._filter(unit), fields=["_id"])
            return KeySet(self.scratch_dir, chain.from_iterable(map(document_keys, batches)))
        halves = (self.documents.read_ids(self.collection, self.time_field, *half) for half in _split_range(unit))
        return KeySet(self.scratch_dir, chain.from_iterable(read_ahead(*halves)))

    def _filter(self, unit: Unit) -> Filter:
        return {"$and": [self.time_field.filter(unit.begin, unit.end), self.condition]}


def _split_range(unit: Unit) -> tuple[tuple[datetime, datetime], tuple[datetime, datetime]]:
    middle = unit.begin + (unit.end - unit.begin) / 2
    return (unit.begin, middle), (middle, unit.end)


def hot_collection(stores: Stores, dataset: Dataset) -> DatasetCollection:
    """Return the collection that applications write to."""
    return DatasetCollection(stores.hot_documents, dataset.hot_collection, time_field(dataset), stores.scratch_dir)


def movable_documents(stores: Stores, dataset: Dataset) -> DatasetCollection:
    """Return the hot collection, limited to the documents that meet the dataset's `move_when` if it has one."""
    from tiering.stores.mongo.move_when import may_move_filter  # imports MongoDB's driver

    return replace(hot_collection(stores, dataset), condition=may_move_filter(dataset) if dataset.move_when else None)


def waiting_documents(stores: Stores, dataset: Dataset) -> DatasetCollection:
    """Return the hot collection of a dataset with `move_when`, limited to the documents that do not meet it."""
    movable = movable_documents(stores, dataset)
    return replace(movable, condition={"$nor": [movable.condition]})


def warm_collection(stores: Stores, dataset: Dataset) -> DatasetCollection:
    """Return the warm tier's collection, which may be on the same server as the hot one."""
    return DatasetCollection(stores.warm_documents, f"warm_{dataset.name}", time_field(dataset), stores.scratch_dir)


def list_hot_units(stores: Stores, dataset: Dataset, *, is_routine: bool) -> tuple[list[Residence], datetime | None]:
    """List the time ranges that have documents in the hot collection, and return them with the newest timestamp.

    Their sizes are estimated from the mean document size.
    """
    place = hot_collection(stores, dataset)
    if (newest := place.documents.newest_time(place.collection, place.time_field)) is None:
        return [], None
    mean_bytes = place.documents.size_bytes(place.collection, 1)
    # Text sorts only to within its offset, so finding each unit's first document would read more than counting does.
    may_estimate = is_routine and place.time_field.format is not TimeFormat.ISO
    if may_estimate and (total := place.documents.estimated_count(place.collection)) > SMALL_DOCUMENTS_MAX:
        counts = _estimate_by_unit(place, dataset, total, newest)
    else:
        counts = count_by_unit(place, dataset)
    return [
        Residence(unit, Tier.HOT, place.collection, False, count, count * mean_bytes) for unit, count in counts.items()
    ], newest


def _estimate_by_unit(place: DatasetCollection, dataset: Dataset, total: int, newest: datetime) -> dict[Unit, int]:
    """Estimate the number of documents in each non-empty time range, using one index lookup per range.

    The oldest ranges that are due to be moved are counted exactly. The rest of `total` is spread evenly over the other
    ranges.
    """
    # The system clock is safe here: the cutoff decides only which counts are exact, not which units move.
    cutoff = hot_cutoff(dataset, newest, datetime.now(UTC))
    counts: dict[Unit, int] = {}
    counted = 0
    first_times = {}
    at = place.documents.first_at_or_after(place.collection, place.time_field, None)
    while at is not None:
        unit = Unit(dataset.name, *unit_bounds(at, dataset.unit))
        if unit.end <= cutoff and counted < DUE_COUNTED_MAX:
            counts[unit] = place.count(unit)
            counted += counts[unit]
        else:
            first_times[unit] = at
        at = place.documents.first_at_or_after(place.collection, place.time_field, unit.end)
    return counts | spread_evenly(total - counted, first_times, newest)


def survey_hot(
    stores: Stores, dataset: Dataset, *, is_routine: bool
) -> tuple[list[Residence], list[tuple[Unit, int]], datetime | None]:
    """Return a collection's hot time ranges, the number of documents waiting to be moved per range, and the newest
    timestamp.

    For a range that is already on S3, documents in the warm collection count as waiting too, because they changed
    during the export.
    """
    residences, newest = list_hot_units(stores, dataset, is_routine=is_routine)
    waiting_counts = Counter({residence.unit: residence.row_count for residence in residences})
    records = stores.ledger.units(dataset.name, fingerprints=False)
    cold_ends = {record.unit.begin: record.unit.end for record in records if record.tier is Tier.COLD}
    if cold_ends:
        warm_counts = count_by_unit(warm_collection(stores, dataset), dataset, until=max(cold_ends.values()))
        waiting_counts.update({unit: count for unit, count in warm_counts.items() if unit.begin in cold_ends})
        # Superseded documents count as waiting too, so that a merge is planned and writes the file without them.
        with stores.warm.transaction("list superseded of", dataset.name, read_only=True) as connection:
            for entry in list_superseded(connection, dataset.name):
                if entry.begin in cold_ends:
                    waiting_counts[Unit(dataset.name, entry.begin, entry.end)] += 1
    return residences, sorted(waiting_counts.items()), newest


def count_by_unit(place: DatasetCollection, dataset: Dataset, until: datetime = LATEST) -> Counter[Unit]:
    """Count the documents in each non-empty time range, oldest first. The time index is used to skip empty periods."""
    counts = Counter[Unit]()
    at = place.documents.first_at_or_after(place.collection, place.time_field, None)
    while at is not None and at < until:
        end = at + min(COUNT_QUERY_RANGE, until - at)
        for hour, count in sorted(place.documents.count_by_hour(place.collection, place.time_field, at, end).items()):
            counts[Unit(dataset.name, *unit_bounds(hour, dataset.unit))] += count
        at = place.documents.first_at_or_after(place.collection, place.time_field, end)
    return counts
