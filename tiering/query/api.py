"""Run one SELECT across the hot, warm and cold tiers. Each dataset appears as one table without duplicates.

All PostgreSQL tables are read in one snapshot. If the warm tier and Tiering's metadata are in a second database, the
snapshot of that database is taken later. Rows that move between the two snapshots may therefore be read twice, but are
never missed. The duplicates are removed by key.

DuckDB runs the statement, and reads the Parquet files that the metadata lists. Hot and warm rows are decoded by
Tiering's own COPY decoder, because DuckDB's PostgreSQL scanner turns NaN into 0 and unbounded numerics into floats.

Some PostgreSQL values do not fit a Parquet column, for example a numeric NaN or an infinite date. Such a value is NULL
in its column, and its text is in the extra JSON column `_exact`. A query that meets one fails, unless it mentions
`_exact`. Types that Parquet lacks, such as jsonb, enums and arrays, are text, and DuckDB compares them as text. For
PostgreSQL's meaning of a statement, use auto/.

A query can read only the rows that were fetched for it, and writes nothing but DuckDB's temporary files.
"""

from __future__ import annotations

import logging
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import replace
from datetime import datetime, timedelta
from functools import cache
from typing import Any

import pyarrow as pa

from tiering import errors
from tiering.lifecycle import warn_of_stopped_work
from tiering.lifecycle.definitions import require_definition
from tiering.lifecycle.lake import require_objects_exist
from tiering.model.time_settings import TimeSettings
from tiering.query import memory
from tiering.query.collections import COLUMNS as ADOPTED_COLUMNS
from tiering.query.collections import fetch_collections, resolve_collections
from tiering.query.differences import find_time_differences, refuse_text_columns
from tiering.query.engine import DatasetScan, Progress, open_engine
from tiering.query.explain import PROFILE_PREFIX, ExplainMode, describe_plan, split_explain
from tiering.query.export.spool import ResultSpool
from tiering.query.fetching import fetch_scans
from tiering.query.listing import declare_datasets
from tiering.query.parsing import parse_select
from tiering.query.plan.references import is_describe, reads_catalog
from tiering.query.plan.syntax import find_dataset_needs, require_data_only
from tiering.query.plan.undefined import write_domain_checks
from tiering.query.scans import plan_scan
from tiering.query.sources import resolve_sources
from tiering.query.statement import prepare_statement, run_statement
from tiering.query.stores import duck
from tiering.stores.opening import Stores

log = logging.getLogger(__name__)

MEMORY_LIMIT = memory.AUTO
THREADS = 2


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
    is_ad_hoc: bool = False,
    spool: ResultSpool | None = None,
    is_piecewise: bool = False,
    times: TimeSettings | None = None,
    is_strict: bool = False,
    has_decimal_columns: bool = False,
    macros: str = "",
) -> pa.Table:
    """Run or EXPLAIN one SELECT over all storage tiers, and return the result as an Arrow table.

    The statement refers to each dataset as a table. Simple filters and aggregates are pushed down to the databases, and
    a search for the newest rows stops early. DuckDB evaluates everything else.

    Args:
        stores: The connections to the databases and buckets.
        statement: The SQL text.
        now: If given, the query is recorded in the access statistics at this time.
        progress: Called as rows are fetched.
        memory_limit: The amount of memory beyond which DuckDB spills to the scratch directory.
        threads: The number of DuckDB threads.
        may_use_replica: Whether hot rows may come from an up-to-date replica. Use this for long reads that no write
            depends on.
        warn: Called with each warning.
        timeout: How long the query may run.
        is_dry: Whether to only validate the statement, by running it on no rows.
        is_ad_hoc: Whether a user who has the database's credentials wrote the statement. Such a statement may read
            untiered tables.
        spool: If given, the rows are written to this temporary file instead of the returned table.
        is_piecewise: Whether to read in many short snapshots instead of one. A row that is updated or moved meanwhile
            may then be missed or seen twice. Outdated versions of rows are not removed either, which saves memory.
        times: The time zone and date style for the statement. The default time zone is UTC.
        is_strict: Whether to raise InexactTimes if DuckDB cannot apply `times`, and to fail for calls such as
            `sqrt(-1)` and for a table's columns that are stored as text. Use this for a user's SQL on collections.
        has_decimal_columns: Whether a `numeric` column that is stored as text is a DECIMAL instead. Use this for SQL
            that a user has written.
        macros: SQL that defines macros for the statement.

    Raises:
        BadQuery: The SQL is invalid or too large, is not a single SELECT, accesses files, hosts or settings, or meets a
            value of a table that DuckDB cannot hold.
        CorruptCopy: A Parquet file is damaged.
        InDeepArchive: Some files must first be restored from S3 deep archive. The restore was requested, and the error
            says when to retry.
        NotReconciled: Rows might be missing, because a database or bucket was restored or a Parquet file is missing.
        StoreUnavailable: A server is down, or rows moved between tiers during every attempt.
        TimedOut: The query ran for longer than `timeout`.
    """
    explain_mode, statement = split_explain(statement)
    warn = cache(warn)  # an unfinished conversion is noticed in two places
    with (
        open_engine(stores, memory_limit, threads) as engine,
        _diagnose_bad_objects(stores) as scans,
        _enforce_timeout(timeout, engine, progress) as progress,
        parse_select(engine, statement) as select,
    ):
        require_data_only(select)
        if is_strict:
            engine.execute(write_domain_checks())
        if macros:
            engine.execute(macros)
        sources = resolve_sources(stores, select, allows_untiered=is_ad_hoc)
        collections = resolve_collections(stores, select, sources)
        column_names = {}
        for name, source in sources.items():
            column_names[name] = [column.name for column in source.columns]
        needs = find_dataset_needs(select, column_names)
        if reads_catalog(select):
            declare_datasets(engine, stores, select, sources, warn, allows_untiered=is_ad_hoc)
            needs = [replace(need, columns=tuple(column_names[need.dataset])) for need in needs]
        needs_no_rows = is_dry or explain_mode is ExplainMode.PLAN or is_describe(select)
        time_zone = duck.choose_time_zone(engine, times) if times else "UTC"
        planned_scans = []
        for need in needs:
            source = sources[need.dataset]
            scan = replace(
                plan_scan(engine, source.dataset, select, need, source.columns, time_zone), now=now, warn=warn
            )
            if is_piecewise:
                scan = replace(scan, is_piecewise=True, summary=None, newest=None)
            planned_scans.append(scan)
            scans.append(scan.without_rows() if needs_no_rows else scan)
        prepared = prepare_statement(engine, statement, select, scans, dict.fromkeys(collections, ADOPTED_COLUMNS))
        prepared = replace(prepared, has_decimal_columns=has_decimal_columns, is_ad_hoc=is_ad_hoc)
        if is_strict:
            refuse_text_columns(scans)
        if times and is_strict:
            differences = find_time_differences(stores, select, scans, times, time_zone)
            prepared = replace(prepared, time_differences=differences)
        if explain_mode:
            prepared = prepared.explained(PROFILE_PREFIX if explain_mode is ExplainMode.ANALYZE else "EXPLAIN ")
        warn_of_stopped_work(stores, [] if needs_no_rows else [scan.dataset for scan in scans], warn)
        scans[:] = fetch_scans(engine, stores, scans, progress, may_use_replica)
        fetch_collections(engine, stores, select, collections, time_zone, progress, warn, needs_no_rows=needs_no_rows)
        duck.set_time_zone(engine, time_zone)
        duck.lock_down(engine)  # until here, only constants and plain conditions have been evaluated
        scan_needs = list(zip(scans, needs, strict=True))
        result = run_statement(engine, stores, prepared, scan_needs, warn, None if explain_mode else spool)
        if explain_mode:
            described_scans = planned_scans if needs_no_rows else scans
            result = describe_plan(stores, described_scans, result if explain_mode is ExplainMode.ANALYZE else None)
            if spool:
                spool.fill(result.to_batches())
        return result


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
    """Yield a DuckDB connection that has a view of one dataset's rows from all tiers.

    `scan` selects the rows and columns. The columns have the same types as in the Parquet files. If `is_fetched` is
    false, no rows are fetched and the caller must define the view. Raises the same errors as `query`.
    """
    require_definition(stores, scan.dataset)
    with open_engine(stores, memory_limit, threads) as engine, _diagnose_bad_objects(stores) as scans:
        scans.append(scan)
        if is_fetched:
            fetch_scans(engine, stores, [scan], lambda *_: None, may_use_replica)
        with duck.map_errors("read", scan.dataset.name):
            yield engine


@contextmanager
def _enforce_timeout(timeout: timedelta | None, engine: duck.Connection, progress: Progress) -> Iterator[Progress]:
    """Interrupt DuckDB and raise TimedOut if the `with` block runs for longer than `timeout`.

    Yield a wrapper of `progress` that raises after the deadline, which stops a fetch at its next batch.
    """
    if timeout is None:
        yield progress
        return
    error = errors.TimedOut(
        "query",
        "SQL",
        f"the query gave no answer within {timeout.total_seconds():.0f} s",
        "Select a shorter time range or fewer columns, or allow the query more time.",
    )
    expired = threading.Event()
    ended = threading.Event()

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
    """If the `with` block fails because a Parquet file on S3 is missing, name that file in the error.

    The caller must append its DatasetScans to the yielded list, so that the files they read can be checked.
    """
    scans: list[DatasetScan] = []
    try:
        yield scans
    except errors.StoreUnavailable as exc:
        for scan in scans if duck.is_missing_file(exc) else ():
            records = stores.ledger.units(scan.dataset.name, fingerprints=False)
            require_objects_exist(stores, [r for r in records if scan.overlaps(r.unit.begin, r.unit.end)])
        raise
