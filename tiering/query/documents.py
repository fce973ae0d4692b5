"""Fetch a MongoDB dataset's documents from all tiers, as rows for a SQL query.

If an `_id` exists in several tiers, the hot version takes precedence over the warm version, and the warm version over
the cold version. This holds even if the version that takes precedence does not match the query (see
document_sources.py).

Documents may be moved while they are read. This module therefore reads the hot tier first, then the list of moved time
ranges, then the warm tier, and then that list again. If the list has changed, the caller retries.

A document without a valid timestamp has a NULL time, so it matches no time filter.
"""

from __future__ import annotations

from collections.abc import Sequence
from datetime import datetime
from functools import partial

import pyarrow as pa

from tiering.errors import NotFound
from tiering.lifecycle.documents import find_departed, require_no_conflict, require_no_conflict_among, suggest_format
from tiering.lifecycle.lake import require_all_readable
from tiering.model import Tier
from tiering.policy.spans import EARLIEST, LATEST, merge_ranges, unit_bounds
from tiering.query.document_sources import DocumentSources, typed_batches
from tiering.query.document_values import require_fitting_values, require_no_collation
from tiering.query.document_versions import find_hidden_versions, hide_departed, hide_other_spellings
from tiering.query.engine import (
    DatasetScan,
    Progress,
    define_view,
    fill_superseded,
)
from tiering.query.lake import open_files
from tiering.query.staging import fill_table
from tiering.query.stores import duck
from tiering.stores.bson.batches import id_only_batch
from tiering.stores.bson.columns import ARRAYS_FOOTER, ID_COLUMN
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


def fetch(engine: duck.Connection, stores: Stores, scan: DatasetScan, progress: Progress) -> list[datetime]:
    """Load a dataset's hot and warm documents into DuckDB, and create a view of them and the Parquet files.

    Returns:
        The start of each warm or cold time range that was read.

    Raises:
        NotFound: Documents moved to another tier during the read. The caller should retry.
        DocumentConflict: A document that the query needs has two versions.
        PolicyError: The policy's `time_format` has changed since documents were moved.
        UncomparableValues: A field that the query uses has a value of another type than the policy declares, or is
            compared without the collection's collation.
    """
    dataset = scan.dataset
    require_no_collation(scan, partial(read_collation, stores.hot_documents, dataset.hot_collection))
    begin, end = _widen_to_units(scan)
    with stores.warm.transaction("query", dataset.name) as connection:
        position = audit_position(connection)
        conflict_count = read_conflict_count(connection, dataset.name)
    is_bounded = any(bound.column == dataset.time_column for bound in scan.bounds)
    sources = DocumentSources(engine, stores, scan, (begin, end) if is_bounded else None)
    sources.load_hot(progress)
    records = stores.ledger.units(dataset.name, fingerprints=False)
    moved_records = [
        r for r in records if r.tier in (Tier.WARM, Tier.COLD) and r.unit.end > begin and r.unit.begin < end
    ]
    departed = find_departed(stores, dataset, [record.unit for record in moved_records])
    sources.load_warm(moved_records, progress)
    fill_table(engine, scan, "hot", (), progress)
    fill_table(engine, scan, "warm", (), progress)
    cold = [record for record in moved_records if record.tier is Tier.COLD]
    _fill_superseded(engine, stores, scan, cold)  # before the check, because a merge clears these records
    _require_unmoved(stores, scan, records, position)
    if advice := suggest_format(stores, dataset, begin, end):
        time = dataset.time_column
        scan.warn(f"{dataset.name} has undated documents, which every condition on {time} leaves out. {advice}")
    if scan.now:
        require_all_readable(stores, cold, scan.now)
    files = _open_complete_files(engine, stores, scan, cold, progress)
    define_view(engine, scan, files)
    hidden_by_number = None
    if moved_records and not scan.is_piecewise:
        if sources.lacks_versions:
            sources.load_other_versions(moved_records, progress)
            _fill_superseded(engine, stores, scan, cold)  # a move may have retired a version before its lookup
            _require_unmoved(stores, scan, records, position)  # a merge may have taken a version before its lookup
        hidden_by_number = hide_other_spellings(engine, scan, files)
        hide_departed(engine, scan, files, departed)
        define_view(engine, scan, files)
    if records and dataset.late != "replace" and not scan.is_piecewise:
        if dataset.late == "refuse" or conflict_count:
            require_no_conflict(stores, dataset, sources.filter_affecting(moved_records))
        elif moved_records:
            _require_no_hidden_conflict(engine, stores, scan, files, hidden_by_number)
    require_fitting_values(engine, scan)
    progress("cold files", len(cold))
    return [record.unit.begin for record in moved_records]


def _require_unmoved(stores: Stores, scan: DatasetScan, records: Sequence[UnitRecord], position: int) -> None:
    name = scan.dataset.name
    with stores.warm.transaction("query", name) as connection:
        require_nothing_given_back(connection, name, position)
        if read_units(connection, name, fingerprints=False) != records:
            raise NotFound("query", name, "some documents were moved to another tier while being read")


def _require_no_hidden_conflict(
    engine: duck.Connection, stores: Stores, scan: DatasetScan, files: Sequence[str], hidden_by_number: pa.Table | None
) -> None:
    """Raise DocumentConflict if a warm or cold document in a query conflicts with a hot one that was loaded too."""
    hidden = pa.concat_tables(t for t in (find_hidden_versions(engine, scan, files), hidden_by_number) if t is not None)
    if hidden.num_rows:
        times = hidden["instant"].drop_null().to_pylist()
        ranges = merge_ranges({unit_bounds(at, scan.dataset.unit) for at in times})
        keys = {id_key(parse_id(text)) for text in hidden[ID_COLUMN].to_pylist()}
        require_no_conflict_among(stores, scan.dataset, keys, ranges)


def _open_complete_files(
    engine: duck.Connection, stores: Stores, scan: DatasetScan, cold: Sequence[UnitRecord], progress: Progress
) -> list[str]:
    """Return the Parquet files that have a column for every document field that the query needs.

    A file lacks a column if it was written before the field was added to the policy. Without ARRAYS_FOOTER, a nested
    field may be NULL although an array on its path has values. The documents of such files are decoded and
    loaded into the DuckDB table `<dataset> warm` instead.
    """
    files, _ = open_files(engine, stores, scan, cold)
    declared_names = {field.name for field in scan.dataset.fields}
    field_ids = [column.field_id for column in scan.columns if column.name in declared_names]
    if not (files and field_ids):
        return files
    with duck.map_errors("read", scan.dataset.name):
        statement = """SELECT file_name FROM parquet_schema($1) GROUP BY file_name
                       HAVING list_has_all(list(field_id), $2)"""
        complete_files = {file for (file,) in engine.execute(statement, [files, field_ids]).fetchall()}
        if any("." in field.path for field in scan.dataset.fields if field.name in scan.checked_fields):
            statement = "SELECT file_name FROM parquet_kv_metadata($1) WHERE key = encode($2)"
            complete_files &= {file for (file,) in engine.execute(statement, [files, *ARRAYS_FOOTER]).fetchall()}
    if complete_files.issuperset(files):
        return files
    from tiering.lifecycle.documents import read_file_batches  # deferred, as this is rarely needed

    older_records = [record for record in cold if record.location not in complete_files]  # also compacted ones
    batches = (batch for record in older_records for batch in read_file_batches(stores, scan.dataset, record))
    fill_table(engine, scan, "warm", typed_batches(scan, batches), progress)
    return [record.location for record in cold if record.location in complete_files]


def _fill_superseded(engine: duck.Connection, stores: Stores, scan: DatasetScan, cold: Sequence[UnitRecord]) -> None:
    """Load the `_id`s of replaced or deleted documents into DuckDB, so that the query skips their old copies."""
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
    """Return the query's time range, rounded outwards to the periods in which data is moved, such as months."""
    begin = EARLIEST
    end = LATEST
    for bound in scan.bounds:
        if bound.column == scan.dataset.time_column:
            if bound.operator in (">", ">=", "="):
                begin = max(begin, unit_bounds(min(bound.values), scan.dataset.unit)[0])
            if bound.operator in ("<", "<=", "="):
                end = min(end, unit_bounds(max(bound.values), scan.dataset.unit)[1])
    return begin, end
