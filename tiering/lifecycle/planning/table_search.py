"""Find which time ranges have rows in a large table that has no B-tree index on its time column.

The move planner needs this information, but cannot afford a table scan for every plan. Recent ranges are estimated from
PostgreSQL's statistics. Old ranges come from the last *search*, a scan whose exact counts are saved. A run searches
again when the statistics show a due range that the last search did not find. Statistics can overlook a few isolated
rows, so a changed table is also searched as often as READ_SHARE_PER_HOUR allows.

A BRIN index makes a search cheap, but cannot replace the saved counts. Its summaries never shrink, so a page keeps
matching old times after its rows have been moved.
"""

from __future__ import annotations

import logging
from collections import Counter, defaultdict
from collections.abc import Collection, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from datetime import datetime, timedelta

from psycopg2 import sql
from psycopg2.extensions import connection as Connection

from tiering import errors
from tiering.lifecycle.plan.grid import Bounds, UnitGrid
from tiering.lifecycle.plan.row_estimates import hot_cutoff, spread_histogram
from tiering.model import Dataset, Unit
from tiering.model.table_time import describe_time_format
from tiering.stores.ledger import searches
from tiering.stores.ledger.audit import audit_position
from tiering.stores.ledger.searches import SearchRecord
from tiering.stores.opening import Stores
from tiering.stores.postgres import partitions, time_survey
from tiering.stores.postgres.time_survey import HeapTimes, LargeTable, PeriodCount
from tiering.stores.postgres.times import DATED_RANGE

log = logging.getLogger(__name__)

READ_SHARE_PER_HOUR = 0.005
"""The average fraction of a large table that may be scanned per hour to look for old rows.

A scan of the whole table is therefore repeated after eight days and eight hours.
"""

PIECE_PAGES = 16_384
"""The number of pages (128 MB) that a scan for old rows reads per transaction, if there is no useful index."""


@dataclass(frozen=True, slots=True)
class TableEstimate:
    """Estimates the rows per time range in a large table, from its statistics and the saved counts of its last scan.

    Attributes:
        record: The last scan's counts, without the ranges that have moved since. None if there is none or it is
            outdated.
    """

    dataset: Dataset
    table: LargeTable
    heap_times: Sequence[HeapTimes]
    record: SearchRecord | None
    is_outdated: bool

    @property
    def newest(self) -> datetime | None:
        """The newest time that a row is known to have had."""
        candidates = (time_survey.newest_time(self.heap_times), self.record.newest if self.record else None)
        return max(filter(None, candidates), default=None)

    def count_units(self, grid: UnitGrid, moved_ranges: Collection[Bounds]) -> dict[Unit, int]:
        """Estimate the number of rows in each time range, oldest first."""
        searched_before = self.record.before if self.record else DATED_RANGE[0]
        counts = Counter[Bounds]()
        for bounds, rows in self._spread_statistics(grid).items():
            if bounds[1] > searched_before and bounds not in moved_ranges:  # statistics outlast the rows
                counts[bounds] = max(1, round(rows))
        if self.record:
            for begin, count in self.record.row_counts.items():
                counts[grid.unit_at(begin)] += count
        for heap in self.heap_times:
            counts |= Counter(map(grid.unit_at, heap.last_times))
        return {Unit(self.dataset.name, *bounds): count for bounds, count in sorted(counts.items())}

    def _spread_statistics(self, grid: UnitGrid) -> dict[Bounds, float]:
        rows: dict[Bounds, float] = defaultdict(float)
        for heap in self.heap_times:
            if newest := time_survey.newest_time([heap]):
                for bounds, count in spread_histogram(heap.bounds, heap.bucket_rows, newest, grid).items():
                    rows[bounds] += count
            for at, count in heap.common.items():
                rows[grid.unit_at(at)] += count
        return rows


def read_estimate(stores: Stores, connection: Connection, dataset: Dataset) -> TableEstimate | None:
    """Estimate the rows per time range in an application's large unpartitioned table or default partition.

    Return None if the table is small or has a B-tree index on its time column. The default partitions that Tiering
    creates are always counted instead, because they only hold rows that the next run moves.
    """
    if not dataset.table or dataset.parent:
        return None
    table = time_survey.find_large_table(connection, partitions.late_partition(connection, dataset), dataset)
    if table is None or not table.is_unordered:
        return None
    heap_times = time_survey.read_times(connection, table, dataset)
    with stores.warm.transaction("survey", dataset.name, read_only=True) as ledger:
        record = searches.read_search(ledger, dataset.name)
        if record is None:
            return TableEstimate(dataset, table, heap_times, None, is_outdated=False)
        if record.signature != _signature(dataset, table) or searches.is_outdated(
            ledger, dataset.name, record.audit_id
        ):
            return TableEstimate(dataset, table, heap_times, None, is_outdated=True)
        taken_begins = searches.list_taken_units(ledger, dataset.name, record.audit_id)
    row_counts = {begin: count for begin, count in record.row_counts.items() if begin not in taken_begins}
    return TableEstimate(dataset, table, heap_times, replace(record, row_counts=row_counts), is_outdated=False)


def search_if_due(stores: Stores, estimate: TableEstimate, grid: UnitGrid, now: datetime, *, is_forced: bool) -> None:
    """Scan a large table for rows that are old enough to move, and save the counts, unless the last scan is still
    usable.
    """
    dataset = estimate.dataset
    moved_ranges = set(stores.ledger.unit_bounds(dataset.name))
    before, _ = grid.unit_at(max(DATED_RANGE[0], hot_cutoff(dataset, estimate.newest, now)))
    before = max([before, *(end for _, end in moved_ranges)])
    due_begins = {unit.begin for unit in estimate.count_units(grid, moved_ranges) if unit.end <= before}
    is_due = is_forced or _is_search_due(estimate, due_begins, before, now)
    if estimate.record and not is_due:
        return
    with stores.warm.transaction("search", dataset.name, read_only=True) as ledger:
        audit_id = audit_position(ledger)
    # Without a search, this record only starts the wait for the first one.
    record = SearchRecord(
        signature=_signature(dataset, estimate.table),
        at=now,
        audit_id=audit_id,
        write_count=_count_writes(estimate.table),
        read_share=1.0,
        before=DATED_RANGE[0],
        row_counts={},
    )
    if is_due:
        record = _search(stores, estimate, grid, replace(record, before=before))
    with stores.warm.transaction("search", dataset.name) as ledger:
        searches.put_search(ledger, dataset.name, record)


def _is_search_due(estimate: TableEstimate, due_begins: set[datetime], before: datetime, now: datetime) -> bool:
    record = estimate.record
    if record is None:
        return bool(due_begins) or estimate.is_outdated or estimate.table.has_brin
    if not due_begins <= record.row_counts.keys():
        return True
    # A count of zero proves nothing: a crash resets it, and `track_counts` may be off.
    if 0 < record.write_count == _count_writes(estimate.table) and before <= record.before:
        return False
    return abs(now - record.at) >= timedelta(hours=record.read_share / READ_SHARE_PER_HOUR)


def _search(stores: Stores, estimate: TableEstimate, grid: UnitGrid, record: SearchRecord) -> SearchRecord:
    """Scan a table, and fill in `record` with the counts of its old rows, its newest time, and the rows without a valid
    time.
    """
    table = estimate.table
    known_newest = time_survey.newest_time(estimate.heap_times) or DATED_RANGE[0]
    where = time_survey.outside_condition(estimate.dataset, record.before, known_newest)
    periods, read_pages = _count_periods(stores, estimate, grid.odd_edges, where)
    log.info("searched table=%s before=%s pages=%d of %d", table.name, record.before, read_pages, table.page_count)
    row_counts = Counter[datetime]()
    for period in periods:
        if period.begin and period.begin < record.before:
            row_counts[grid.unit_at(period.begin)[0]] += period.row_count
    return replace(
        record,
        read_share=min(1.0, read_pages / table.page_count),
        row_counts=dict(row_counts),
        newest=max((period.newest for period in periods if period.newest), default=None),
        undated_count=sum(period.row_count for period in periods if period.begin is None),
    )


def _count_periods(
    stores: Stores, estimate: TableEstimate, edges: Sequence[datetime], where: sql.Composable
) -> tuple[list[PeriodCount], int]:
    """Count matching rows per period, and return the counts with the number of pages read.

    A BRIN index is used if that is quick. Otherwise the table is read in short pieces.
    """
    table = estimate.table
    if table.has_brin:
        with stores.hot.transaction("search", table.name, read_only=True) as connection:
            if result := time_survey.count_periods_by_brin(connection, table, estimate.dataset, edges, where):
                return result
    totals: dict[datetime | None, PeriodCount] = {}
    for heap in table.heaps:
        for page in range(0, heap.page_count, PIECE_PAGES):
            # IS TRUE hides the condition from BRIN, which would read its matches once for each piece.
            piece = sql.SQL("{} AND {} IS TRUE").format(time_survey.pages_condition(page, page + PIECE_PAGES), where)
            with stores.hot.transaction("search", heap.name, read_only=True) as connection:
                periods = time_survey.count_periods(connection, heap.name, estimate.dataset, edges, piece)
            for period in periods:
                total = totals.get(period.begin, replace(period, row_count=0))
                newest = max(filter(None, (total.newest, period.newest)), default=None)
                totals[period.begin] = PeriodCount(period.begin, total.row_count + period.row_count, newest)
    return list(totals.values()), table.page_count


def confirm_time_reached(stores: Stores, dataset: Dataset, at: datetime) -> bool:
    """Return whether a hot table contains a row dated `at` or later.

    The check is needed only for tables whose newest time is estimated, so for other tables the result is always True.
    Looking at the table's physically last rows is usually enough. Otherwise the table is read in short pieces, up to
    the first such row.
    """
    with stores.hot.transaction("search", dataset.name, read_only=True) as connection:
        table = time_survey.find_large_table(connection, dataset.hot_table, dataset, time_survey.TINY_PAGES_MAX)
    if table is None or table.has_btree:
        return True
    heaps = [heap for heap in reversed(table.heaps) if heap.is_plain and heap.page_count]
    with suppress(errors.NotFound):  # a partition has moved meanwhile
        for heap in heaps:
            with stores.hot.transaction("search", heap.name, read_only=True) as connection:
                last_rows = time_survey.last_rows_condition(connection, heap)
                if time_survey.has_row_since(connection, heap, dataset, last_rows, at):
                    return True
            for page in reversed(range(0, heap.page_count, PIECE_PAGES)):
                piece = time_survey.pages_condition(page, page + PIECE_PAGES)
                with stores.hot.transaction("search", heap.name, read_only=True) as connection:
                    if time_survey.has_row_since(connection, heap, dataset, piece, at):
                        return True
    return not heaps


def _signature(dataset: Dataset, table: LargeTable) -> str:
    file_numbers = [heap.file_number for heap in table.heaps]
    return f"{dataset.time_column} {describe_time_format(dataset)} {dataset.unit} {file_numbers}"


def _count_writes(table: LargeTable) -> int:
    return sum(heap.insert_count + heap.change_count for heap in table.heaps)
