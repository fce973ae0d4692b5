"""Copy the platform's histories into the datasets, and hold one against the other.

Killed at any moment, `copy` is called again and goes on: it writes what is missing. Called later, it brings what the
platform wrote or changed since. The platform's database is only read.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from functools import partial
from typing import Any

import pyarrow as pa

from tiering.ingest.platform import documents, record, state
from tiering.ingest.platform.documents import NOT_SAME, Found
from tiering.ingest.platform.plan.routes import NEWS, ROUTES, Route
from tiering.ingest.platform.reading import Count, Progress, Reader, digest_of, open_reader
from tiering.ingest.platform.stores.mongo import Platform
from tiering.ingest.platform.tables import compared, load_wanted
from tiering.lifecycle.survey import dataset_named
from tiering.model import Dataset, Form
from tiering.stores.opening import Stores


@dataclass(frozen=True, slots=True)
class Compared:
    """A dataset beside the collections that it comes from.

    Attributes:
        expected: rows or documents that the platform's database makes.
        missing: of these, that are in no tier.
        different: rows that are there with other values.
    """

    dataset: str
    expected: int
    missing: int
    different: int = 0
    written: int = 0


Result = tuple[list[Compared], list[Count]]
"""What was compared, by dataset, and what came of each collection."""


def copy(stores: Stores, platform: Platform, progress: Progress) -> Result:
    """Write all that is missing, or that the platform has changed since.

    Raises:
        PermanentError: the system was switched over: the platform's rows are the older ones now.
    """
    with record.writing(stores):
        return bring(stores, open_reader(platform, progress), progress)


def verify(stores: Stores, platform: Platform, progress: Progress) -> Result:
    """Compare the platform's database with the datasets, in every tier. Writes nothing."""
    return compare(stores, open_reader(platform, progress), progress)


def bring(stores: Stores, reader: Reader, progress: Progress, wanted: frozenset[Found] = NOT_SAME) -> Result:
    """Write what a reader finds and the datasets do not have so. The caller is the only one who does."""
    return _go_through(stores, reader, progress, wanted)


def compare(stores: Stores, reader: Reader, progress: Progress) -> Result:
    """Hold what a reader finds against the datasets. Writes nothing."""
    return _go_through(stores, reader, progress, frozenset())


def _go_through(stores: Stores, reader: Reader, progress: Progress, wanted: frozenset[Found]) -> Result:
    present = {one.name for one in reader.platform.collections()}
    routes = defaultdict[str, list[Route]](list)
    for route in ROUTES:
        if route.collection in present:
            routes[route.dataset].append(route)
    aside = documents.Aside(stores) if wanted else None
    found, counts = [], []
    for name, those in routes.items():
        dataset = dataset_named(stores, name)
        ours = [Count(route.collection, name) for route in those]
        source = _Source(reader, those, ours, progress, aside)
        of_form = _documents if dataset.form is Form.DOCUMENTS else _rows
        found.append(of_form(stores, dataset, source, wanted))
        counts += ours
        pa.default_memory_pool().release_unused()  # else the next dataset's peak comes on top of this one's
    rows, of_users = state.read(reader, present, progress, aside)
    for one in state.compare(stores, rows, is_part=reader.is_part):
        missing, different = len(one.missing), len(one.different)
        if wanted:
            found.append(Compared(one.table, one.expected, 0, written=state.write(stores, one, wanted)))
        else:
            found.append(Compared(one.table, one.expected, missing, different))
    if aside:
        aside.write()
    return found, counts + of_users


@dataclass(frozen=True, slots=True)
class _Source:
    """The collections of one dataset, read one after the other."""

    reader: Reader
    routes: list[Route]
    counts: list[Count]
    progress: Progress
    aside: documents.Aside | None

    def __iter__(self) -> Iterator[tuple[str, dict[str, Any], dict[str, Any]]]:
        """Yield a collection's name, a document of it, and what it becomes."""
        for route, count in zip(self.routes, self.counts, strict=True):
            keep = partial(self.aside.take, route.collection) if self.aside else None
            for document, adopted in self.reader.read(route, count, self.progress, keep):
                yield route.collection, document, adopted.values

    def once(self, first: Mapping[bytes, Any]) -> Iterator[tuple[str, dict[str, Any], dict[str, Any]]]:
        """Yield the same, but of articles that came twice those that are `first`."""
        for name, document, values in self:
            if name == NEWS and first.get(digest_of(values), document["_id"]) != document["_id"]:
                self.counts[0].twice += 1
            else:
                yield name, document, values

    def span(self, time_field: str) -> documents.Span | None:
        """Find the first and the last of the times; None: there is no document."""
        first = last = None
        for route in self.routes:
            for _, adopted in self.reader.read(route, Count(route.collection, route.dataset), self.progress):
                at = adopted.values[time_field]
                first, last = min(first or at, at), max(last or at, at)
        # MongoDB keeps milliseconds.
        return (first.replace(microsecond=first.microsecond // 1000 * 1000), last) if first and last else None


def _documents(stores: Stores, dataset: Dataset, source: _Source, wanted: frozenset[Found]) -> Compared:
    span = None
    if not source.reader.is_whole(source.routes):
        span = source.span(dataset.time_column)
        if span is None:
            return Compared(dataset.name, 0, 0)
    there = documents.known(stores, dataset, span)
    is_news = NEWS in {route.collection for route in source.routes}
    chosen = source.once(source.reader.first_articles(there, span) if is_news else {})
    made = ({"_id": old["_id"], "source_collection": name} | new for name, old, new in chosen)
    if wanted:
        written = documents.write(stores, dataset, made, there, wanted)
        expected = sum(count.usable - count.twice for count in source.counts)
        return Compared(dataset.name, expected, 0, written=written)
    found = documents.compare(dataset, made, there)
    return Compared(dataset.name, found.total(), found[Found.MISSING], found[Found.DIFFERENT])


def _rows(stores: Stores, dataset: Dataset, source: _Source, wanted: frozenset[Found]) -> Compared:
    with compared(stores, dataset, ((_order(old), new) for _, old, new in source)) as comparison:
        if wanted:
            written = load_wanted(comparison, stores, dataset, is_replacing=Found.DIFFERENT in wanted)
            return Compared(dataset.name, comparison.rows, 0, written=written)
        differences = [comparison.differences() for _ in comparison.parts()]
        missing, different = (sum(counts) for counts in zip((0, 0), *differences, strict=True))
        return Compared(dataset.name, comparison.rows, missing, different)


def _order(document: dict[str, Any]) -> str:
    """Say by what the last written of rows with one key is known."""
    return f"{document.get('updated_at') or document.get('created_at') or ''} {document['_id']}"
