"""Compare Tiering's datasets with the TradingAgents-CN collections, and write rows that are missing or differ."""

from __future__ import annotations

from bisect import bisect_right
from collections import defaultdict
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, replace
from datetime import UTC, datetime
from functools import partial
from typing import Any

import pyarrow as pa

from tiering.ingest import NOT_SAME, DocumentMatch, DocumentSpan, compare_documents, read_digests, write_documents
from tiering.lifecycle.compliance import read_registry
from tiering.lifecycle.plan import ErasureRegistry, subject_path
from tiering.lifecycle.planning import require_dataset
from tiering.model import Dataset, Form, Tier
from tiering.policy.spans import subtract_span
from tiering.stores.opening import Stores
from tiering.tradingagents.adoption import state
from tiering.tradingagents.adoption.plan.routes import DELETED_AT, NEWS, ROUTES, CollectionRoute
from tiering.tradingagents.adoption.reading import ConversionCounts, PlatformReader, Progress, article_digest
from tiering.tradingagents.adoption.set_aside import SetAside
from tiering.tradingagents.adoption.tables import load_differences, open_comparison

READ_ONLY = frozenset[DocumentMatch]()


@dataclass(frozen=True, slots=True)
class ComparisonResult:
    """The result of comparing one dataset with the TradingAgents-CN collections that it is copied from.

    Attributes:
        expected: The number of rows or documents that converting the source produces.
        missing: The number of expected rows that are in no tier.
        different: The number of expected rows that exist with different values.
    """

    dataset: str
    expected: int
    missing: int
    different: int = 0
    written: int = 0


Result = tuple[list[ComparisonResult], list[ConversionCounts]]
"""The outcome of a copy or a verification: a comparison per dataset, and conversion statistics per collection."""


def sync(
    stores: Stores, reader: PlatformReader, progress: Progress, wanted: frozenset[DocumentMatch] = NOT_SAME
) -> Result:
    """Compare the TradingAgents-CN documents with Tiering's datasets, and write the missing or different rows.

    `wanted` selects which of those two kinds to write. The caller must hold the migration lock, unless `wanted` is
    `READ_ONLY`.
    """
    if (registry := read_registry(stores)).requests:
        datasets = {dataset.name: dataset for dataset in stores.policies.datasets if dataset.subject}
        reader = replace(reader, is_erased=partial(_is_erased, registry, datasets))
    collections = {stats.name for stats in reader.platform.collections()}
    routes = defaultdict[str, list[CollectionRoute]](list)
    for route in ROUTES:
        if route.collection in collections:
            routes[route.dataset].append(route)
    if not reader.is_partial:  # files are loaded on request, whatever their age
        now = datetime.now(UTC)
        expired = {name: _ExpiredUnits(stores, require_dataset(stores, name), now) for name in routes}
        reader = replace(reader, is_expired=lambda name, row: name in expired and expired[name].covers(row))
    aside = SetAside(stores) if wanted else None
    results = []
    counts = []
    for name, own_routes in routes.items():
        dataset = require_dataset(stores, name)
        own_counts = [ConversionCounts(route.collection, name) for route in own_routes]
        source = _DatasetSource(reader, own_routes, own_counts, progress, aside)
        sync_dataset = _sync_documents if dataset.form is Form.DOCUMENTS else _sync_rows
        results.append(sync_dataset(stores, dataset, source, wanted))
        counts += own_counts
        pa.default_memory_pool().release_unused()  # or the next dataset's peak memory adds to this one's
    rows, state_counts = state.read(reader, collections, progress, aside)
    for diff in state.compare(stores, rows, is_partial=reader.is_partial):
        missing = len(diff.missing)
        different = len(diff.different)
        if wanted:
            results.append(ComparisonResult(diff.table, diff.expected, 0, written=state.write(stores, diff, wanted)))
        else:
            results.append(ComparisonResult(diff.table, diff.expected, missing, different))
    if aside:
        aside.flush()
    return results, counts + state_counts


def _is_erased(registry: ErasureRegistry, datasets: Mapping[str, Dataset], name: str, row: Mapping[str, Any]) -> bool:
    """Return whether a row belongs to a person who has been erased, and so must not be copied again.

    In tables of current data, the row's timestamp is ignored, because an updated row still contains its old content.
    """
    dataset = datasets.get(name)
    if dataset is None:
        return False
    subject: Any = row
    for part in subject_path(dataset).split("."):
        subject = subject.get(part) if isinstance(subject, Mapping) else None
    at = None if dataset.is_state_table else row.get(dataset.time_column)
    if isinstance(at, datetime) and dataset.form is Form.DOCUMENTS:
        at = at.replace(microsecond=at.microsecond // 1000 * 1000)  # as MongoDB stores it
    return subject is not None and registry.covers(str(subject), at if isinstance(at, datetime) else None)


class _ExpiredUnits:
    """The expired time ranges of a dataset, whose rows must not be copied again.

    Ranges that a lengthened retention period would now keep are excluded, so a copy refills them.
    """

    def __init__(self, stores: Stores, dataset: Dataset, now: datetime) -> None:
        self._time_column = dataset.time_column
        self._ranges: list[tuple[datetime, datetime]] = []
        if dataset.policy.retention:
            cutoff = subtract_span(now, dataset.policy.retention)
            records = stores.ledger.units(dataset.name, fingerprints=False)
            units = (record.unit for record in records if record.tier is Tier.EXPIRED)
            self._ranges = sorted((unit.begin, unit.end) for unit in units if unit.end <= cutoff)

    def covers(self, row: Mapping[str, Any]) -> bool:
        """Return whether a row's time is in an expired range."""
        at = row[self._time_column]
        position = bisect_right(self._ranges, at, key=lambda bounds: bounds[0])
        return position > 0 and at < self._ranges[position - 1][1]


@dataclass(frozen=True, slots=True)
class _DatasetSource:
    """Iterates over the converted documents of all TradingAgents-CN collections that are copied into one dataset."""

    reader: PlatformReader
    routes: list[CollectionRoute]
    counts: list[ConversionCounts]
    progress: Progress
    aside: SetAside | None

    def __iter__(self) -> Iterator[tuple[str, dict[str, Any], dict[str, Any]]]:
        """Yield the collection name, source document and converted values of each document."""
        for route, count in zip(self.routes, self.counts, strict=True):
            set_aside = partial(self.aside.add, route.collection) if self.aside else None
            for document, adopted in self.reader.read(route, count, self.progress, set_aside):
                yield route.collection, document, adopted.values

    def without_duplicates(self, first: Mapping[bytes, Any]) -> Iterator[tuple[str, dict[str, Any], dict[str, Any]]]:
        """Iterate without duplicate articles; `first` maps each article's digest to the `_id` to keep."""
        for name, document, values in self:
            if name == NEWS and first.get(article_digest(values), document["_id"]) != document["_id"]:
                self.counts[0].twice += 1
            else:
                yield name, document, values

    def span(self, time_field: str) -> DocumentSpan | None:
        """Return the earliest and latest timestamp, or None if there are no documents."""
        first = last = None
        for route in self.routes:
            for _, adopted in self.reader.read(route, ConversionCounts(route.collection, route.dataset), self.progress):
                at = adopted.values[time_field]
                first = min(first or at, at)
                last = max(last or at, at)
        # MongoDB stores timestamps with millisecond precision.
        return (first.replace(microsecond=first.microsecond // 1000 * 1000), last) if first and last else None


def _sync_documents(
    stores: Stores, dataset: Dataset, source: _DatasetSource, wanted: frozenset[DocumentMatch]
) -> ComparisonResult:
    span = None
    if not source.reader.is_unfiltered(source.routes):
        span = source.span(dataset.time_column)
        if span is None:
            return ComparisonResult(dataset.name, 0, 0)
    existing = read_digests(stores, dataset, span)
    is_news = NEWS in {route.collection for route in source.routes}
    entries = source.without_duplicates(source.reader.first_articles(existing, span) if is_news else {})
    converted = ({"_id": old["_id"], "source_collection": name} | new for name, old, new in entries)
    if wanted:
        written = write_documents(stores, dataset, converted, existing, wanted)
        expected = sum(count.usable - count.twice for count in source.counts)
        return ComparisonResult(dataset.name, expected, 0, written=written)
    tally = compare_documents(dataset, converted, existing)
    return ComparisonResult(dataset.name, tally.total(), tally[DocumentMatch.MISSING], tally[DocumentMatch.DIFFERENT])


def _sync_rows(
    stores: Stores, dataset: Dataset, source: _DatasetSource, wanted: frozenset[DocumentMatch]
) -> ComparisonResult:
    with open_comparison(stores, dataset, ((_write_order(old), new) for _, old, new in source)) as comparison:
        if wanted:
            written = load_differences(comparison, stores, dataset, is_replacing=DocumentMatch.DIFFERENT in wanted)
            return ComparisonResult(dataset.name, comparison.rows, 0, written=written)
        differences = [comparison.differences() for _ in comparison.parts()]
        missing, different = (sum(counts) for counts in zip((0, 0), *differences, strict=True))
        return ComparisonResult(dataset.name, comparison.rows, missing, different)


def _write_order(document: dict[str, Any]) -> str:
    """Return a sort key by which the latest write wins among documents with the same primary key.

    Deleted documents sort before all others.
    """
    written = document.get("updated_at") or document.get("created_at") or ""
    return f"{DELETED_AT not in document:d} {written} {document['_id']}"
