"""Fetch the rows that a query needs into DuckDB.

All PostgreSQL tables are read in one snapshot. Each MongoDB collection is read separately.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Sequence
from dataclasses import replace
from datetime import datetime
from functools import cache, partial
from itertools import pairwise
from operator import add

from tiering import errors
from tiering.lifecycle.integrity import require_reconciled_read
from tiering.lifecycle.schema import require_in_step, require_no_new_migration
from tiering.model.hints import RUN_AGAIN_HINT
from tiering.query import tables
from tiering.query.cutoffs import are_enough, count_newest_rows, cut_scan, list_cutoffs
from tiering.query.engine import DatasetScan, Progress, single_threaded
from tiering.query.kinds import TableScan
from tiering.query.replicas import open_replica
from tiering.query.stores import duck
from tiering.stores.opening import Stores
from tiering.stores.postgres.connection import NOT_INSTALLED

log = logging.getLogger(__name__)

UNITS_HEATED_MAX = 100
"""If a query reads more time ranges than this, the access statistics of the individual ranges are not updated."""

ATTEMPTS = 6
"""How many times a query tries to fetch its rows, if concurrent moves between tiers keep interrupting it."""

UnitBegins = dict[str, list[datetime]]
"""Maps each dataset's name to the start times of the time ranges that a query has read."""


def fetch_scans(
    engine: duck.Connection, stores: Stores, scans: Sequence[DatasetScan], progress: Progress, may_use_replica: bool
) -> list[DatasetScan]:
    """Fetch the rows that a query needs into one DuckDB view per dataset, and update the access statistics.

    Return the scans that were actually run. A scan for only the newest rows may have gained a time filter (cutoffs.py).
    """
    scans = [replace(scan, warn=cache(scan.warn)) for scan in scans]  # a repeated fetch would repeat its warnings
    fetch = partial(_fetch_once, engine, stores, progress=progress, may_use_replica=may_use_replica)
    candidates = [list_cutoffs(stores, scan, may_use_replica) for scan in scans]
    cutoffs = [times[0] if times else None for times in candidates]
    while True:
        # All tables are read again, because the answer must come from one snapshot.
        current = list(map(cut_scan, scans, cutoffs, strict=True))
        begins = fetch(current)
        short_counts = {}
        for position, (scan, cutoff) in enumerate(zip(scans, cutoffs, strict=True)):
            if cutoff and not are_enough(scan, counts := count_newest_rows(engine, scan, cutoff)):
                short_counts[position] = counts
        if not short_counts:
            break
        for position, counts in short_counts.items():
            cutoffs[position] = _search_cutoff(engine, fetch, scans[position], candidates[position], counts)
            candidates[position] = []  # if rows are deleted after the search, the next fetch reads everything
    for scan in current:
        if scan.dataset.is_tiered:
            count_access(stores, scan, begins[scan.dataset.name])
    return current


def _search_cutoff(
    engine: duck.Connection,
    fetch: Callable[[Sequence[DatasetScan]], object],
    scan: DatasetScan,
    candidates: Sequence[datetime],
    counts: Sequence[int],
) -> datetime | None:
    """Find how far back in time a query for the newest rows must read to get enough rows.

    Return the latest time in `candidates` that is far enough back, or None if there is none. `counts` are the row
    counts already found for `candidates[0]`.

    Each step reads only the rows between two candidates, so the search reads no row twice. At worst, the query costs
    about twice as much as reading everything at once.
    """
    for end, cutoff in pairwise(candidates):
        fetch([cut_scan(scan, cutoff, end)])
        counts = list(map(add, counts, count_newest_rows(engine, scan, cutoff, end), strict=False))
        if are_enough(scan, counts):
            return cutoff
    return None


def _fetch_once(
    engine: duck.Connection, stores: Stores, scans: Sequence[DatasetScan], progress: Progress, may_use_replica: bool
) -> UnitBegins:
    for scan in scans:
        if scan.dataset.is_tiered:
            require_reconciled_read(stores, scan.dataset, scan.begin)
    begins: UnitBegins = {}
    if table_scans := [scan for scan in scans if isinstance(scan, TableScan)]:
        if may_use_replica:
            begins = _fetch_from_replica(engine, stores, table_scans, progress)
        if not begins:
            begins = retry_after_moves(
                _list_names(table_scans), partial(_fetch_tables, engine, stores, table_scans, progress)
            )
    for scan in scans:
        if not isinstance(scan, TableScan):
            begins |= retry_after_moves(scan.dataset.name, partial(_fetch_documents, engine, stores, scan, progress))
    return begins


def count_access(stores: Stores, scan: DatasetScan, begins: Sequence[datetime]) -> None:
    """Record a read of a dataset in the access statistics.

    `begins` are the starts of the time ranges that were read.
    """
    if scan.now:
        stores.heat.touch(scan.dataset.name, scan.now, begins if len(begins) <= UNITS_HEATED_MAX else (), scan.symbols)


def _fetch_tables(
    engine: duck.Connection, stores: Stores, scans: Sequence[TableScan], progress: Progress
) -> UnitBegins:
    for scan in scans:
        if scan.dataset.is_tiered:
            require_no_new_migration(stores, scan.planned_read)
    with single_threaded(engine), tables.open_snapshot(stores, _list_names(scans)) as snapshot:
        units = {scan.dataset.name: scan.load_rows(engine, stores, snapshot, progress) for scan in scans}
    for scan in scans:  # the snapshot does not wait for the lake
        tables.add_cold_units(engine, stores, scan, units[scan.dataset.name], progress)
    return {name: scanned_units.begins for name, scanned_units in units.items()}


def _fetch_documents(engine: duck.Connection, stores: Stores, scan: DatasetScan, progress: Progress) -> UnitBegins:
    from tiering.query import documents  # imports MongoDB's driver

    # MongoDB is outside the ledger's snapshot, so a delete could begin or end during the read.
    require_finished_work(stores, scan)
    begins = documents.fetch(engine, stores, scan, progress)
    require_finished_work(stores, scan)
    return {scan.dataset.name: begins}


def require_finished_work(stores: Stores, scan: DatasetScan) -> None:
    """Fail if an unfinished delete or undo has changed only some of the documents that a scan needs."""
    with stores.warm.transaction("query", scan.dataset.name, read_only=True) as ledger:
        require_in_step(stores, ledger, scan.planned_read)


def _fetch_from_replica(
    engine: duck.Connection, stores: Stores, scans: Sequence[TableScan], progress: Progress
) -> UnitBegins:
    """Fetch tables, reading their hot rows from a replica. Return an empty dict if the primary must be used."""
    if any(scan.dataset.append_only for scan in scans):
        return {}  # without a key, a row that moves between two snapshots would count twice
    with open_replica(stores) as on_replica:
        if on_replica is None:
            return {}
        try:
            return _fetch_tables(engine, on_replica, scans, progress)
        except errors.InDeepArchive:
            raise
        except errors.TieringError as exc:  # the replica stopped, or WAL replay conflicted with the read
            log.info("falling back to the primary dataset=%s cause=%s", _list_names(scans), exc.cause)
            return {}


def retry_after_moves[T](subject: str, fetch: Callable[[], T]) -> T:
    """Call `fetch`, and retry if it raises NotFound because rows moved to another tier during the read.

    Raises StoreUnavailable after ATTEMPTS failed calls.
    """
    for attempt in range(1, ATTEMPTS + 1):
        try:
            return fetch()
        except errors.NotFound as exc:
            if exc.summary == NOT_INSTALLED:
                raise
            # A move has renamed a table that the snapshot listed, so fetch everything again.
            if attempt == ATTEMPTS:
                cause = f"data was moved between tiers during each of {ATTEMPTS} attempts to read it: {exc.cause}"
                raise errors.StoreUnavailable("query", subject, cause, RUN_AGAIN_HINT) from exc
            log.info("retrying dataset=%s cause=%s", subject, exc.cause)
    raise AssertionError("the last attempt returns or raises")


def _list_names(scans: Sequence[DatasetScan]) -> str:
    return ", ".join(scan.dataset.name for scan in scans)
