"""Find out which columns and rows a statement needs, by letting PostgreSQL plan it against empty temporary tables."""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence
from contextlib import AbstractContextManager
from dataclasses import dataclass, replace

from tiering.lifecycle.schema import is_dropped, read_layout
from tiering.model import Dataset
from tiering.model.table_time import time_axis
from tiering.model.time_settings import TimeSettings
from tiering.policy import trading_names
from tiering.policy.kinds import row_datasets
from tiering.query.engine import BoundFilter
from tiering.query.kinds import TableScan, scan_class_of
from tiering.query.plan.syntax import BadQuery
from tiering.query.postgres.plan import Bounds, PlannedScan, enclose_bounds, find_scans, narrow_bounds
from tiering.query.postgres.stores.session import NeedsPrimaryKey, QuerySession, ResultColumn, open_session
from tiering.query.postgres.stores.temp_table import (
    TempColumn,
    TempTable,
    create_synonym,
    describe_columns,
    resolve_table,
)
from tiering.query.sources import list_removed_tables, require_all_bars
from tiering.stores.opening import Stores
from tiering.stores.postgres.partitions import column_template, sealed_parent


@dataclass(frozen=True, slots=True)
class TableNeed:
    """The columns and rows to load into one temporary table.

    `name` is the table's name in the statement. `table` contains only the columns that the statement uses.
    """

    name: str
    table: TempTable
    bounds: tuple[BoundFilter, ...]
    is_scanned_repeatedly: bool


@dataclass(frozen=True, slots=True)
class BoundStatement:
    """A statement that PostgreSQL has validated: its result columns, and the temporary tables to fill."""

    columns: Sequence[ResultColumn]
    needs: Sequence[TableNeed]


def open_statement_session(
    stores: Stores, times: TimeSettings, snapshot_id: str = ""
) -> AbstractContextManager[QuerySession]:
    """Open the PostgreSQL session for a user's statement, optionally in an exported snapshot."""
    return open_session(stores.hot, list_tiered_tables(stores), times, snapshot_id, list_removed_tables(stores))


def list_tiered_tables(stores: Stores) -> list[Dataset]:
    """List the datasets that are tiered PostgreSQL tables, which are the datasets that this engine can read."""
    return [dataset for dataset in row_datasets(stores.policies) if scan_class_of(dataset) is TableScan]


def define_tables(
    stores: Stores, session: QuerySession, statement: str, aliases: Mapping[str, Dataset]
) -> list[TempTable]:
    """Describe a temporary table for each dataset that a statement mentions, and for each of `aliases`.

    A dataset counts as mentioned if its name or its table's name occurs as a word in the statement.
    """
    by_name = {}
    for dataset in session.datasets:
        name = dataset.hot_table.partition(".")[2]
        if has_word(statement, name) and resolve_table(session.connection, name) == dataset.hot_table:
            by_name[name] = dataset
    hidden_tables = {}
    for dataset in (dataset for dataset in session.datasets if has_word(statement, dataset.name)):
        by_name[dataset.name] = dataset
        if dataset.name not in aliases and (other := resolve_table(session.connection, dataset.name)):
            hidden_tables[dataset.name] = None if other == dataset.hot_table else other
    trading_views = _find_trading_views(stores, session, statement)
    _name_untiered_datasets(stores, session, statement, {*by_name, *aliases})
    tables = []
    for name, dataset in {**trading_views, **by_name, **aliases}.items():
        columns = describe_columns(session.connection, dataset.hot_table)
        if not columns and is_dropped(stores, dataset):
            columns = _describe_dropped_table(stores, session, dataset)
        for inherited, source in dataset.inherited.items():
            if has_word(statement, inherited):
                root_columns = describe_columns(session.connection, column_template(session.connection, dataset.root))
                columns += [replace(column, name=inherited) for column in root_columns if column.name == source]
        if columns:
            time_name = trading_names.VIEW_TIME_COLUMN if name in trading_views else None
            tables.append(TempTable(session.connection, dataset, name, columns, time_name, hidden_tables.get(name)))
    return tables


def _find_trading_views(stores: Stores, session: QuerySession, statement: str) -> dict[str, Dataset]:
    """Find the names in a statement under which TradingAgents-CN's SQL reads a tiered table."""
    views = {}
    for view, name in trading_names.QUERY_VIEWS.items():
        dataset = stores.policies.dataset(name)
        is_mentioned = has_word(statement, view) and not stores.policies.dataset(view)
        if is_mentioned and dataset and dataset in session.datasets and not resolve_table(session.connection, view):
            require_all_bars(stores, view, dataset)
            views[view] = dataset
    return views


def _name_untiered_datasets(stores: Stores, session: QuerySession, statement: str, used_names: set[str]) -> None:
    """Let a statement read a table that never moves by its dataset's name, unless that name means something else."""
    connection = session.connection
    for dataset in stores.policies.datasets:
        if dataset.hot != "postgresql" or dataset.is_tiered or not has_word(statement, dataset.name):
            continue
        is_name_free = dataset.name not in used_names and not resolve_table(connection, dataset.name)
        if is_name_free and describe_columns(connection, dataset.hot_table):
            create_synonym(connection, dataset.name, dataset.hot_table)


def _describe_dropped_table(stores: Stores, session: QuerySession, dataset: Dataset) -> list[TempColumn]:
    """Return the columns that a table had when it was dropped, so that its moved rows can still be queried."""
    names = [column.name for column in read_layout(stores, dataset).live if column.name not in dataset.inherited]
    by_name = {column.name: column for column in describe_columns(session.connection, sealed_parent(dataset.name))}
    # A column is gone from our table too if its type was dropped.
    return [by_name.get(name, TempColumn(name, "text", "", is_bytewise=False)) for name in names]


def has_word(statement: str, word: str) -> bool:
    """Return whether a statement contains a word, in any case."""
    return re.search(rf"(?<!\w){re.escape(word)}(?!\w)", statement, re.IGNORECASE) is not None


def bind_columns(session: QuerySession, statement: str, tables: Sequence[TempTable]) -> list[ResultColumn]:
    """Create the empty temporary tables, bind a statement to them, and return its columns. Raises BadQuery."""
    for table in tables:
        table.create()
    renamed = [(table, table.dataset.time_column, table.time_name) for table in tables if table.time_name]
    for table, name, time_name in renamed:
        table.rename_column(name, time_name)
    try:
        columns = session.bind(statement)
    except NeedsPrimaryKey:  # only then, because a key slows the load, and may have been used again
        for table in tables:
            table.copy_primary_key()
        columns = session.bind(statement)
    for table, name, time_name in renamed:
        table.rename_column(time_name, name)
    for table in tables:
        if table.hidden_table and session.list_used_columns(table.relation):
            cause = (
                f"{table.name} could mean {table.hidden_table}, or the dataset with the table {table.dataset.hot_table}"
            )
            raise BadQuery("query", "SQL", cause, "Write the table's name with its schema.")
    return columns


def bind_statement(session: QuerySession, statement: str, tables: Sequence[TempTable]) -> BoundStatement:
    """Create the empty temporary tables, and ask PostgreSQL which of their columns and rows a statement needs.

    Raises BadQuery.
    """
    columns = bind_columns(session, statement, tables)
    renamed = {table.name: table.rename(f"tiering rows {number}") for number, table in enumerate(tables)}
    narrowed = {name: _keep_used_columns(session, table) for name, table in renamed.items()}
    with session.savepoint():
        for table in narrowed.values():
            if names := _list_filter_columns(table):
                table.create_index(names)
        plan = session.explain()
    needs = []
    for name, table in narrowed.items():
        if scans := list(find_scans(plan, table.name)):
            enclosing = enclose_bounds([_evaluate_bounds(session, table, scan) for scan in scans])
            bounds = tuple(BoundFilter(column, operator, values) for (column, operator), values in enclosing.items())
            needs.append(TableNeed(name, table, bounds, any(scan.is_repeated for scan in scans)))
    return BoundStatement(columns, needs)


def _keep_used_columns(session: QuerySession, table: TempTable) -> TempTable:
    numbers = session.list_used_columns(table.relation)
    if any(number < 0 for number in numbers):
        cause = f"the moved rows of {table.dataset.name} have no system columns, such as ctid and xmin"
        raise BadQuery("query", "SQL", cause, "Use the table's key to identify rows.")
    if session.has_regclass_of(table.name):
        cause = (
            f"the name {table.dataset.name} cannot be used as a regclass, because in this query it refers to a "
            "temporary table"
        )
        raise BadQuery("query", "SQL", cause, f"Write '{table.dataset.hot_table}' for the table with the hot rows.")
    return table if session.uses_whole_rows() else table.keep_columns(numbers)


def _list_filter_columns(table: TempTable) -> list[str]:
    """List the columns whose filters can safely be applied in every tier, with the time column first.

    These are the time column, and the columns whose values are equal only if their bytes are equal.
    """
    time = table.dataset.time_column
    names = [column.name for column in table.columns if column.name == time or column.is_bytewise]
    return sorted(names, key=lambda name: name != time)


def _list_time_operands(session: QuerySession, table: TempTable) -> list[str]:
    """Return SQL expressions for the lowest and highest value of the time column that could equal a filter's value.

    The expressions call the filter's value `element`. They allow for the session's time zone.
    """
    pg_type = next(column.pg_type for column in table.columns if column.name == table.dataset.time_column)
    if session.times.is_utc or not time_axis(table.dataset).is_native:
        return ["element"]
    if pg_type.endswith("with time zone"):
        return ["element::timestamptz"]  # a date means midnight in the session's time zone
    # If the column is compared with an instant, a change of the clocks puts its values in another order.
    margin = "CASE WHEN pg_typeof(element) = 'timestamptz'::regtype THEN interval '1 day' ELSE '0' END"
    return [f"element::timestamp - {margin}", f"element::timestamp + {margin}"]


def _evaluate_bounds(session: QuerySession, table: TempTable, scan: PlannedScan) -> Bounds:
    bounds: Bounds = {}
    for comparison in scan.comparisons:
        if comparison.column == table.dataset.time_column:
            axis = time_axis(table.dataset)
            operands = []
            for operand in _list_time_operands(session, table):
                operands += session.evaluate(comparison.array, axis.operand_sql(operand))
            for operator, limits in axis.comparison_filters(comparison.operator, operands):
                narrow_bounds(bounds, comparison.column, operator, limits)
        elif comparison.column in _list_filter_columns(table):
            values = tuple(session.evaluate(comparison.array, "to_json(element)"))
            operator = ">=" if comparison.operator == ">" else comparison.operator
            # The order of text depends on its collation.
            if values and None not in values and (operator == "=" or isinstance(values[0], int)):
                narrow_bounds(bounds, comparison.column, operator, values)
    return bounds
