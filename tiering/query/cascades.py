"""Leave out the moved rows that refer to a deleted row, until a run has deleted them (`cascade` in the policy).

lifecycle/schema/live_cascades.py does the same for the views.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from dataclasses import replace
from datetime import datetime

from tiering import errors
from tiering.lifecycle.schema import read_layout, require_in_step
from tiering.model import Column, Dataset
from tiering.model.table_time import time_axis
from tiering.model.unfinished import Staleness, UnfinishedWork, WorkKind
from tiering.query import memory, summaries, tables
from tiering.query.engine import (
    INCOMING,
    BoundFilter,
    DatasetScan,
    Progress,
    duck_type,
    open_engine,
    quote_identifier,
    quote_literal,
)
from tiering.query.stores import duck
from tiering.query.tables import ScannedUnits, StatementSnapshot
from tiering.stores.opening import Stores
from tiering.stores.postgres.moved_keys.cascades import Cascade, list_cascades
from tiering.stores.postgres.rows.children import foreign_key
from tiering.stores.postgres.slices import has_plain_equality


def load_remaining_rows(
    engine: duck.Connection, stores: Stores, snapshot: StatementSnapshot, scan: DatasetScan, progress: Progress
) -> ScannedUnits:
    """Load a table's hot and warm rows into DuckDB, and say which moved rows its view must leave out.

    Raises:
        UnfinishedChange: Such rows exist, but their foreign key's column was dropped, or DuckDB compares it
            differently.
    """
    root = scan.dataset.root
    needs_all_rows = scan.is_piecewise or stores.is_reconciling or stores.tolerates(root, Staleness.CASCADE)
    open_work = require_in_step(stores, snapshot.warm, scan.planned_read)
    cascades = []
    if not needs_all_rows and any(work.kind is WorkKind.CASCADE for work in open_work):
        cascades = [c for c in list_cascades(snapshot.hot, root) if scan.overlaps(c.begin, c.end)]
    if not cascades:
        return tables.load_rows(engine, stores, snapshot, scan, progress)
    summaries.reset_table(engine, scan)  # it stays empty, because PostgreSQL would aggregate the deleted rows too
    scan, is_deleted = _add_test(engine, stores, snapshot, replace(scan, summary=None), cascades)
    units = tables.load_rows(engine, stores, snapshot, scan, progress)
    return replace(units, widened_scan=scan, is_deleted=is_deleted)


def _add_test(
    engine: duck.Connection, stores: Stores, snapshot: StatementSnapshot, scan: DatasetScan, cascades: Sequence[Cascade]
) -> tuple[DatasetScan, str]:
    """Return a DuckDB condition that the deleted rows meet, and a scan that also fetches the condition's columns."""
    dataset = scan.dataset
    live_columns = read_layout(stores, dataset).live
    if dataset.parent:
        link = foreign_key(snapshot.hot, dataset)
        columns = _require_comparable(dataset, {c.name: c for c in live_columns}, link.columns)
        parents = _fill_deleted_parents(engine, stores, snapshot, scan, link.referenced, cascades)
        test = f"({_list_names(columns)}) IN (FROM {parents})"
    else:
        by_id = {column.field_id: column for column in live_columns}
        columns = _require_comparable(dataset, by_id, {number for c in cascades for number in c.field_ids})
        test = _match_values(dataset, by_id, cascades)
    names = {dataset.time_column, *(column.name for column in columns)}
    added = [c for c in live_columns if c.name in names - {c.name for c in scan.columns}]
    scan = replace(scan, columns=(*scan.columns, *added), only_for_identity=scan.only_for_identity - names)
    require_in_step(stores, snapshot.warm, scan.planned_read)
    return scan, test


def _require_comparable[Key](dataset: Dataset, columns: Mapping[Key, Column], keys: Collection[Key]) -> list[Column]:
    if not all(key in columns and has_plain_equality(columns[key]) for key in keys):
        work = UnfinishedWork(WorkKind.CASCADE, dataset.root.name)
        raise errors.UnfinishedChange("read", dataset.name, work.cause, work.remedy)
    return [columns[key] for key in keys]


def _list_names(columns: Sequence[Column]) -> str:
    return ", ".join(quote_identifier(column.name) for column in columns)


def _match_values(dataset: Dataset, by_id: Mapping[int, Column], cascades: Sequence[Cascade]) -> str:
    groups: dict[tuple[str, datetime, datetime], list[str]] = {}
    for cascade in cascades:
        columns = [by_id[field_id] for field_id in cascade.field_ids]
        pairs = zip(columns, cascade.values, strict=True)
        values = ", ".join(f"{quote_literal(value)}::{duck_type(column)}" for column, value in pairs)
        groups.setdefault((_list_names(columns), cascade.begin, cascade.end), []).append(f"({values})")
    tests = []
    for (names, begin, end), rows in groups.items():
        in_span = time_axis(dataset).range_sql(quote_identifier(dataset.time_column), begin, end)
        tests.append(f"({in_span} AND ({names}) IN ({', '.join(rows)}))")
    return " OR ".join(tests)


def _fill_deleted_parents(
    engine: duck.Connection,
    stores: Stores,
    snapshot: StatementSnapshot,
    child_scan: DatasetScan,
    referenced: Sequence[str],
    cascades: Sequence[Cascade],
) -> str:
    """Create a table with the referenced columns of a child's deleted parent rows, and return its name."""
    child = child_scan.dataset
    assert child.parent is not None
    parent = child.parent
    live_columns = read_layout(stores, parent).live
    key_columns = _require_comparable(parent, {c.name: c for c in live_columns}, referenced)
    span = min(cascade.begin for cascade in cascades), max(cascade.end for cascade in cascades)
    bounds = [BoundFilter(parent.time_column, *pair) for pair in time_axis(parent).range_filters(*span)]
    bounds += [replace(b, column=parent.time_column) for b in child_scan.bounds if b.column == child.time_column]
    columns = tuple(c for c in live_columns if c.name in (*referenced, *parent.key))
    scan = type(child_scan)(parent, columns, tuple(bounds), wants_exact=False, now=child_scan.now)

    # The statement may read the parent too, and DuckDB's tables are named after their dataset.
    with open_engine(stores, memory.AUTO, 1) as parent_engine, duck.map_errors("read", parent.name):
        scan, is_deleted = _add_test(parent_engine, stores, snapshot, scan, cascades)
        units = tables.load_rows(parent_engine, stores, snapshot, scan, lambda *_: None)
        tables.add_cold_units(parent_engine, stores, scan, units, lambda *_: None)
        names = _list_names(key_columns)
        select = f"SELECT {names} FROM {quote_identifier(parent.name)} WHERE {is_deleted}"
        if not parent.parent:  # a row in the application's table refers to a new row with the deleted one's key
            select += f" EXCEPT SELECT {names} FROM {quote_identifier(f'{parent.name} late')}"
        keys = parent_engine.sql(select).to_arrow_table()

    table = quote_identifier(f"{child.name} deleted parents")
    values = ", ".join(f"{quote_identifier(column.name)}::{duck_type(column)}" for column in key_columns)
    with duck.map_errors("fill", table):
        engine.register(INCOMING, keys.__arrow_c_stream__())
        engine.execute(f"CREATE OR REPLACE TEMP TABLE {table} AS SELECT {values} FROM {quote_identifier(INCOMING)}")
        engine.unregister(INCOMING)
    return table
