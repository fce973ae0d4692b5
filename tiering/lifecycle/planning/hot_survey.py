"""Find which time ranges have rows in a dataset's hot PostgreSQL table, and how many. This module only reads."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import replace
from datetime import datetime

from psycopg2.extensions import connection as Connection

from tiering import errors
from tiering.lifecycle.plan.grid import UnitGrid
from tiering.lifecycle.planning.row_survey import (
    add_unsealed_rows,
    count_units,
    estimate_units,
    recount_compressed_units,
    without_tied_rows,
)
from tiering.lifecycle.planning.table_search import read_estimate
from tiering.lifecycle.schema.dropped_tables import is_dropped
from tiering.model import Dataset, Form, Residence, Tier, Unit
from tiering.stores.ledger.survey import (
    estimate_row_counts,
    newest_row_time,
    tables_with_rows,
)
from tiering.stores.opening import Stores
from tiering.stores.postgres import partitions as tables
from tiering.stores.postgres.catalog_cache import cache_catalog
from tiering.stores.postgres.rows.catalog import moves_by_rows
from tiering.stores.postgres.time_survey import SMALL_BYTES_MAX, estimate_newest, find_large_table, read_row_counters

HotSurvey = tuple[list[Residence], list[tuple[Unit, int]], datetime | None]

PARTITIONS_AT_ONCE = 1000
"""How many partitions are examined per transaction. Each stays locked, and PostgreSQL only has a few thousand lock
slots.
"""


def survey_hot_table(stores: Stores, dataset: Dataset, *, is_routine: bool) -> HotSurvey:
    """Return a table's hot time ranges, the number of rows waiting outside their partitions by range, and the newest
    row's time.
    """
    if is_dropped(stores, dataset):
        return _survey_dropped_table(stores, dataset)
    with stores.hot.transaction("survey", dataset.name, read_only=True) as connection, cache_catalog(connection):
        parts = tables.list_hot_and_sealed(connection, dataset, with_sizes=True)
        is_by_rows = moves_by_rows(connection, dataset)
        estimate = read_estimate(stores, connection, dataset.root) if is_routine else None
        if estimate and not dataset.parent:
            grid = read_grid(stores, dataset, parts)
            counts = estimate.count_units(grid, set(stores.ledger.unit_bounds(dataset.name)))
        else:
            counts = _count_waiting_rows(stores, connection, dataset, parts, is_by_rows, is_routine)
        counts = recount_compressed_units(connection, dataset, counts) if is_by_rows else counts
        waiting_counts = list(counts.items())
        if is_by_rows and not dataset.move_when:  # otherwise waiting_survey.py discounts the tied rows
            waiting_counts = without_tied_rows(stores, connection, dataset, counts)
        if estimate:
            newest = estimate.newest
        else:
            newest = newest_row_time(connection, tables.late_partition(connection, dataset.root), dataset.root)
        owner_tables = (
            set(tables.child_tables(connection, dataset.table)) if dataset.table and not is_by_rows else set()
        )
    hot = _list_hot_units(stores, dataset, parts)
    # If the owner has created a moved unit's partition again, its rows are late rows.
    moved_ranges = set(stores.ledger.unit_bounds(dataset.name)) if owner_tables else set()
    waiting_counts += [
        (h.unit, h.row_count or 1)
        for h in hot
        if h.location in owner_tables and (h.unit.begin, h.unit.end) in moved_ranges
    ]
    read_newest = _estimate_newest_time if is_routine else newest_row_time
    for residence in reversed(hot):
        last_time = query_existing_tables(
            stores, [residence.location], lambda c, names: read_newest(c, names[0], dataset)
        )
        if last_time:
            newest = max(newest or last_time, last_time)
            break
    return add_unsealed_rows(stores, dataset, hot, waiting_counts) if is_by_rows else hot, waiting_counts, newest


def _survey_dropped_table(stores: Stores, dataset: Dataset) -> HotSurvey:
    """Survey the rows that were taken from a now dropped table and are still in the hot database."""
    grid = read_grid(stores, dataset)
    with stores.hot.transaction("survey", dataset.name, read_only=True) as connection, cache_catalog(connection):
        parts = tables.list_hot_and_sealed(connection, dataset, with_sizes=True)
        waiting_counts = count_late_rows(connection, dataset, grid) if dataset.parent else []
    sealed_units = _list_hot_units(stores, dataset, parts)
    waiting_counts += [(residence.unit, residence.row_count) for residence in sealed_units]  # late, if it had moved
    return sealed_units, waiting_counts, None


def _count_waiting_rows(
    stores: Stores,
    connection: Connection,
    dataset: Dataset,
    parts: Sequence[tables.Partition],
    is_by_rows: bool,
    is_routine: bool,
) -> dict[Unit, int]:
    """Count the rows of an unpartitioned table or of a default partition, by time range."""
    late = tables.late_partition(connection, dataset)
    large = find_large_table(connection, late, dataset) if is_routine and not dataset.parent else None
    if not (is_by_rows or large or tables.has_rows(connection, late)):
        return {}
    grid = read_grid(stores, dataset, parts)
    if large and large.has_btree and large.is_analyzed:
        return estimate_units(connection, dataset, late, grid, set(stores.ledger.unit_bounds(dataset.name)))
    if is_by_rows or large:
        return count_units(connection, dataset, grid)
    return dict(count_late_rows(connection, dataset, grid))


def _estimate_newest_time(connection: Connection, partition: str, dataset: Dataset) -> datetime | None:
    """Return the time of a partition's newest row, or of a slightly older one if finding it would take a scan."""
    estimate = estimate_newest(connection, partition, dataset)
    return estimate[0] if estimate else newest_row_time(connection, partition, dataset)


def read_grid(stores: Stores, dataset: Dataset, parts: Sequence[tables.Partition] | None = None) -> UnitGrid:
    """Read the boundaries of a dataset's existing time ranges. Pass its partitions as `parts` if they are already
    known.
    """
    if parts is None and dataset.form is Form.TABLE:
        with stores.hot.transaction("survey", dataset.name) as connection:
            parts = tables.list_hot_and_sealed(connection, dataset)
    # Hot first, ledger second: a unit that leaves the hot tier in between is found in the ledger.
    moved_ranges = stores.ledger.unit_bounds(dataset.name)
    grid = UnitGrid.of(dataset.unit, moved_ranges, [(p.begin, p.end) for p in parts or () if p.begin and p.end])
    return replace(grid, fills_gaps=bool(dataset.table))


def count_late_rows(connection: Connection, dataset: Dataset, grid: UnitGrid) -> list[tuple[Unit, int]]:
    """Count the rows in the hot table's default partition by time range, oldest first."""
    counts: dict[tuple[datetime, datetime], int] = {}
    for instant, count in tables.late_counts(connection, dataset, grid.odd_edges):
        bounds = grid.unit_at(instant)
        counts[bounds] = counts.get(bounds, 0) + count
    return [(Unit(dataset.name, begin, end), count) for (begin, end), count in sorted(counts.items())]


def _list_hot_units(stores: Stores, dataset: Dataset, parts: Sequence[tables.Partition]) -> list[Residence]:
    """List the hot partitions that contain rows, oldest first, with their estimated row counts."""
    names = [part.name for part in parts if part.is_bounded and part.size_bytes]
    filled_names = set[str]()
    for start in range(0, len(names), PARTITIONS_AT_ONCE):
        filled_names |= (
            query_existing_tables(stores, names[start : start + PARTITIONS_AT_ONCE], tables_with_rows) or set()
        )
    rows = {part.name: part.row_estimate for part in parts}
    unanalyzed_names = [
        name for name in names if name in filled_names and not rows[name]
    ]  # autovacuum has not analysed them yet
    if unanalyzed_names and sum(part.size_bytes for part in parts) > SMALL_BYTES_MAX:
        with stores.hot.transaction("survey", dataset.name, read_only=True) as connection:
            rows |= read_row_counters(connection, unanalyzed_names)
        unanalyzed_names = [name for name in unanalyzed_names if not rows[name]]
    for start in range(0, len(unanalyzed_names), PARTITIONS_AT_ONCE):
        rows |= (
            query_existing_tables(stores, unanalyzed_names[start : start + PARTITIONS_AT_ONCE], estimate_row_counts)
            or {}
        )
    residences = [
        Residence(Unit(dataset.name, p.begin, p.end), Tier.HOT, p.name, False, rows[p.name], p.size_bytes)
        for p in parts
        if p.begin and p.end and p.name in filled_names
    ]
    return sorted(residences, key=lambda residence: residence.unit.begin)


def query_existing_tables[T](stores: Stores, names: list[str], query: Callable[[Connection, list[str]], T]) -> T | None:
    """Run a query on some hot partitions, and retry without any that another process has moved since they were listed.

    The caller finds the moved partitions later, in Tiering's metadata. Using one snapshot would not help, because
    PostgreSQL resolves names against the latest catalog.
    """
    while names:
        try:
            with stores.hot.transaction("survey", names[0], read_only=True) as connection:
                return query(connection, names)
        except errors.NotFound:
            with stores.hot.transaction("survey", names[0], read_only=True) as connection:
                existing_names = tables.existing_relations(connection, names)
            if len(existing_names) == len(names):
                raise
            names = existing_names
    return None
