"""Run one SELECT across the hot, warm and cold tiers. Each dataset is one table that contains each row exactly once.

The hot tier is read first, and then the ledger and the warm rows in one snapshot. A unit that moves in between is
therefore seen once or twice but never missed, and duplicates are removed by key from the older location. DuckDB reads
the lake files that the ledger lists in that snapshot. Hot and warm rows go through our own COPY decoder, because
DuckDB's PostgreSQL scanner turns NaN into 0 and unbounded numerics into floats.

A value that its typed column cannot hold (numeric NaN, ±infinity, year 294276) is NULL there and appears in `_exact`,
a JSON object that maps columns to PostgreSQL's text. That column is present only if the query names it; otherwise such
values cause a warning. Types that Parquet lacks, such as jsonb, enums and arrays, are returned as PostgreSQL's text,
and compared as PostgreSQL compares them (statement.py).

A query can read only the datasets (`duck.lock_down`), and writes nothing but DuckDB's spill files.
"""

from __future__ import annotations

import logging
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import replace
from datetime import UTC, datetime, timedelta
from typing import Any

import pyarrow as pa

from tiering import errors
from tiering.lifecycle.definitions.check import require_definition
from tiering.lifecycle.integrity import marks
from tiering.lifecycle.lake import readable
from tiering.model import Column
from tiering.model.table_time import epoch_number, is_epoch
from tiering.policy.kinds import row_datasets
from tiering.query.damage import explain_failure
from tiering.query.engine import BoundFilter, DatasetScan, Progress, open_engine
from tiering.query.kinds import scan_class_of
from tiering.query.plan.syntax import Node, find_dataset_needs, require_data_only, require_select
from tiering.query.scans import plan_scan
from tiering.query.statement import prepare_statement, run_statement
from tiering.query.stores import duck
from tiering.stores.opening import Stores

log = logging.getLogger(__name__)

MEMORY_LIMIT, THREADS = "512MB", 2

UNITS_HEATED_MAX = 100
"""A query that reads more units than this does not count as an access to any of them."""

ATTEMPTS = 6
"""How often a dataset is read before giving up. A query fails only if a unit moves during every attempt."""

_BEFORE_ANY_ROW = datetime(1000, 1, 1, tzinfo=UTC)


def query(
    stores: Stores,
    statement: str,
    *,
    now: datetime | None = None,
    progress: Progress = lambda *_: None,
    memory_limit: str = MEMORY_LIMIT,
    threads: int = THREADS,
    may_use_replica: bool = False,
    warn: Callable[[str], None] = log.warning,
    timeout: timedelta | None = None,
    is_dry: bool = False,
) -> pa.Table:
    """Run one SELECT in which each dataset is a table. Timestamps without a zone are UTC.

    If a dataset occurs once, WHERE conditions that compare a column with constants are pushed down to the stores, and
    simple aggregates to PostgreSQL (scans.py). Everything else is evaluated after fetching.

    With `now`, the query is recorded in the datasets' access counters at that time. Beyond `memory_limit`, DuckDB
    spills to the scratch directory. `may_use_replica` allows hot rows from a replica that has caught up; use it for
    long reads that no write depends on. `warn` is called with each reason why the result may differ from PostgreSQL's.
    `is_dry` checks the statement by running it on no rows.

    Raises:
        BadQuery: the SQL is invalid, is not a single SELECT, accesses files, hosts or settings, or applies
            an operation to a column that cannot give PostgreSQL's answer.
        CorruptCopy: a lake object is damaged.
        InDeepArchive: some rows must be restored first. The restore was requested, and the error says when to retry.
        NotReconciled: a store was restored and the answer could be short, or a unit's lake object is missing.
        StoreUnavailable: a server is down, or units moved during every attempt.
        TimedOut: the query ran for longer than `timeout`.
    """
    with (
        open_engine(stores, memory_limit, threads) as engine,
        _diagnose_bad_objects(stores) as scans,
        _enforce_timeout(timeout, engine, progress) as progress,
    ):
        select = require_select(duck.parse_sql(engine, statement))
        require_data_only(select)
        columns_of = _columns_of(stores, select)
        needs = find_dataset_needs(select, {name: [c.name for c in columns] for name, columns in columns_of.items()})
        for need in needs:
            dataset = stores.policies.dataset(need.dataset)
            assert dataset is not None, "it has columns"
            scan = plan_scan(engine, dataset, select, need, columns_of[need.dataset])
            earliest_time = epoch_number(scan.dataset, _BEFORE_ANY_ROW) if is_epoch(scan.dataset) else _BEFORE_ANY_ROW
            bounds = (BoundFilter(scan.dataset.time_column, "<", (earliest_time,)),) if is_dry else scan.bounds
            scans.append(replace(scan, bounds=bounds, now=now, warn=warn))
        prepared = prepare_statement(engine, stores, statement, select, scans)
        for scan in scans:
            _fetch_dataset(engine, stores, scan, progress, may_use_replica)
        duck.lock_down(engine)  # until here, only the statement's constants have been evaluated
        return run_statement(engine, stores, prepared, list(zip(scans, needs, strict=True)), warn)


@contextmanager
def open_stored_view(
    stores: Stores,
    scan: DatasetScan,
    *,
    is_fetched: bool = True,
    memory_limit: str = MEMORY_LIMIT,
    threads: int = THREADS,
    may_use_replica: bool = True,
) -> Iterator[Any]:
    """Open DuckDB with a view of the scan's rows in all tiers, as the lake stores them. Raises like `query`.

    Unless `is_fetched`, the caller defines the view.
    """
    require_definition(stores, scan.dataset)
    with open_engine(stores, memory_limit, threads) as engine, _diagnose_bad_objects(stores) as scans:
        scans.append(scan)
        if is_fetched:
            _fetch_dataset(engine, stores, scan, lambda *_: None, may_use_replica)
        with duck.map_errors("read", scan.dataset.name):
            yield engine


@contextmanager
def _enforce_timeout(timeout: timedelta | None, engine: Any, progress: Progress) -> Iterator[Progress]:
    """Interrupt DuckDB after `timeout`. Yield a `progress` that also ends a fetch at its next batch."""
    if timeout is None:
        yield progress
        return
    error = errors.TimedOut("query", "SQL", f"no answer within {timeout.total_seconds():.0f} s")
    expired, ended = threading.Event(), threading.Event()

    def watch_deadline() -> None:
        while not ended.wait(0.1 if expired.is_set() else timeout.total_seconds()):
            expired.set()
            engine.interrupt()  # it reaches only the statement that is running

    def report_progress(place: str, rows: int) -> None:
        if expired.is_set():
            raise error
        progress(place, rows)

    watcher = threading.Thread(target=watch_deadline, daemon=True)
    watcher.start()
    try:
        yield report_progress
    except errors.TieringError:
        if expired.is_set():
            raise error from None
        raise
    finally:
        ended.set()
        watcher.join()


@contextmanager
def _diagnose_bad_objects(stores: Stores) -> Iterator[list[DatasetScan]]:
    """Name the missing or damaged object behind an error of DuckDB. The caller lists its scans in the yielded list."""
    scans: list[DatasetScan] = []
    try:
        yield scans
    except errors.StoreUnavailable as exc:
        for scan in scans if "404" in exc.cause else ():
            records = stores.ledger.units(scan.dataset.name, fingerprints=False)
            readable.require_objects_exist(stores, [r for r in records if scan.overlaps(r.unit.begin, r.unit.end)])
        explain_failure(stores, scans, exc)
        raise
    except errors.PermanentError as exc:
        explain_failure(stores, scans, exc)
        raise


def _columns_of(stores: Stores, select: Node) -> dict[str, tuple[Column, ...]]:
    """Return the columns of each dataset in the query."""
    candidates = {dataset.name: [dataset.time_column] for dataset in row_datasets(stores.policies)}
    columns = {}
    for name in [need.dataset for need in find_dataset_needs(select, candidates)]:
        dataset = stores.policies.dataset(name)
        assert dataset is not None, "a candidate"
        require_definition(stores, dataset)
        columns[name] = scan_class_of(dataset).read_columns(stores, dataset, select)
    return columns


def _fetch_dataset(engine: Any, stores: Stores, scan: DatasetScan, progress: Progress, may_use_replica: bool) -> None:
    """Make a dataset's rows available as a view, and count the access."""
    marks.require_readable(stores, scan.dataset, scan.begin)
    begins = scan.fetch_from_replica(engine, stores, progress) if may_use_replica else None
    if begins is None:
        begins = _fetch_from_primary(engine, stores, scan, progress)
    if scan.now:
        stores.heat.touch(scan.dataset.name, scan.now, begins if len(begins) <= UNITS_HEATED_MAX else (), scan.symbols)


def _fetch_from_primary(engine: Any, stores: Stores, scan: DatasetScan, progress: Progress) -> list[datetime]:
    """Fetch a dataset's hot and warm rows and define its view. Retry if a unit moves meanwhile."""
    for attempt in range(1, ATTEMPTS + 1):
        try:
            return scan.fetch(engine, stores, progress)
        except errors.NotFound as exc:
            # A move has renamed a table that the snapshot listed, so fetch everything again.
            if attempt == ATTEMPTS:
                cause = f"units moved during each of {ATTEMPTS} attempts: {exc.cause}"
                raise errors.StoreUnavailable("query", scan.dataset.name, cause, "Try again.") from exc
            log.info("retrying dataset=%s cause=%s", scan.dataset.name, exc.cause)
    raise AssertionError("the last attempt returns or raises")
