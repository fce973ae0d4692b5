"""Estimate how a large table's rows are distributed over time, without scanning the table.

The estimates come from planner statistics, a few pages or a BRIN index. Functions run in the caller's read-only
transaction.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from datetime import datetime, timedelta

import psycopg2
from psycopg2 import sql
from psycopg2.extensions import connection as Connection

from tiering.model import Dataset
from tiering.model.table_time import on_clock, time_of
from tiering.stores.postgres import partitions, times
from tiering.stores.postgres.catalog_sql import TREE
from tiering.stores.postgres.connection import execute, fetch, fetch_value, identifier
from tiering.stores.postgres.rows import catalog

SMALL_BYTES_MAX = catalog.SMALL_BYTES_MAX
SMALL_PAGES_MAX = SMALL_BYTES_MAX // 8192
"""The size, 8 MB, up to which a table is read in full instead of estimated."""

TINY_PAGES_MAX = 2
LIVE_AGE_MAX = timedelta(minutes=1)
"""If a row at most this old has been found, the table is not searched further for a newer row."""

LAST_ROWS = 8
PAGE_ROWS_MAX = 291

EMPTY_TAIL_PAGES_MAX = 1024
"""The most empty pages to skip at the end of a table. PostgreSQL extends a busy table by up to 512 at a time."""

SAMPLE_PAGES = 32
BRIN_SECONDS_MAX = 30

_HEAPS = f"""{TREE}
    SELECT nspname || '.' || relname, pages, relfilenode, reltuples,
           reltuples > 0 AND pages <= 1.5 * relpages AND EXISTS (
               SELECT FROM pg_stats s WHERE (schemaname, tablename, s.attname) = (nspname, c.relname, %(column)s)
               OFFSET 0),
           relkind = 'r' AND NOT relhassubclass AND has_table_privilege(c.oid, 'SELECT'),
           pg_stat_get_tuples_inserted(c.oid), pg_stat_get_tuples_updated(c.oid) + pg_stat_get_tuples_deleted(c.oid),
           pg_stat_get_mod_since_analyze(c.oid) > 0
    FROM pg_class c JOIN pg_namespace n ON n.oid = relnamespace,
         coalesce(pg_relation_size(c.oid) / current_setting('block_size')::integer, 0) pages
    WHERE c.oid = ANY (ARRAY(TABLE tree)) AND relkind <> 'p' ORDER BY c.oid"""


@dataclass(frozen=True, slots=True)
class Heap:
    """The size and statistics of one physical table: an unpartitioned table, or one partition.

    Attributes:
        is_analyzed: Whether the time column has planner statistics from when the table was about its current size.
        is_plain: Whether Tiering can read the table by `ctid`, which it cannot for a hypertable or a foreign table.
        insert_count: The server's counter of rows inserted into the table.
        change_count: The server's counter of rows updated or deleted in the table.
        is_modified: Whether the table has been written to since its last ANALYZE.
    """

    name: str
    page_count: int
    file_number: int
    row_estimate: float
    is_analyzed: bool
    is_plain: bool
    insert_count: int
    change_count: int
    is_modified: bool


@dataclass(frozen=True, slots=True)
class LargeTable:
    """A table that is too large to scan routinely, with its partitions and the kinds of index on its time column."""

    name: str
    heaps: tuple[Heap, ...]
    has_btree: bool
    has_brin: bool

    @property
    def page_count(self) -> int:
        """The total number of pages in the table and its partitions."""
        return sum(heap.page_count for heap in self.heaps)

    @property
    def is_analyzed(self) -> bool:
        """Whether more than half of the table's pages are covered by statistics on the time column."""
        return 2 * sum(heap.page_count for heap in self.heaps if heap.is_analyzed) > self.page_count

    @property
    def is_unordered(self) -> bool:
        """Whether the table's times must be estimated, because no index returns its rows in time order."""
        return not self.has_btree and all(heap.is_plain for heap in self.heaps)


@dataclass(frozen=True, slots=True)
class HeapTimes:
    """The distribution of the valid times in one table or partition.

    It consists of an equal-height histogram, the row counts of the most common times, and the times of the last rows in
    the file.
    """

    bounds: Sequence[datetime]
    bucket_rows: float
    common: Mapping[datetime, float]
    last_times: Sequence[datetime]


@dataclass(frozen=True, slots=True)
class PeriodCount:
    """The number of matching rows in one hour or day, and the time of the newest of them.

    For the rows that have no valid time, `begin` and `newest` are None.
    """

    begin: datetime | None
    row_count: int
    newest: datetime | None


def find_large_table(
    connection: Connection, table: str, dataset: Dataset, small_pages_max: int = SMALL_PAGES_MAX
) -> LargeTable | None:
    """Describe a large table from the system catalog. Return None if the table is small or does not exist."""
    arguments = {"table": partitions.regclass(table), "column": dataset.time_column}
    if catalog.count_pages(connection, table) <= small_pages_max:
        return None
    heaps = tuple(Heap(*row) for row in fetch(connection, _HEAPS, arguments))
    has_btree = catalog.has_index(connection, table, [dataset.time_column])
    return LargeTable(table, heaps, has_btree, catalog.has_brin(connection, table, dataset.time_column))


def estimate_newest(connection: Connection, name: str, dataset: Dataset) -> tuple[datetime, LargeTable] | None:
    """Estimate the time of a table's newest row, or return None if the caller should query the table instead.

    For a large partitioned table, an estimate is used even if the newest partition is small, because reading that
    partition at every poll of the monitor would be costly. For a small table, an estimate is returned only if it is
    practically exact.
    """
    table = find_large_table(connection, name, dataset, TINY_PAGES_MAX)
    if table is None or not table.is_unordered:
        return None
    last_times: list[datetime] = []
    for heap in table.heaps:
        last_times += _read_page_times(connection, heap, dataset, last_rows_condition(connection, heap))
    now = on_clock(dataset, fetch_value(connection, "SELECT now()"))
    if last_times and abs(now - max(last_times)) <= LIVE_AGE_MAX:
        return max(last_times), table
    is_known = all(heap.is_analyzed and not heap.is_modified for heap in table.heaps)
    describe = _describe_heap
    if table.page_count <= SMALL_PAGES_MAX and not is_known:
        if not last_times or catalog.count_pages(connection, dataset.hot_table) <= SMALL_PAGES_MAX:
            return None
        describe = _read_statistics  # even outdated or missing ones: a sample would be most of the partition
    heap_times = [describe(connection, heap, dataset, last_times) for heap in table.heaps]
    return (newest, table) if (newest := newest_time(heap_times)) else None


def read_row_counters(connection: Connection, names: Sequence[str]) -> dict[str, int]:
    """Return each table's live row count from the server's statistics.

    A table is omitted if its count is below its number of pages, as happens after a crash.
    """
    statement = """SELECT name, row_count FROM unnest(%s::text[], %s::text[]) listed (name, quoted),
                          to_regclass(quoted) id, pg_stat_get_live_tuples(id) row_count
                   WHERE row_count >= pg_relation_size(id) / current_setting('block_size')::integer"""
    return dict(fetch(connection, statement, (list(names), list(map(partitions.regclass, names)))))


def read_times(connection: Connection, table: LargeTable, dataset: Dataset) -> list[HeapTimes]:
    """Return the time distribution of a table or of each of its partitions. Unanalysed partitions are sampled."""
    results = []
    for heap in table.heaps:
        last_times = _read_page_times(connection, heap, dataset, last_rows_condition(connection, heap))
        results.append(_describe_heap(connection, heap, dataset, last_times))
    return results


def _describe_heap(connection: Connection, heap: Heap, dataset: Dataset, last_times: list[datetime]) -> HeapTimes:
    describe = _read_statistics if heap.is_analyzed else _sample_times
    return describe(connection, heap, dataset, last_times)


def newest_time(heap_times: Sequence[HeapTimes]) -> datetime | None:
    """Return the newest time in the given statistics and samples, or None if they have none.

    This is an estimate, because a newer row may have been written into the middle of the table's file.
    """
    known_times: list[datetime] = []
    for heap in heap_times:
        known_times += [*heap.bounds, *heap.common, *heap.last_times]
    return max(known_times, default=None)


def last_rows_condition(connection: Connection, heap: Heap) -> sql.Composable:
    """Return an SQL condition that selects the last few rows in a table's file.

    The condition is `false` if the file ends with many empty pages.
    """
    execute(connection, "SET LOCAL enable_seqscan = off")
    # OFFSET 0 keeps it one TID range scan per candidate.
    statement = sql.SQL(
        """SELECT p.page, p.item FROM (SELECT {} OFFSET 0) p (page, item) WHERE EXISTS (
               SELECT FROM {} t WHERE t.ctid >= concat('(', p.page, ',', p.item, ')')::tid
                                  AND t.ctid < concat('(', p.page + 1, ',0)')::tid OFFSET 0) LIMIT 1"""
    )
    lowest_page = max(0, heap.page_count - EMPTY_TAIL_PAGES_MAX)
    pages = sql.SQL("generate_series({}, {}, -1), 0").format(sql.Literal(heap.page_count), sql.Literal(lowest_page))
    page = fetch_value(connection, statement.format(pages, identifier(heap.name)))
    if page is None:
        return sql.SQL("false")
    items = sql.SQL("{}, generate_series({}, 0, -1)").format(sql.Literal(page), sql.Literal(PAGE_ROWS_MAX))
    [(_, last_item)] = fetch(connection, statement.format(items, identifier(heap.name)))
    return pages_condition(page, page + 1, max(0, last_item + 1 - LAST_ROWS))


def pages_condition(begin: int, end: int, first_item: int = 0) -> sql.Composed:
    """Return an SQL condition on `ctid` that selects the rows in the pages from `begin` up to, but excluding, `end`."""
    return sql.SQL("ctid >= {}::tid AND ctid < {}::tid").format(
        sql.Literal(f"({begin},{first_item})"), sql.Literal(f"({end},0)")
    )


def has_row_since(connection: Connection, heap: Heap, dataset: Dataset, pages: sql.Composable, at: datetime) -> bool:
    """Return whether the pages selected by `pages` contain a row with a valid time at or after `at`."""
    execute(connection, "SET LOCAL enable_seqscan = off")
    statement = sql.SQL("SELECT FROM (SELECT {0} FROM {1} WHERE {2} OFFSET 0) page WHERE {0} >= {3} AND {4} LIMIT 1")
    time = sql.Identifier(dataset.time_column)
    bound = times.bound_literal(dataset, at)
    is_dated = times.dated_condition(dataset)
    return bool(fetch(connection, statement.format(time, identifier(heap.name), pages, bound, is_dated)))


def _read_page_times(connection: Connection, heap: Heap, dataset: Dataset, pages: sql.Composable) -> list[datetime]:
    statement = sql.SQL("SELECT {0} FROM (SELECT {0} FROM {1} WHERE {2} OFFSET 0) page WHERE {3}").format(
        sql.Identifier(dataset.time_column), identifier(heap.name), pages, times.dated_condition(dataset)
    )
    return [at for (value,) in fetch(connection, statement) if (at := time_of(dataset, value))]


def _sample_times(connection: Connection, heap: Heap, dataset: Dataset, last_times: list[datetime]) -> HeapTimes:
    pages = range(0, heap.page_count, max(1, heap.page_count // SAMPLE_PAGES))
    sample: list[datetime] = []
    for page in pages:
        sample += _read_page_times(connection, heap, dataset, pages_condition(page, page + 1))
    row_count = len(sample) * heap.page_count / max(1, len(pages))
    sample = sorted(sample + last_times)
    bucket_count = SAMPLE_PAGES // 2  # the rows of one page tend to have nearly the same time
    bounds = [sample[(len(sample) - 1) * number // bucket_count] for number in range(bucket_count + 1) if sample]
    return HeapTimes(bounds, row_count / bucket_count, {}, last_times)


def _read_statistics(connection: Connection, heap: Heap, dataset: Dataset, last_times: list[datetime]) -> HeapTimes:
    pg_types = {name: pg_type for name, pg_type, _ in partitions.described_columns(connection, heap.name)}
    statement = sql.SQL(
        """WITH stats AS (SELECT * FROM pg_stats WHERE (schemaname, tablename, attname) = {names} AND NOT inherited)
           SELECT * FROM (
               SELECT unnest(most_common_vals::text::{type}[]), unnest(most_common_freqs), true FROM stats
               UNION ALL
               SELECT unnest(histogram_bounds::text::{type}[]),
                      (1 - null_frac - (SELECT coalesce(sum(share), 0) FROM unnest(most_common_freqs) share))
                      / (cardinality(histogram_bounds) - 1), false FROM stats
           ) known ({time}, "share of rows", "is common") WHERE {dated} ORDER BY 1"""
    ).format(
        names=sql.Literal((*heap.name.split(".", 1), dataset.time_column)),
        type=sql.SQL(pg_types[dataset.time_column]),  # as format_type() has spelled it
        time=sql.Identifier(dataset.time_column),
        dated=times.dated_condition(dataset),
    )
    bounds = []
    bucket_rows = 0.0
    common = {}
    for value, share, is_common in fetch(connection, statement):
        at = time_of(dataset, value)
        if at and is_common:
            common[at] = share * heap.row_estimate
        elif at:
            bounds.append(at)
            bucket_rows = share * heap.row_estimate
    return HeapTimes(bounds, bucket_rows, common, last_times)


def outside_condition(dataset: Dataset, first: datetime, last: datetime) -> sql.Composed:
    """Return an SQL condition, usable with BRIN, for rows whose time is before `first`, after `last` or NULL."""
    return sql.SQL("({0} < {1} OR {0} > {2} OR {0} IS NULL)").format(
        sql.Identifier(dataset.time_column), times.bound_literal(dataset, first), times.bound_literal(dataset, last)
    )


def count_periods(
    connection: Connection, table: str, dataset: Dataset, edges: Sequence[datetime], where: sql.Composable
) -> list[PeriodCount]:
    """Count the rows that match `where` per hour or day. `edges` adds boundaries, as in `times.period_start`."""
    execute(connection, "SET LOCAL enable_seqscan = off; SET LOCAL max_parallel_workers_per_gather = 0")
    value = sql.Identifier(dataset.time_column)
    time = times.as_timestamptz(dataset, value)
    statement = sql.SQL(
        "SELECT CASE WHEN {0} THEN {1} END, count(*), max({2}) FILTER (WHERE {0}) FROM {3} WHERE {4} GROUP BY 1"
    ).format(times.dated_condition(dataset), times.period_start(value, dataset, edges), time, identifier(table), where)
    return [PeriodCount(*row) for row in fetch(connection, statement)]


def count_periods_by_brin(
    connection: Connection, table: LargeTable, dataset: Dataset, edges: Sequence[datetime], where: sql.Composable
) -> tuple[list[PeriodCount], int] | None:
    """Count the matching rows per hour or day using a BRIN index, and return the counts and the number of pages read.

    Returns None if the query takes longer than `BRIN_SECONDS_MAX`, because it would hold its snapshot for too long.
    """
    fetched_query = f"""{TREE} SELECT sum(pg_stat_get_xact_blocks_fetched(id))::bigint FROM tree
                        WHERE current_setting('track_counts')::boolean"""
    arguments = {"table": partitions.regclass(table.name)}
    fetched_before = fetch_value(connection, fetched_query, arguments)
    execute(connection, "SET LOCAL enable_indexscan = off; SAVEPOINT by_brin")
    execute(connection, "SET LOCAL statement_timeout = %s", (f"{BRIN_SECONDS_MAX}s",))
    try:
        periods = count_periods(connection, table.name, dataset, edges, where)
    except psycopg2.errors.QueryCanceled:
        execute(connection, "ROLLBACK TO SAVEPOINT by_brin")
        return None
    if fetched_before is None:
        return periods, table.page_count
    return periods, fetch_value(connection, fetched_query, arguments) - fetched_before
