"""Load the documents that a SQL query needs from the hot and warm MongoDB collections into DuckDB.

MongoDB applies the query's conditions. However, a matching document may be outdated, with a newer version that does not
match. The `_id`s of the matching documents are therefore looked up again afterwards. If there are too many `_id`s, the
collection is read without the conditions instead.
"""

from __future__ import annotations

import hashlib
from collections.abc import Iterable, Iterator, Sequence
from datetime import datetime
from itertools import chain

import numpy as np
import pyarrow as pa

from tiering.lifecycle.documents import DatasetCollection, hot_collection, warm_collection
from tiering.model import EXACT_COLUMN, Tier, TimeFormat
from tiering.model.document_time import Filter
from tiering.policy.spans import merge_ranges
from tiering.query import document_filters
from tiering.query.document_values import candidate_condition
from tiering.query.engine import BoundFilter, DatasetScan, Progress, quote_identifier
from tiering.query.staging import append_batches, fill_table, wrap_in_view
from tiering.query.stores import duck
from tiering.stores.arrow.types import arrow_schema
from tiering.stores.bson.batches import RawBatch
from tiering.stores.bson.columns import ID_COLUMN, MD5_COLUMN
from tiering.stores.bson.text import parse_id
from tiering.stores.bson.typed import to_lake_batch
from tiering.stores.ledger.records import UnitRecord
from tiering.stores.mongo.versions import read_first
from tiering.stores.opening import Stores

IDS_AT_ONCE = 10_000
LOOKUP_COST = 4
"""The cost of looking up one document by `_id`, as the number of documents that a sequential read gets in that time."""
LATE_DOCUMENTS_MAX = 100
"""The maximum number of hot documents that a query reads only to check for conflicts with their moved versions.

This applies with `late: accept`, which leaves any further conflicts to the daily check.
"""

_WANTED = '"wanted ids"'
_PASSING = '"passing ids"'


class DocumentSources:
    """Loads the documents that a query needs from one dataset's MongoDB collections into DuckDB.

    Hot documents go into the DuckDB table `<dataset> late`, and warm documents into `<dataset> sealed`. `span` is the
    time range to read, or None to read all times.
    """

    def __init__(
        self, engine: duck.Connection, stores: Stores, scan: DatasetScan, span: tuple[datetime, datetime] | None
    ) -> None:
        self._engine = engine
        self._scan = scan
        self._span = span
        self._hot = hot_collection(stores, scan.dataset)
        self._warm = warm_collection(stores, scan.dataset)
        self._bounds = document_filters.choose_bounds(scan)
        self._fields = document_filters.choose_projection(scan)
        self._is_by_id = any(bound.column == ID_COLUMN for bound in self._bounds)

    @property
    def lacks_versions(self) -> bool:
        """Whether the filters could match one version of a document and miss another version of it."""
        return bool(self._bounds or self._span) and not self._is_by_id

    def filter_affecting(self, moved: Sequence[UnitRecord]) -> Filter:
        """Return the filter for the hot documents that could change the result if they were combined with a moved one.

        The combination can have the time of either version, and match conditions that neither version matches.
        """
        if self._is_by_id:
            id_bounds = [bound for bound in self._bounds if bound.column == ID_COLUMN]
            return {"$and": [document_filters.build_filter(self._scan, bound) for bound in id_bounds]}
        return self._hot.time_field.filter(*self._span) if self._span and not moved else {}

    def load_hot(self, progress: Progress) -> None:
        """Load the documents from the hot collection that may match the query's conditions into DuckDB."""
        self._fill("late", self._read(self._hot, self._span, self._bounds), progress)

    def load_warm(self, moved: Sequence[UnitRecord], progress: Progress) -> None:
        """Load the documents from the warm collection that lie in the time ranges `moved` and may match the query."""
        if self._bounds and moved:
            batches = self._within_units(moved, self._read(self._warm, self._span, self._bounds))
        else:
            batches = self._read_warm_units(moved)
        self._fill("sealed", batches, progress)

    def load_other_versions(self, moved: Sequence[UnitRecord], progress: Progress) -> None:
        """Load other versions of the matching documents, so that a match can be discarded if it is outdated.

        The query's filters may have excluded these versions. The dataset's DuckDB view must exist before this call, and
        must be redefined afterwards.
        """
        hot_count = self._hot.documents.estimated_count(self._hot.collection)
        if not self._bounds and hot_count <= LOOKUP_COST * sum(record.row_count for record in moved):
            self._load_hot_ids_outside_span()
            return
        self._list_passing_ids()
        late = self._relation("late")
        wanted_count = self._want_ids(f"FROM {_PASSING} EXCEPT SELECT _id FROM {late}")
        if self._bounds and hot_count < LOOKUP_COST * wanted_count:
            self._fill("late", self._read(self._hot, self._span), progress)
            self._load_hot_ids_outside_span()
        else:
            self._merge_into("late", chain(self._look_up(self._hot, wanted_count), self._read_late_documents(moved)))
        if not self._bounds:
            return

        # A warm version hides a cold one, and may be in conflict with a hot one.
        sealed = self._relation("sealed")
        wanted_count = self._want_ids(f"(FROM {_PASSING} UNION SELECT _id FROM {late}) EXCEPT SELECT _id FROM {sealed}")
        if sum(record.row_count for record in moved if record.tier is Tier.WARM) < LOOKUP_COST * wanted_count:
            self._fill("sealed", self._read_warm_units(moved), progress)
        else:
            self._merge_into("sealed", self._within_units(moved, self._look_up(self._warm, wanted_count)))

    def _read(
        self, place: DatasetCollection, span: tuple[datetime, datetime] | None, bounds: Sequence[BoundFilter] = ()
    ) -> Iterator[pa.RecordBatch]:
        if span and span[0] >= span[1]:
            return iter(())
        filters = [document_filters.build_filter(self._scan, bound) for bound in bounds]
        if span and not self._is_by_id:
            filters.append(place.time_field.filter(*span))
        order = place.time_field.name if span and not bounds else ""
        where = {"$and": filters} if filters else {}
        return typed_batches(self._scan, place.documents.read_matching(place.collection, where, order, self._fields))

    def _read_warm_units(self, moved: Sequence[UnitRecord]) -> Iterator[pa.RecordBatch]:
        for span in _ranges_of(moved):
            yield from self._read(self._warm, span)
        if moved and not self._span:  # a warm document is undated if it was updated in place
            yield from typed_batches(self._scan, self._warm.read_undated())

    def _within_units(self, moved: Sequence[UnitRecord], batches: Iterable[pa.RecordBatch]) -> Iterator[pa.RecordBatch]:
        """Keep only the warm documents that lie in the time ranges `moved`, whose moves have completed.

        Documents outside these ranges are old copies awaiting deletion, or belong to an unfinished move.
        """
        edges = pa.array(chain.from_iterable(_ranges_of(moved)), pa.timestamp("us", "UTC")).to_numpy()
        for batch in batches:
            times = batch[self._scan.dataset.time_column].to_numpy(zero_copy_only=False)
            is_inside = np.searchsorted(edges, times, side="right") % 2 == 1
            yield batch.filter(np.where(np.isnat(times), self._span is None, is_inside))

    def _load_hot_ids_outside_span(self) -> None:
        if self._span:
            is_outside = {"$nor": [self._hot.time_field.filter(*self._span)]}
            batches = self._hot.documents.read_matching(self._hot.collection, is_outside, fields=[ID_COLUMN])
            append_batches(self._engine, self._scan, "late", typed_batches(self._scan, batches), lambda *_: None)

    def _read_late_documents(self, moved: Sequence[UnitRecord]) -> Iterator[pa.RecordBatch]:
        """Read hot documents that have no date or lie in an already moved time range, to check them for conflicts.

        Such a document may have a second version in the warm or cold tier. A condition might match the combination of
        the two versions, but neither version alone.
        """
        hot = self._hot
        if not self._bounds or self._scan.dataset.late != "accept":
            return
        filters = [hot.time_field.filter(moved[0].unit.begin, moved[-1].unit.end)]
        if hot.time_field.format is not TimeFormat.ISO:  # no index finds undated text
            filters.append(hot.time_field.undated_filter())
        for where in filters:
            batches = read_first(hot.documents, hot.collection, where, self._fields, LATE_DOCUMENTS_MAX)
            yield from typed_batches(self._scan, batches)

    def _list_passing_ids(self) -> None:
        scan = self._scan
        condition, values = candidate_condition(scan, scan.pushed_bounds)
        select = f"SELECT _id FROM {quote_identifier(scan.dataset.name)} WHERE {condition}"
        with duck.map_errors("read", scan.dataset.name):
            self._engine.execute(f"CREATE OR REPLACE TEMP TABLE {_PASSING} AS {select}", values)

    def _want_ids(self, select: str) -> int:
        """Save the `_id`s that `select` returns in a DuckDB table, and return their number.

        `_look_up` later fetches these documents from MongoDB. A table is used because it can spill to disk.
        """
        numbered = f"SELECT _id, row_number() OVER () AS number FROM ({select})"
        with duck.map_errors("read", self._scan.dataset.name):
            return int(self._engine.execute(f"CREATE OR REPLACE TEMP TABLE {_WANTED} AS {numbered}").fetchall()[0][0])

    def _look_up(self, place: DatasetCollection, wanted_count: int) -> Iterator[pa.RecordBatch]:
        for start in range(0, wanted_count, IDS_AT_ONCE):
            select = f"SELECT _id FROM {_WANTED} WHERE number > {start:d} AND number <= {start + IDS_AT_ONCE:d}"
            with duck.map_errors("read", self._scan.dataset.name):
                ids = [parse_id(text) for (text,) in self._engine.execute(select).fetchall()]
            yield from typed_batches(self._scan, place.documents.find_batches(place.collection, ids, self._fields))

    def _merge_into(self, place: str, batches: Iterable[pa.RecordBatch]) -> None:
        """Add documents to the DuckDB table `<dataset> <place>`, keeping one row per `_id`.

        A lookup can return a document that is already loaded, because MongoDB treats `_id`s such as 1 and 1.0 as equal.
        """
        if self._fill(f"more {place}", batches, lambda *_: None):
            more = self._relation(f"more {place}")
            clauses = f"WHERE _id NOT IN (SELECT _id FROM {more}) UNION ALL SELECT DISTINCT ON (_id) * FROM {more}"
            with duck.map_errors("read", self._scan.dataset.name):
                wrap_in_view(self._engine, f"{self._scan.dataset.name} {place}", clauses)

    def _fill(self, place: str, batches: Iterable[pa.RecordBatch], progress: Progress) -> int:
        return fill_table(self._engine, self._scan, place, batches, progress)

    def _relation(self, place: str) -> str:
        return quote_identifier(f"{self._scan.dataset.name} {place}")


def _ranges_of(records: Sequence[UnitRecord]) -> Sequence[tuple[datetime, datetime]]:
    return merge_ranges((record.unit.begin, record.unit.end) for record in records)


def typed_batches(scan: DatasetScan, batches: Iterable[RawBatch]) -> Iterator[pa.RecordBatch]:
    """Convert batches of BSON documents to Arrow record batches with the columns that `scan` requests."""
    names = [*arrow_schema(scan.columns).names]
    for batch in filter(len, batches):
        rows, _ = to_lake_batch(batch, scan.dataset)
        if MD5_COLUMN in names:
            hashes = [hashlib.md5(document, usedforsecurity=False).hexdigest() for document in batch.documents()]
            rows = rows.append_column(MD5_COLUMN, pa.array(hashes, pa.string()))
        yield rows.select([name for name in names if name != EXACT_COLUMN] + [EXACT_COLUMN])
