"""Erase a person's documents from MongoDB.

This covers a dataset's hot and warm collections, the old copies kept for undo, and temporary copies that were loaded
from S3 for faster reading.

An unfinished move between tiers is reset, so that it copies its documents again after the erasure. If a committed move
has not yet removed its source documents, that step is completed first, because the step reads the copy that the erasure
destroys.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from datetime import datetime
from functools import partial

from tiering import errors
from tiering.erasure.holds import require_no_hold
from tiering.erasure.locator import RowLocator
from tiering.erasure.plan import DataSubject, PersonRows, RunningErasures, SparedRanges, Subjects
from tiering.erasure.stores import mongo as erasure_mongo
from tiering.erasure.stores.lake import SubjectMatcher
from tiering.lifecycle.documents import ConflictFinder, read_ownership
from tiering.lifecycle.plan import subject_path
from tiering.lifecycle.planning import read_grid
from tiering.model import Dataset, Tier
from tiering.model.conflicts import CONFLICTS_COMMAND
from tiering.model.document_location import DocumentLocation, Side
from tiering.model.document_time import time_field
from tiering.model.subjects import SubjectColumn
from tiering.model.text import plural
from tiering.model.versions import ERASURE
from tiering.policy.spans import unit_bounds
from tiering.stores.bson.batches import RawBatch
from tiering.stores.bson.typed import to_lake_batch
from tiering.stores.ledger import erasures as erasure_ledger
from tiering.stores.ledger.read_copies import recount_rehydrated
from tiering.stores.ledger.takeover import recount_unit, reset_for_erasure
from tiering.stores.mongo.documents import MongoDatabase
from tiering.stores.opening import Stores
from tiering.stores.postgres.connection import LOCK_TIMEOUT_MS


class DocumentErasure:
    """Finds and erases people's documents in the MongoDB collections of a dataset."""

    def find(self, stores: Stores, column: SubjectColumn, locator: RowLocator) -> list[PersonRows]:
        """Find the MongoDB collections that contain the people's documents, and count the documents per time range."""
        dataset = column.dataset
        places = []
        for side, documents in list_servers(stores):
            for collection in _dataset_collections(stores, documents, dataset):
                for person in erasure_mongo.find_candidates(documents, collection, column, locator.people):
                    times = filter(person.covers, _document_times(documents, collection, column, person))
                    if counts := Counter(at and unit_bounds(at, dataset.unit)[0] for at in times):
                        place = str(DocumentLocation(side, collection))
                        places.append(PersonRows("documents", place, dataset.name, dict(counts), person, column.name))
        return places

    def require_no_conflict(self, stores: Stores, column: SubjectColumn, people: Sequence[DataSubject]) -> None:
        """Raise DocumentConflict if the erasure would overlook a newer version of one of the person's documents.

        An upsert that does not find a moved document creates a new version in the hot collection. That version may lack
        the field that identifies the person.
        """
        dataset = column.dataset
        finder = ConflictFinder(stores, dataset)
        count = 0
        for pair in filter(finder.is_open, finder.find_all_pairs({subject_path(dataset): {"$exists": False}})):
            moved, _ = to_lake_batch(RawBatch.from_documents([pair.moved]), dataset)
            count += SubjectMatcher(column, people).mask(moved).true_count
        if count:
            cause = (
                f"{plural(count, 'hot document')} of the person would not be erased, because an upsert left out "
                f"{dataset.subject}, the field that identifies the person"
            )
            hint = (
                "Nothing was erased. To combine the hot documents with their moved versions, run "
                f"`{CONFLICTS_COMMAND} {dataset.name}` first."
            )
            raise errors.DocumentConflict("erase from", dataset.name, cause, hint)

    def visit_subjects(self, stores: Stores, column: SubjectColumn, visit: Callable[[Subjects], None]) -> None:
        """Read the user IDs in each of a dataset's MongoDB collections, and pass them to the callback `visit`."""
        for _, documents in list_servers(stores):
            for collection in _dataset_collections(stores, documents, column.dataset):
                visit(erasure_mongo.iter_subjects(documents, collection, column, time_field(column.dataset)))

    def find_equal_texts(
        self, stores: Stores, column: SubjectColumn, names: Sequence[str], texts: Sequence[str]
    ) -> list[tuple[int, str]]:
        """Find the `texts` that equal one of the `names` under the collation of the application's collection.

        Return (index in `names`, text) pairs. The collections of the other tiers do not have that default collation.
        """
        return erasure_mongo.find_equal_texts(stores.hot_documents, column.collation, names, texts)

    def times_after(
        self, stores: Stores, column: SubjectColumn, places: Sequence[PersonRows], locator: RowLocator, until: datetime
    ) -> Iterator[tuple[DataSubject, datetime]]:
        """Yield (person, timestamp) for the people's documents in `places` that are dated after `until`."""
        by_side = dict(list_servers(stores))
        for item in places:
            if item.store == "documents":
                location = DocumentLocation.parse_whole(item.place)
                times = _document_times(by_side[location.side], location.collection, column, item.person)
                yield from ((item.person, at) for at in times if at and at > until)

    def erase(
        self,
        stores: Stores,
        column: SubjectColumn,
        places: Sequence[PersonRows],
        locator: RowLocator,
        erasures: RunningErasures,
        spared_ranges: SparedRanges,
        actor: str,
    ) -> None:
        """Delete the people's documents from the given collections, and update Tiering's document counts.

        Documents in the time ranges `spared_ranges` are kept.

        Raises:
            LeaseHeld: Some of the documents are being moved. The caller should retry.
        """
        by_side = dict(list_servers(stores))
        dataset = column.dataset
        spared_begins = {begin for begin, _ in spared_ranges}
        grid = read_grid(stores, dataset)
        for item in places:
            location = DocumentLocation.parse_whole(item.place)
            begins = sorted(begin for begin in item.counts if begin is not None and begin not in spared_begins)
            if not begins and None not in item.counts:
                continue
            with stores.warm.transaction("erase", item.place, lock_timeout_ms=LOCK_TIMEOUT_MS) as ledger:
                require_no_hold(stores, ledger, dataset, [*begins, None], grid)
                for begin in begins:
                    reset_for_erasure(ledger, dataset.name, begin)
                documents = by_side[location.side]
                warm_begins = begins if location.collection == f"warm_{dataset.name}" else []
                with _count_removals(stores, dataset, documents, location.collection, warm_begins):
                    removed_count = erasure_mongo.remove_documents(
                        documents, location.collection, column, item.person, time_field(dataset), spared_ranges
                    )
                recount_rehydrated(ledger, location.collection, removed_count)
                erasure_ledger.record_outcome(
                    ledger, erasures[item.person].erasure_id, item.place, {"removed": removed_count}
                )


def _document_times(
    documents: MongoDatabase, collection: str, column: SubjectColumn, person: DataSubject
) -> list[datetime | None]:
    return erasure_mongo.document_times(documents, collection, column, person, time_field(column.dataset))


def list_servers(stores: Stores) -> list[tuple[Side, MongoDatabase]]:
    """List the hot and warm MongoDB databases. A database that serves both tiers is listed once."""
    databases = [(Side.HOT, stores.hot_documents), (Side.WARM, stores.warm_documents)]
    if databases[0][1].url.get_secret_value() == databases[1][1].url.get_secret_value():
        databases = databases[:1]
    return [(side, documents) for side, documents in databases if documents.url.get_secret_value()]


def _dataset_collections(stores: Stores, documents: MongoDatabase, dataset: Dataset) -> list[str]:
    names = {dataset.hot_collection, *(name for _, name in read_ownership(stores, dataset).own)}
    return [name for name in documents.collections() if name in names]


@contextmanager
def _count_removals(
    stores: Stores, dataset: Dataset, documents: MongoDatabase, collection: str, begins: Sequence[datetime]
) -> Iterator[None]:
    """Subtract the documents that the block removes from the counts of warm time ranges, and forget the empty ones.

    Documents that a range has lost before stay in its count, so that `fsck` still finds the loss.
    """
    count_between = partial(documents.count, collection, time_field(dataset))
    lost_counts = {}
    for begin in begins:
        record = stores.ledger.unit(dataset.name, begin)
        if record and record.tier is Tier.WARM:
            lost_counts[record.unit] = max(0, record.row_count - count_between(record.unit.begin, record.unit.end))
    yield
    for unit, lost_count in lost_counts.items():
        count = count_between(unit.begin, unit.end) + lost_count
        with stores.warm.transaction("count", str(unit)) as connection:
            recount_unit(connection, unit, count, ERASURE)
