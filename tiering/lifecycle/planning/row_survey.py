"""Find which time ranges have rows in a table that is not partitioned by time, and count those rows.

With an index on the time column, the cost does not depend on the table's size.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Iterator, Mapping, Sequence
from dataclasses import replace

from psycopg2 import sql
from psycopg2.extensions import connection as Connection

from tiering.lifecycle.plan.grid import Bounds, UnitGrid
from tiering.model import Dataset, Residence, Tier, Transition, Unit
from tiering.model.table_time import time_axis, time_of
from tiering.stores.ledger.records import OPEN_STATES
from tiering.stores.opening import Stores
from tiering.stores.postgres import partitions, times
from tiering.stores.postgres.connection import fetch_value, identifier
from tiering.stores.postgres.hypertables.chunks import estimate_compressed_rows, list_chunks, measure_chunks
from tiering.stores.postgres.rows import catalog, links
from tiering.stores.postgres.rows.move_when import may_move_condition

COUNTED_MAX = 20_000
"""The number of rows up to which a time range is counted exactly. Larger ranges get PostgreSQL's estimate."""

ESTIMATED_MIN = 100
"""Estimates below this are replaced by a count, as the rows may have been loaded after the last ANALYZE."""


def movable_rows_condition(dataset: Dataset, unit: Unit) -> sql.Composed:
    """Return the SQL condition that selects the rows which a move of this time range takes out of the table.

    Run it inside `condition_settings`, because it includes the dataset's `move_when`.
    """
    return sql.SQL("{} AND {}").format(_due_rows_condition(dataset, unit), may_move_condition(dataset))


def _due_rows_condition(dataset: Dataset, unit: Unit) -> sql.Composed:
    return sql.SQL("{} AND {}").format(times.unit_condition(unit, dataset), _parent_left_condition(dataset, unit))


def _parent_left_condition(dataset: Dataset, unit: Unit) -> sql.Composable:
    """Return a SQL condition that is true once the parent rows of this time range have finished leaving the hot tier.

    Child rows must wait until then, because the parent rows may still be put back.
    """
    if not dataset.parent:
        return sql.SQL("true")
    sealed = identifier(partitions.sealed_parent(dataset.root.name))
    return sql.SQL("NOT EXISTS (SELECT FROM {} WHERE {})").format(sealed, times.unit_condition(unit, dataset.root))


def count_units(connection: Connection, dataset: Dataset, grid: UnitGrid) -> dict[Unit, int]:
    """Count the rows of a table that could be moved, by time range."""
    table = partitions.late_partition(connection, dataset)
    if dataset.parent and not partitions.relation_exists(connection, partitions.sealed_parent(dataset.root.name)):
        return {}
    if catalog.has_index(connection, table, [dataset.time_column]):
        units = _iter_units(connection, dataset, table, grid)
        return +Counter({unit: count_rows(connection, table, _due_rows_condition(dataset, unit)) for unit in units})
    counts = Counter[Unit]()
    for at, count in (
        partitions.late_counts(connection, dataset, grid.odd_edges)
        if partitions.relation_exists(connection, table)
        else ()
    ):
        counts[Unit(dataset.name, *grid.unit_at(at))] += count
    return counts


def recount_compressed_units(connection: Connection, dataset: Dataset, counts: Mapping[Unit, int]) -> dict[Unit, int]:
    """Correct a hypertable's estimated row counts for compressed chunks, whose times PostgreSQL cannot estimate."""
    estimated_units = [unit for unit, count in counts.items() if count >= COUNTED_MAX]
    chunks = list_chunks(connection, dataset) if estimated_units else []
    compressed_counts = Counter[Unit]()
    partial_units = set[Unit]()
    for chunk in chunks:
        units = [unit for unit in estimated_units if unit.begin < chunk.end and chunk.begin < unit.end]
        if units and chunk.batch_table:
            compressed_counts.update(dict.fromkeys(units, estimate_compressed_rows(connection, chunk) // len(units)))
        else:
            partial_units.update(units)
    new_counts = dict(counts)
    for unit, count in compressed_counts.items():
        new_counts[unit] = max(count, counts[unit] if unit in partial_units else COUNTED_MAX)
    return new_counts


def estimate_units(
    connection: Connection, dataset: Dataset, table: str, grid: UnitGrid, moved_ranges: Collection[Bounds]
) -> dict[Unit, int]:
    """Find a table's non-empty time ranges through its time index, and estimate their rows from statistics.

    Rows in ranges that have already been moved are counted instead.
    """
    counts = {}
    for unit in _iter_units(connection, dataset, table, grid):
        where = times.unit_condition(unit, dataset)
        counts[unit] = 0 if (unit.begin, unit.end) in moved_ranges else _estimate_rows(connection, table, where)
        if counts[unit] < ESTIMATED_MIN:
            counts[unit] = count_rows(connection, table, where)
    return counts


def count_rows(connection: Connection, table: str, where: sql.Composable) -> int:
    """Count the matching rows up to COUNTED_MAX, through an index if there is one, and estimate a higher number."""
    statement = sql.SQL("SET LOCAL enable_seqscan = off; SELECT count(*) FROM (SELECT FROM {} WHERE {} LIMIT {}) r")
    count: int = fetch_value(connection, statement.format(identifier(table), where, sql.Literal(COUNTED_MAX)))
    return max(count, _estimate_rows(connection, table, where)) if count == COUNTED_MAX else count


def count_undated_rows(connection: Connection, dataset: Dataset) -> int:
    """Count the rows in the hot table that are never moved, because they have no valid time.

    No index can find malformed keys that sort among valid ones. They are therefore counted only among the COUNTED_MAX
    lowest keys, where they accumulate as other rows are moved.
    """
    axis = time_axis(dataset)
    table = partitions.late_partition(connection, dataset)
    time = sql.Identifier(dataset.time_column)
    in_range = times.bounds_condition(dataset, time, *axis.dated_range)
    count = count_rows(connection, table, sql.SQL("(NOT ({}) OR {} IS NULL)").format(in_range, time))
    if is_well_formed := axis.well_formed_sql("value"):
        statement = sql.SQL(
            "SELECT count(*) FROM (SELECT {} FROM {} WHERE {} ORDER BY 1 LIMIT {}) lowest (value) WHERE NOT ({})"
        ).format(time, identifier(table), in_range, sql.Literal(COUNTED_MAX), sql.SQL(is_well_formed))
        count += fetch_value(connection, statement)
    return count


def _estimate_rows(connection: Connection, table: str, where: sql.Composable) -> int:
    statement = sql.SQL("EXPLAIN (FORMAT JSON) SELECT FROM {} WHERE {}").format(identifier(table), where)
    [query_plan] = fetch_value(connection, statement)
    return int(query_plan["Plan"]["Plan Rows"])


def without_tied_rows(
    stores: Stores, connection: Connection, dataset: Dataset, counts: Mapping[Unit, int]
) -> list[tuple[Unit, int]]:
    """Correct the row counts of already moved time ranges, by subtracting the rows that must stay hot because of
    foreign keys.
    """
    if not links.list_links(connection, dataset):
        return list(counts.items())
    moved_ranges = set(stores.ledger.unit_bounds(dataset.name))
    free_counts = dict(counts)
    for unit in (unit for unit in counts if (unit.begin, unit.end) in moved_ranges):
        where = times.unit_condition(unit, dataset)
        count_query = sql.SQL("SELECT count(*) FROM {} WHERE {}").format(identifier(dataset.table), where)
        tied_rows = links.find_linked_rows(connection, dataset, where).tied
        free_counts[unit] = fetch_value(connection, count_query) - len(tied_rows)
    return [(unit, count) for unit, count in free_counts.items() if count > 0]


def add_unsealed_rows(
    stores: Stores, dataset: Dataset, sealed: Sequence[Residence], counts: Sequence[tuple[Unit, int]]
) -> list[Residence]:
    """List a table's hot time ranges, adding up the rows in holding tables (`sealed`) and those still in the table
    itself.

    A range with an unfinished move is included even if it has no rows left.
    """
    with stores.hot.transaction("survey", dataset.name) as connection:
        table = partitions.late_partition(connection, dataset) if dataset.parent else dataset.table
        row_count = max(1, sum(count for _, count in counts))
        size = catalog.row_bytes(connection, dataset.table)
        if chunks := list_chunks(connection, dataset):  # compressed rows are in no file that has statistics of them
            size = measure_chunks(connection, chunks) / row_count
        elif size is None:
            size = partitions.size_bytes(connection, table) / row_count
    moves = stores.ledger.moves(dataset.name, OPEN_STATES)
    residences = {residence.unit.begin: residence for residence in sealed}
    for unit, count in (*((move.unit, 0) for move in moves if move.transition is Transition.HOT_TO_WARM), *counts):
        residence = residences.get(unit.begin, Residence(unit, Tier.HOT, table))
        total_bytes = residence.size_bytes + round(count * size)
        residences[unit.begin] = replace(residence, row_count=residence.row_count + count, size_bytes=total_bytes)
    return [residence for _, residence in sorted(residences.items())]


def _iter_units(connection: Connection, dataset: Dataset, table: str, grid: UnitGrid) -> Iterator[Unit]:
    """Yield each time range that has rows in the table, oldest first, with one index lookup per range."""
    oldest_query = sql.SQL(  # PostgreSQL has no min(uuid)
        """SET LOCAL enable_seqscan = off; SET LOCAL enable_bitmapscan = off;
           SELECT {} FROM {} WHERE {} ORDER BY 1 LIMIT 1"""
    )
    time = sql.Identifier(dataset.time_column)
    remaining_range = Unit(dataset.name, *times.DATED_RANGE)
    while True:
        where = times.unit_condition(remaining_range, dataset)
        at = time_of(dataset, fetch_value(connection, oldest_query.format(time, identifier(table), where)))
        if at is None:
            return
        unit = Unit(dataset.name, *grid.unit_at(at))
        yield unit
        remaining_range = Unit(dataset.name, unit.end, remaining_range.end)
