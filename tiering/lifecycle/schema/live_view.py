"""The view `live.<dataset>` and the function `live.<dataset>_within`, which show a database's hot and warm rows.

Each row appears once, even during a move: a row in the late partition or in a sealed late generation takes precedence
over an older one with its key. `_within(begin, end)` also skips the compressed units that start outside the range.

With `cold_rows: error`, both include a marker table, which has no rows and raises an error when it is scanned. It has
a partition for each cold range, so partition pruning spares the other queries (decision 42).
"""

from __future__ import annotations

import hashlib
import logging
from collections.abc import Sequence
from dataclasses import dataclass

from psycopg2 import sql
from psycopg2.extensions import connection as Connection

import tiering.sql
from tiering.lifecycle.schema.columns import ColumnLayout
from tiering.lifecycle.schema.defaults import UNKNOWN_REMEDY, describe_unknown_default
from tiering.lifecycle.schema.live_policies import (
    ViewFunctions,
    bypass_only_condition,
    column_definitions,
    hot_rows_query,
    visibility_condition,
)
from tiering.model import ColdRows, Column, Dataset
from tiering.model.table_time import between_parameters
from tiering.stores.opening import Stores
from tiering.stores.postgres import partitions
from tiering.stores.postgres.connection import execute, execute_format, fetch_value, identifier
from tiering.stores.postgres.enum_columns import END_HINT
from tiering.stores.postgres.row_security import RowSecurity, read_row_security
from tiering.stores.postgres.times import bound_literal
from tiering.stores.postgres.views import create_marker, drop_marker, marker_table, replace_view
from tiering.stores.warm.native import select_all

log = logging.getLogger(__name__)


@dataclass(frozen=True, slots=True)
class _ViewDefinition:
    """A view's definition, and that of its function. The comment ends with a digest of both."""

    rows: sql.Composable
    rows_within: sql.Composable
    helpers: ViewFunctions
    is_barrier: bool
    comment: str


def create_view(
    stores: Stores, connection: Connection, dataset: Dataset, layout: ColumnLayout, *, in_warm: bool
) -> None:
    """Create or update the view and its function, in the warm database or else in a separate hot one."""
    if layout.problems:
        # The hot and warm types are incompatible. Keep the existing view until that is fixed.
        log.warning("view not updated dataset=%s problems=%s", dataset.name, "; ".join(layout.problems))
        return
    _create_functions(connection)
    name, view = f"live.{dataset.name}", _define_view(stores, connection, dataset, layout.live, in_warm)
    is_guarded = dataset.cold_rows is ColdRows.ERROR
    # Replacing the view waits for all its readers, so do it only if the definition has changed.
    if partitions.read_comment(connection, name) != view.comment:
        if is_guarded:
            create_marker(connection, dataset, _time_type(dataset, layout.live), by_range=stores.is_one_database)
        # Checking a body applies row-level security, which our sessions turn into an error.
        execute(connection, "SET LOCAL check_function_bodies = off")
        view.helpers.create()
        replace_view(connection, name, view.rows, is_barrier=view.is_barrier)
        _replace_function(connection, f"{name}_within", view.rows_within, layout.live)
        execute_format(connection, "COMMENT ON VIEW {} IS {}", name, sql.Literal(view.comment))
        view.helpers.drop_outdated()
        if not (is_guarded and stores.is_one_database):
            drop_marker(connection, dataset.name)
    if is_guarded and stores.is_one_database:
        execute(connection, "SELECT tiering.mark_cold_ranges(%s)", (dataset.name,))


def suspend_view(connection: Connection, dataset: Dataset) -> None:
    """Until `create_view`, replace the view by one that keeps its grants, depends on no table or type, and raises."""
    name = f"live.{dataset.name}"
    columns = [sql.Identifier(column) for _, column, _, _ in partitions.numbered_columns(connection, name)]
    nulls = sql.SQL(", ").join(sql.SQL("NULL::text AS ") + column for column in columns)
    texts = map(sql.Literal, (f"{name} cannot be read during a migration", END_HINT))
    replace_view(connection, name, sql.SQL("SELECT {} WHERE live.deny({}, {})").format(nulls, *texts), is_barrier=False)
    execute_format(connection, "COMMENT ON VIEW {} IS NULL; DROP FUNCTION IF EXISTS {}", name, f"{name}_within")
    ViewFunctions(connection, dataset).drop_outdated()


def is_view_current(
    stores: Stores, connection: Connection, dataset: Dataset, layout: ColumnLayout, *, in_warm: bool
) -> bool:
    """Return whether `create_view` would leave the view as it is. Read-only."""
    comment = partitions.read_comment(connection, f"live.{dataset.name}")
    return comment == _define_view(stores, connection, dataset, layout.live, in_warm).comment


def describe_omitted_rows(dataset: Dataset, *, is_one_database: bool) -> str:
    """Say which rows a dataset's view leaves out."""
    rows = "cold rows that are not rehydrated" if is_one_database else "the rows of the other database and cold rows"
    if dataset.cold_rows is ColdRows.OMIT:
        return f"leaves out {rows}, without an error"
    return f"leaves out {rows}, so {'a query that reaches them' if is_one_database else 'every query'} fails"


def _define_view(
    stores: Stores, connection: Connection, dataset: Dataset, columns: Sequence[Column], in_warm: bool
) -> _ViewDefinition:
    has_hot, helpers = stores.is_one_database or not in_warm, ViewFunctions(connection, dataset)
    security = _row_security(stores, connection if has_hot else None, dataset)
    condition = (
        visibility_condition(helpers, security, columns) if has_hot else bypass_only_condition(dataset.name, security)
    )
    select_list = sql.SQL(", ").join(_select_with_warning(dataset, column) for column in columns)

    def build_select(within: bool) -> sql.Composed:
        parts: list[sql.Composable] = []
        newer_tables: list[sql.Composable] = []
        if has_hot:
            late, sealed = partitions.late_partition(connection, dataset), partitions.sealed_parent(dataset.name)
            parts.append(hot_rows_query(helpers, security, columns))
            newer_tables.append(sql.SQL("({})").format(parts[0]) if dataset.table else identifier(late))
            for table in (late, sealed) if dataset.parent else (sealed,):
                parts.append(_exclude_shadowed_rows(select_all(table, columns), newer_tables, dataset))
                newer_tables.append(identifier(table))
        if in_warm:
            parts += [
                _exclude_shadowed_rows(p, newer_tables, dataset)
                for p in stores.warm_tables.all_rows_selects(dataset, columns, within=within)
            ]
        if dataset.cold_rows is ColdRows.ERROR:
            # Last, so that readers lock it last, as moves do. With two databases no row may come before the error.
            position = len(parts) if stores.is_one_database else 0
            parts.insert(position, _marker_rows(dataset, columns, stores.is_one_database, within))
        union = sql.SQL(" UNION ALL ").join(parts)
        return sql.SQL("SELECT {} FROM ({}) {} WHERE {}").format(
            select_list, union, sql.Identifier(dataset.hot_table.partition(".")[2]), condition
        )

    all_rows, within = build_select(False), build_select(True)
    # A view stays bound to a retired column, although the same text now means its successor.
    later_ids = "".join(f" {column.field_id}" for column in columns if column.field_id > len(columns))
    digest = hashlib.sha256(((all_rows + within).as_string(connection) + later_ids).encode()).hexdigest()[:16]
    if stores.is_one_database:
        tiers = "hot and warm"
    elif in_warm:
        tiers = "warm"
    else:
        tiers = "hot"
    omissions = describe_omitted_rows(dataset, is_one_database=stores.is_one_database)
    comment = (
        f"The {tiers} rows of {dataset.name}. It {omissions}. `tiering query` reads every tier. Definition {digest}."
    )
    return _ViewDefinition(all_rows, within, helpers, security.is_enabled, comment)


def _row_security(stores: Stores, hot: Connection | None, dataset: Dataset) -> RowSecurity:
    if hot is not None:
        return read_row_security(hot, dataset)
    with stores.hot.transaction("read policies of", dataset.name) as connection:
        return read_row_security(connection, dataset)


def _exclude_shadowed_rows(
    select: sql.Composable, newer_tables: Sequence[sql.Composable], dataset: Dataset
) -> sql.Composable:
    if not newer_tables or dataset.append_only:
        return select
    same_key = sql.SQL(" AND ").join(sql.SQL("o.{0} = w.{0}").format(sql.Identifier(name)) for name in dataset.key)
    tests = [sql.SQL("NOT EXISTS (SELECT 1 FROM {} o WHERE {})").format(table, same_key) for table in newer_tables]
    return sql.SQL("SELECT * FROM ({}) w WHERE {}").format(select, sql.SQL(" AND ").join(tests))


def _select_with_warning(dataset: Dataset, column: Column) -> sql.Composable:
    """Select a column. If its older values are unknown, the first NULL among them evaluates a subquery that warns."""
    name = sql.Identifier(column.name)
    if column.unknown_until is None:
        return name
    until, texts = (
        bound_literal(dataset, column.unknown_until),
        (describe_unknown_default(dataset.name, column), UNKNOWN_REMEDY),
    )
    select = "CASE WHEN {0} IS NULL AND {1} < {2} AND (SELECT live.warn({3}, {4})) THEN {0} ELSE {0} END AS {0}"
    return sql.SQL(select).format(name, sql.Identifier(dataset.time_column), until, *map(sql.Literal, texts))


def _marker_rows(dataset: Dataset, columns: Sequence[Column], is_one_database: bool, within: bool) -> sql.Composed:
    """Select from the marker table. A scan evaluates its TABLESAMPLE argument before any row or filter."""
    name = dataset.name
    if is_one_database:
        message = f"this query of live.{name} reaches cold rows, which are in the lake"
        hint = (
            f"Limit {dataset.time_column} to a range without cold rows, run `tiering rehydrate {name}` for the range,"
        )
    else:
        message = f"live.{name} has only this database's rows, because the hot and warm tiers are in two databases"
        hint = f"Read {dataset.hot_table} for the hot rows (`tiering rehydrate` does not help here),"
    hint += " or use `tiering query`. SET tiering.cold_rows = omit accepts an incomplete answer."
    # Not a plain NULL, from which the planner would conclude that a filter on the column excludes the table.
    opaque_null = sql.SQL("CASE half WHEN 0 THEN NULL::{0} ELSE NULL::{0} END AS {1}")
    select_list = sql.SQL(", ").join(
        sql.SQL("at AS {}").format(sql.Identifier(c.name))
        if c.name == dataset.time_column and is_one_database
        else opaque_null.format(sql.SQL(c.pg_type), sql.Identifier(c.name))
        for c in columns
    )
    select = sql.SQL("SELECT {} FROM {} TABLESAMPLE SYSTEM (live.refuse_omission({}, {}))")
    rows = select.format(
        select_list,
        identifier(marker_table(dataset.name, by_range=is_one_database)),
        sql.Literal(message),
        sql.Literal(hint),
    )
    in_range = sql.SQL(f" WHERE {between_parameters(dataset, 'at', _time_type(dataset, columns))}")
    return rows + in_range if within and is_one_database else rows


def _time_type(dataset: Dataset, columns: Sequence[Column]) -> str:
    return next(column.pg_type for column in columns if column.name == dataset.time_column)


def _create_functions(connection: Connection) -> None:
    script = tiering.sql.read("live")
    digest = hashlib.sha256(script.encode()).hexdigest()[:16]
    if fetch_value(connection, "SELECT obj_description(to_regproc('live.check_policies'), 'pg_proc')") != digest:
        execute(connection, script)
        execute(connection, "COMMENT ON FUNCTION live.check_policies IS %s", (digest,))


def _replace_function(connection: Connection, name: str, rows: sql.Composable, columns: Sequence[Column]) -> None:
    """Create a SQL function of two timestamps that the planner inlines, as it does a view.

    The body is a string, so the catalog records no dependencies and the function never blocks an ALTER TABLE.
    """
    parameters = sql.SQL("{}(timestamptz, timestamptz)").format(identifier(name))
    execute_format(connection, "DROP FUNCTION IF EXISTS {}", parameters)
    create = sql.SQL("CREATE FUNCTION {} RETURNS TABLE ({}) LANGUAGE sql STABLE ROWS 100000 AS {}")
    execute(connection, create.format(parameters, column_definitions(columns), sql.Literal(rows.as_string(connection))))
