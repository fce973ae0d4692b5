"""Fetch a document dataset's typed columns for a query. For each `_id`, hot wins over warm, and warm over cold.

The read order is hot tier, ledger, warm tier, and the ledger again; if a unit moved meanwhile, the caller retries. Time
bounds are widened to whole units. An undated document has a NULL time, which no time bound matches. A hot document
hides its old copy also if its own time is outside the bounds.
"""

from __future__ import annotations

import hashlib
from collections.abc import Iterable, Iterator, Sequence
from datetime import datetime
from itertools import chain

import pyarrow as pa
import pyarrow.compute as pc

from tiering.errors import NotFound
from tiering.lifecycle.documents import DatasetCollection, hot_collection, suggest_format, warm_collection
from tiering.lifecycle.lake import require_all_readable
from tiering.model import EXACT_COLUMN, Kind, Tier
from tiering.model.conflicts import conflict_warning
from tiering.policy.spans import EARLIEST, LATEST, merge_ranges, unit_bounds
from tiering.query.document_versions import find_hidden_versions, hide_other_spellings
from tiering.query.engine import (
    DatasetScan,
    Progress,
    define_view,
    fill_superseded,
    quote_identifier,
)
from tiering.query.lake import open_files
from tiering.query.staging import append_batches, fill_table
from tiering.query.stores import duck
from tiering.stores.arrow.types import arrow_schema
from tiering.stores.bson.batches import RawBatch, id_only_batch
from tiering.stores.bson.columns import ID_COLUMN, MD5_COLUMN
from tiering.stores.bson.id_texts import comparable_texts, is_among
from tiering.stores.bson.keys import id_key
from tiering.stores.bson.text import parse_id
from tiering.stores.bson.typed import to_lake_batch
from tiering.stores.ledger.audit import audit_position, require_nothing_given_back
from tiering.stores.ledger.conflicts import read_conflict_count
from tiering.stores.ledger.records import UnitRecord
from tiering.stores.ledger.superseded import list_superseded
from tiering.stores.ledger.units import read_units
from tiering.stores.mongo.versions import read_collation
from tiering.stores.opening import Stores

IDS_AT_ONCE = 10_000
LOOKUP_COST = 4
"""About how many `_id`s can be read in order in the time that it takes to look up one."""


def fetch(engine: duck.Connection, stores: Stores, scan: DatasetScan, progress: Progress) -> list[datetime]:
    """Load a dataset's hot and warm documents into DuckDB, and define its view over them and the lake files.

    Returns:
        The start of each warm or cold unit that was read.

    Raises:
        NotFound: a unit moved meanwhile; retry.
        PolicyError: units have moved with another `time_format`.
    """
    dataset = scan.dataset
    begin, end = _widen_to_units(scan)
    hot = hot_collection(stores, dataset)
    warm = warm_collection(stores, dataset)
    with stores.warm.transaction("query", dataset.name) as connection:
        position = audit_position(connection)
        conflict_count = read_conflict_count(connection, dataset.name)
    is_bounded = any(bound.column == dataset.time_column for bound in scan.bounds)
    hot_batches = _read_ranges(hot, [(begin, end)]) if is_bounded else hot.documents.read_matching(hot.collection, {})
    fill_table(engine, scan, "late", _typed_batches(scan, hot_batches), progress)
    records = stores.ledger.units(dataset.name, fingerprints=False)
    moved_records = [
        r for r in records if r.tier in (Tier.WARM, Tier.COLD) and r.unit.end > begin and r.unit.begin < end
    ]
    moved_units = [record.unit for record in moved_records]
    warm_batches = _read_ranges(warm, merge_ranges((unit.begin, unit.end) for unit in moved_units))
    if moved_units and not is_bounded:  # a warm document is undated if it was updated in place
        warm_batches = chain(warm_batches, warm.read_undated())
    fill_table(engine, scan, "sealed", _typed_batches(scan, warm_batches), progress)
    fill_table(engine, scan, "hot", (), progress)
    fill_table(engine, scan, "warm", (), progress)
    cold = [record for record in moved_records if record.tier is Tier.COLD]
    _fill_superseded(engine, stores, scan, cold)  # before the check, because a merge clears these records
    with stores.warm.transaction("query", dataset.name) as connection:
        require_nothing_given_back(connection, dataset.name, position)
        if read_units(connection, dataset.name, fingerprints=False) != records:
            raise NotFound("query", dataset.name, "units moved while being read")
    if advice := suggest_format(stores, dataset, begin, end):
        time = dataset.time_column
        scan.warn(f"{dataset.name} has undated documents, which every condition on {time} leaves out. {advice}")
    if scan.now:
        require_all_readable(stores, cold, scan.now)
    files = _open_complete_files(engine, stores, scan, cold, progress)
    define_view(engine, scan, files)
    if moved_units and is_bounded:
        moved_count = sum(record.row_count for record in moved_records)
        append_batches(
            engine,
            scan,
            "late",
            _typed_batches(scan, _read_hot_outside_bounds(engine, scan, hot, moved_count)),
            lambda *_: None,
        )
    if moved_units:
        hidden_by_number = hide_other_spellings(engine, scan, files)
        define_view(engine, scan, files)
        conflict_count = conflict_count or _count_conflicts(engine, stores, scan, files, hidden_by_number)
    if conflict_count and dataset.late != "replace":
        scan.warn(conflict_warning(dataset.name, conflict_count))
    _warn_of_collation(scan, hot)
    progress("cold files", len(cold))
    return [unit.begin for unit in moved_units]


def _count_conflicts(
    engine: duck.Connection, stores: Stores, scan: DatasetScan, files: Sequence[str], hidden_by_number: pa.Table | None
) -> int:
    """Count the scan's moved documents that are in conflict with the hot one that hides them."""
    if scan.dataset.late == "replace":
        return 0
    hidden = pa.concat_tables(t for t in (find_hidden_versions(engine, scan, files), hidden_by_number) if t is not None)
    if not hidden.num_rows:
        return 0
    from tiering.lifecycle.documents import ConflictFinder  # deferred, as this is rarely needed

    ranges = merge_ranges({unit_bounds(at, scan.dataset.unit) for at in hidden["instant"].drop_null().to_pylist()})
    keys = {id_key(parse_id(text)) for text in hidden[ID_COLUMN].to_pylist()}
    return len(ConflictFinder(stores, scan.dataset, ranges).conflicting_keys(keys))


def _warn_of_collation(scan: DatasetScan, hot: DatasetCollection) -> None:
    texts = {field.name for field in scan.dataset.fields if field.kind in (Kind.TEXT, Kind.EXACT_TEXT)}
    names = [column.name for column in scan.visible_columns if column.name in texts]
    if names and read_collation(hot.documents, hot.collection):
        scan.warn(
            f"{scan.dataset.name} has a default collation, which SQL does not apply to {', '.join(names)}. "
            "Compare with COLLATE, or use `access.read`."
        )


def _open_complete_files(
    engine: duck.Connection, stores: Stores, scan: DatasetScan, cold: Sequence[UnitRecord], progress: Progress
) -> list[str]:
    """Return the lake files that have the scan's fields. Load the documents of those from before one was declared."""
    files, _ = open_files(engine, stores, scan, cold)
    declared_names = {field.name for field in scan.dataset.fields}
    field_ids = [column.field_id for column in scan.columns if column.name in declared_names]
    if not (files and field_ids):
        return files
    with duck.map_errors("read", scan.dataset.name):
        statement = """SELECT file_name FROM parquet_schema($1) GROUP BY file_name
                       HAVING list_has_all(list(field_id), $2)"""
        complete_files = {file for (file,) in engine.execute(statement, [files, field_ids]).fetchall()}
    if complete_files.issuperset(files):
        return files
    from tiering.lifecycle.documents import read_file_batches  # deferred, as this is rarely needed

    older_records = [record for record in cold if record.location not in complete_files]  # also compacted ones
    batches = (batch for record in older_records for batch in read_file_batches(stores, scan.dataset, record))
    fill_table(engine, scan, "warm", _typed_batches(scan, batches), progress)
    return [record.location for record in cold if record.location in complete_files]


def _fill_superseded(engine: duck.Connection, stores: Stores, scan: DatasetScan, cold: Sequence[UnitRecord]) -> None:
    """Load the `_id`s of the lake's documents that are superseded or deleted."""
    with stores.warm.transaction("query", scan.dataset.name, read_only=True) as connection:
        superseded = list_superseded(connection, scan.dataset.name)
    keys_of: dict[datetime, list[bytes]] = {}
    for entry in superseded:
        keys_of.setdefault(entry.begin, []).append(entry.key)
    groups = []
    for unit in (record.unit for record in cold):
        if keys := keys_of.get(unit.begin):
            groups.append((to_lake_batch(id_only_batch(keys), scan.dataset)[0].column("_id"), unit.begin, unit.end))
    fill_superseded(engine, scan, groups)


def _widen_to_units(scan: DatasetScan) -> tuple[datetime, datetime]:
    """Return the query's time bounds, widened to unit boundaries."""
    begin = EARLIEST
    end = LATEST
    for bound in scan.bounds:
        if bound.column == scan.dataset.time_column:
            if bound.operator in (">", ">=", "="):
                begin = max(begin, unit_bounds(min(bound.values), scan.dataset.unit)[0])
            if bound.operator in ("<", "<=", "="):
                end = min(end, unit_bounds(max(bound.values), scan.dataset.unit)[1])
    return begin, end


def _read_ranges(place: DatasetCollection, ranges: Sequence[tuple[datetime, datetime]]) -> Iterator[RawBatch]:
    for begin, end in ranges:
        if begin < end:
            yield from place.documents.read(place.collection, place.time_field, begin, end)


def _read_hot_outside_bounds(
    engine: duck.Connection, scan: DatasetScan, hot: DatasetCollection, moved_count: int
) -> Iterator[RawBatch]:
    """Yield the hot documents outside the bounds that have an older version in the view, and possibly others.

    The work is that of the smaller side: either the `_id`s of all are read, or those of the view are looked up.
    """
    if hot.documents.estimated_count(hot.collection) <= LOOKUP_COST * moved_count:
        outside_filter = {"$nor": [hot.time_field.filter(*_widen_to_units(scan))]}
        yield from hot.documents.read_matching(hot.collection, outside_filter, fields=[ID_COLUMN])
        return
    name = scan.dataset.name
    with duck.map_errors("read", name):
        statement = (
            f"SELECT _id FROM {quote_identifier(name)} EXCEPT SELECT _id FROM {quote_identifier(f'{name} late')}"
        )
        older_ids = engine.execute(statement).to_arrow_table()
        late_ids = engine.execute(f"SELECT _id FROM {quote_identifier(f'{name} late')}").to_arrow_table()
    is_loaded = is_among(older_ids[0].combine_chunks(), comparable_texts(late_ids[0].combine_chunks()))
    older_ids = older_ids.filter(pc.invert(is_loaded))  # under another number type
    for batch in older_ids.to_batches(IDS_AT_ONCE):
        yield from hot.documents.find_batches(hot.collection, list(map(parse_id, batch[0].to_pylist())))


def _typed_batches(scan: DatasetScan, batches: Iterable[RawBatch]) -> Iterator[pa.RecordBatch]:
    names = [*arrow_schema(scan.columns).names]
    for batch in filter(len, batches):
        rows, _ = to_lake_batch(batch, scan.dataset)
        if MD5_COLUMN in names:
            hashes = [hashlib.md5(document, usedforsecurity=False).hexdigest() for document in batch.documents()]
            rows = rows.append_column(MD5_COLUMN, pa.array(hashes, pa.string()))
        yield rows.select([name for name in names if name != EXACT_COLUMN] + [EXACT_COLUMN])
