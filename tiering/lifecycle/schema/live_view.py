"""Create the view `live.<dataset>` and the function `live.<dataset>_within`, which return hot and warm rows together.

Each row appears once, even during a move, because a newly written row hides an older one with the same key. The
function `_within(begin, end)` also skips compressed data that starts outside the period.

The setting `cold_rows` decides what happens if a query reaches rows that are on S3.

With `cold_rows: error`, the view and the function include a *marker table*, an empty table that raises an error when it
is scanned. The marker table has a partition for each time range on S3. Because of partition pruning, only queries that
reach those ranges fail (decision 42).

With `cold_rows: read`, the view reads the rows from S3 instead, and a *history view* returns the same rows under the
table's name. The function still uses the marker table, because it runs with its caller's privileges, and the caller
cannot log in to the service that reads S3.
"""

from __future__ import annotations

import hashlib
import logging
from collections.abc import Sequence
from dataclasses import dataclass

from psycopg2 import sql
from psycopg2.extensions import connection as Connection

import tiering.sql
from tiering.lifecycle.schema import late_keys, live_cascades, live_columns, live_staleness
from tiering.lifecycle.schema.columns import ColumnLayout
from tiering.lifecycle.schema.live_policies import (
    POLICY_REMEDY,
    ViewFunctions,
    bypass_only_condition,
    column_definitions,
    find_refused_policies,
    hot_regclass,
    hot_rows_query,
    policy_checks,
    privilege_condition,
    visibility_condition,
)
from tiering.model import ColdRows, Column, Dataset
from tiering.model.table_time import time_axis
from tiering.model.time_axis import CalendarAxis
from tiering.stores.opening import Stores
from tiering.stores.postgres import history_views, partitions, slices
from tiering.stores.postgres.connection import execute, execute_format, fetch_value, identifier
from tiering.stores.postgres.enum_columns import END_HINT
from tiering.stores.postgres.lake_server import create_token_table, ensure_server, ensure_token
from tiering.stores.postgres.row_security import RowSecurity, read_row_security
from tiering.stores.postgres.rows.children import columns_equal
from tiering.stores.postgres.views import (
    become_role,
    create_marker,
    disable_view,
    drop_marker,
    marker_table,
    read_collated_columns,
    read_collations,
    read_owner,
    replace_view,
)
from tiering.stores.warm.native import select_all

log = logging.getLogger(__name__)

_CHECKED_SELECT = """SELECT {values} FROM (SELECT * FROM ({union}) tiers WHERE (SELECT {checks})) {table}
                     WHERE EXISTS (SELECT WHERE {table}.{time} IS NULL OR true) AND {is_visible}"""
"""The template of a view's SELECT. Its checks are a subquery, so they run once, not per partition or row.

From PostgreSQL 16 on, the planner moves a view's WHERE into an enclosing LEFT JOIN, where it runs only if a row
matches. It never moves a WHERE out of a semijoin (`remove_useless_results_recurse`). The EXISTS forms such a semijoin,
and does not appear in the final plan.
"""


@dataclass(frozen=True, slots=True)
class _ViewDefinition:
    """The SQL of a live view, its `_within` function and its history view. `comment` ends with a hash of it."""

    columns: Sequence[Column]
    rows: sql.Composable
    rows_within: sql.Composable
    history_rows: sql.Composable | None
    helpers: ViewFunctions
    is_barrier: bool
    comment: str
    refusals: list[str]


def create_view(
    stores: Stores, connection: Connection, dataset: Dataset, layout: ColumnLayout, *, in_warm: bool
) -> None:
    """Create or update the view `live.<dataset>` and its `_within` function, in the warm or a separate hot database."""
    if layout.problems:
        # The hot and warm types are incompatible. Keep the existing view until that is fixed.
        log.warning("The view of %s was not updated: %s", dataset.name, "; ".join(layout.problems))
        return
    _create_functions(connection)
    view = _define_view(stores, connection, dataset, layout, in_warm)
    for cause in view.refusals:
        log.warning("the views of %s refuse some roles: %s. %s", dataset.name, cause, POLICY_REMEDY)
    if dataset.cold_rows is ColdRows.READ:
        owner = read_owner(connection, f"live.{dataset.name}")
        slices.require_extension(connection, dataset.name, owner)
        become_role(connection, owner)  # a view logs in with its owner's user mapping
        ensure_server(connection, stores.lake_endpoint)
    # Replacing the view waits for all its readers, so do it only if the definition has changed.
    if not _is_installed(connection, dataset, view):
        _replace_views(stores, connection, dataset, view)
    if dataset.cold_rows is not ColdRows.OMIT and stores.is_one_database:
        execute(connection, "SELECT tiering.mark_cold_ranges(%s)", (dataset.name,))
    if dataset.cold_rows is ColdRows.READ:
        ensure_token(connection, dataset.name)
        slices.update_slices(connection, dataset.name)
        history_views.reset_grants(connection, dataset)


def _is_installed(connection: Connection, dataset: Dataset, view: _ViewDefinition) -> bool:
    if partitions.read_comment(connection, f"live.{dataset.name}") != view.comment:
        return False
    if dataset.cold_rows is ColdRows.READ:
        return history_views.list_views(connection, dataset.name) == [history_views.view_name(dataset)]
    return True


def _replace_views(stores: Stores, connection: Connection, dataset: Dataset, view: _ViewDefinition) -> None:
    columns = view.columns
    name = f"live.{dataset.name}"
    has_marker = dataset.cold_rows is not ColdRows.OMIT
    if dataset.cold_rows is ColdRows.READ:
        release_tables(connection, dataset)
        slices.create_cold_table(connection, dataset, columns)
        create_token_table(connection, dataset.name, is_secured=view.is_barrier)
    if has_marker:
        create_marker(connection, dataset, _marker_type(dataset, columns), by_range=stores.is_one_database)
    # Checking a body applies row-level security, which our sessions turn into an error.
    execute(connection, "SET LOCAL check_function_bodies = off")
    view.helpers.create()
    replace_view(connection, name, view.rows, is_barrier=view.is_barrier)
    _replace_function(connection, dataset, view.rows_within, columns)
    execute_format(connection, "COMMENT ON VIEW {} IS {}", name, sql.Literal(view.comment))
    if view.history_rows is not None:
        history_views.create_view(connection, dataset, view.history_rows, is_barrier=view.is_barrier)
        history_views.drop_views(connection, dataset.name, keep=history_views.view_name(dataset))
    else:
        history_views.drop_views(connection, dataset.name)
        slices.drop_cold_table(connection, dataset.name)
        slices.drop_unused_schema(connection)
    view.helpers.drop_outdated()
    if not (has_marker and stores.is_one_database):
        drop_marker(connection, dataset.name)


def release_tables(connection: Connection, dataset: Dataset) -> None:
    """Replace a dataset's views with placeholders that depend on no table, so that the tables can be altered or
    dropped.

    The placeholders keep the grants, and raise an error until `create_view` runs again.
    """
    hint = f"Run `tiering install`. If a column has a new type, also run `tiering convert {dataset.name}`."
    _disable_views(connection, dataset, "is out of date", hint, keeps_types=True)


def close_views(connection: Connection, dataset: Dataset) -> None:
    """Make a dataset's views raise an error, because the hot table was dropped or replaced.

    It is then unknown which table the moved rows belong to.
    """
    cause = f"cannot be read, because {dataset.hot_table} was dropped or replaced"
    _disable_views(connection, dataset, cause, "Run `tiering doctor`.", keeps_types=True)
    _drop_function(connection, dataset)


def suspend_view(connection: Connection, dataset: Dataset) -> None:
    """Make a dataset's views raise an error during a migration, and remove their dependencies on tables and types."""
    _disable_views(connection, dataset, "cannot be read during a migration", END_HINT, keeps_types=False)
    _drop_function(connection, dataset)
    ViewFunctions(connection, dataset).drop_outdated()


def _disable_views(connection: Connection, dataset: Dataset, cause: str, hint: str, *, keeps_types: bool) -> None:
    """Make a dataset's live and history views raise an error with this cause and hint.

    A history view is not dropped, because `search_path` would then silently resolve its name to the hot table.
    """
    _create_functions(connection)
    live_views = partitions.existing_relations(connection, [f"live.{dataset.name}"])
    for name in (*live_views, *history_views.list_views(connection, dataset.name)):
        disable_view(connection, name, f"{name} {cause}", hint, keeps_types=keeps_types)
    for name in live_views:
        execute_format(connection, "COMMENT ON VIEW {} IS NULL", name)
    slices.drop_cold_table(connection, dataset.name)


def is_view_current(
    stores: Stores, connection: Connection, dataset: Dataset, layout: ColumnLayout, *, in_warm: bool
) -> bool:
    """Return whether the view `live.<dataset>` is up to date, without changing it."""
    return _is_installed(connection, dataset, _define_view(stores, connection, dataset, layout, in_warm))


def describe_omitted_rows(dataset: Dataset, *, is_one_database: bool) -> str:
    """Return a phrase that says which rows the view `live.<dataset>` leaves out, and whether queries then fail."""
    if dataset.cold_rows is ColdRows.READ:
        return "also reads the cold rows, through the lake service"
    rows = "cold rows that are not rehydrated" if is_one_database else "the rows of the other database and cold rows"
    if dataset.cold_rows is ColdRows.OMIT:
        return f"leaves out {rows}, without an error"
    if is_one_database and not time_axis(dataset).has_marker_bounds:
        return f"leaves out {rows}, so every query fails while there are any"
    return f"leaves out {rows}, so {'a query that reaches them' if is_one_database else 'every query'} fails"


def _define_view(
    stores: Stores, connection: Connection, dataset: Dataset, layout: ColumnLayout, in_warm: bool
) -> _ViewDefinition:
    has_hot = stores.is_one_database or not in_warm
    helpers = ViewFunctions(connection, dataset)
    hot_columns = layout.live
    staleness = live_staleness.read_checks(stores, connection, dataset, layout, in_warm=in_warm)
    cascades = live_cascades.read_filter(stores, helpers)
    is_kept = cascades.row_condition()
    is_current = _current_condition(connection, dataset, hot_columns, staleness)
    is_plannable = live_columns.planning_check(connection, dataset, hot_columns) if has_hot and dataset.table else None
    columns = live_columns.without_domains(connection, dataset, hot_columns)
    casts = {column.name: sql.SQL(f"::{column.pg_type}") for column in columns if column not in hot_columns}
    # The tables of moved rows keep the collations with which they were created.
    collations = read_collations(connection, dataset) if has_hot else {}
    security = _row_security(stores, connection if has_hot else None, dataset)
    refused = find_refused_policies(stores, connection, dataset, security) if has_hot else {}
    if has_hot:
        condition = visibility_condition(helpers, security, columns, refused)
        checks = [is_current, cascades.view_condition(), *policy_checks(dataset, security, refused)]
    else:
        condition = sql.SQL("true")
        checks = [is_current, bypass_only_condition(dataset.name, security)]

    def build_union(*, within: bool = False, as_reader: bool = False) -> sql.Composable:
        parts = stores.warm_tables.all_rows_selects(dataset, columns, within=within) if in_warm else []
        parts = [staleness.check_rows(part) for part in parts]
        if has_hot:
            as_reader = as_reader or security.binds_owner or bool(dataset.table)
            hot_rows = hot_rows_query(helpers, columns, as_reader=as_reader)
            parts = _add_hot_rows(helpers, security, columns, hot_rows, parts, has_ledger=in_warm)
            if is_kept:
                parts[1:] = [sql.SQL("SELECT * FROM ({}) w WHERE {}").format(part, is_kept) for part in parts[1:]]
            if is_plannable:  # only in the first part, which the planner reaches first
                parts[0] = hot_rows_query(helpers, columns, as_reader=True, check=is_plannable)
        parts = [live_columns.apply_clauses(part, columns, casts) for part in parts]
        # It applies to the whole union, because the planner passes no join key into a part that has its own WHERE.
        is_finished = staleness.unfinished_condition()
        # Last, so that readers lock it last, as moves do. With two databases no row may come before the error.
        if dataset.cold_rows is ColdRows.READ and not within:
            replaced_keys = late_keys.replaced_cold_keys(helpers, security, columns)
            rows = slices.add_cold_rows(connection, dataset, columns, parts, is_finished, replaced_keys, is_kept)
            return live_columns.apply_clauses(rows, columns, collations)
        if dataset.cold_rows is not ColdRows.OMIT:
            position = len(parts) if stores.is_one_database else 0
            parts.insert(position, _marker_rows(dataset, columns, stores.is_one_database, within))
        rows = sql.SQL("SELECT * FROM ({}) parts WHERE {}").format(sql.SQL(" UNION ALL ").join(parts), is_finished)
        return live_columns.apply_clauses(rows, columns, collations)

    def build_select(union: sql.Composable, selected: Sequence[Column], *tests: sql.Composable) -> sql.Composed:
        return sql.SQL(_CHECKED_SELECT).format(
            values=sql.SQL(", ").join(map(staleness.select_column, selected)),
            union=union,
            checks=sql.SQL(" AND ").join([*tests, *checks]),
            table=sql.Identifier(dataset.hot_table.partition(".")[2]),
            time=sql.Identifier(dataset.time_column),
            is_visible=condition,
        )

    all_rows = build_select(build_union(), columns)
    within = build_select(build_union(within=True), columns)
    history_rows = None
    text = (all_rows + within).as_string(connection)
    # A view stays bound to a retired column, although the same text now means its successor.
    text += "".join(f" {column.field_id}" for column in columns if column.field_id > len(columns))
    if dataset.cold_rows is ColdRows.READ:
        table_columns = [column for column in columns if column.name not in dataset.inherited]
        is_lake_known = sql.SQL("tiering_cold.require_lake_known()")
        is_permitted = privilege_condition(dataset)
        all_rows = build_select(build_union(), columns, is_lake_known)
        history_rows = build_select(build_union(as_reader=True), table_columns, is_permitted, is_lake_known)
        text += history_rows.as_string(connection) + tiering.sql.read("cold_rows")
    digest = hashlib.sha256(text.encode()).hexdigest()[:16]
    comment = f"{_describe_view(stores, dataset, in_warm)} `tiering query` reads every tier. Definition {digest}."
    refusals = list(refused.values())
    return _ViewDefinition(columns, all_rows, within, history_rows, helpers, security.is_enabled, comment, refusals)


def _current_condition(
    connection: Connection, dataset: Dataset, columns: Sequence[Column], staleness: live_staleness.StalenessChecks
) -> sql.Composable:
    """Return a SQL condition that fails a query on a view if the snapshot or the view is outdated, or a setting is
    wrong.
    """
    has_hot = staleness.has_hot
    return sql.SQL("(live.is_snapshot_latest() OR live.check_snapshot({}, {})) AND {} AND {} AND {}").format(
        hot_regclass(dataset) if has_hot else sql.NULL,
        sql.Literal(dataset.name),
        live_columns.unaltered_condition(connection, dataset, columns) if has_hot else sql.SQL("true"),
        staleness.view_condition(),
        live_columns.array_nulls_condition(connection, columns),
    )


def _describe_view(stores: Stores, dataset: Dataset, in_warm: bool) -> str:
    if stores.is_one_database:
        tiers = "hot and warm"
    elif in_warm:
        tiers = "warm"
    else:
        tiers = "hot"
    omissions = describe_omitted_rows(dataset, is_one_database=stores.is_one_database)
    return f"The {tiers} rows of {dataset.name}. It {omissions}."


def _row_security(stores: Stores, hot: Connection | None, dataset: Dataset) -> RowSecurity:
    if hot is not None:
        return read_row_security(hot, dataset)
    with stores.hot.transaction("read policies of", dataset.name) as connection:
        return read_row_security(connection, dataset)


def _add_hot_rows(
    helpers: ViewFunctions,
    security: RowSecurity,
    columns: Sequence[Column],
    hot_rows: sql.Composable,
    warm_selects: Sequence[sql.Composable],
    *,
    has_ledger: bool,
) -> list[sql.Composable]:
    """Return the SELECTs for a view's hot rows, rows being moved, and warm rows. Each hides rows that have a newer
    version.
    """
    dataset = helpers.dataset
    parts = [hot_rows]
    same_key = columns_equal("o", dataset.key, "w")

    def is_absent_from(relation: sql.Composable) -> sql.Composable:
        return sql.SQL("NOT EXISTS (SELECT 1 FROM {} o WHERE {})").format(relation, same_key)

    def exclude_replaced(select: sql.Composable) -> sql.Composable:
        if dataset.append_only:
            return select
        return sql.SQL("SELECT * FROM ({}) w WHERE {}").format(select, sql.SQL(" AND ").join(tests))

    if dataset.table:
        tests = [is_absent_from(sql.SQL("({})").format(hot_rows))]
    else:
        tests = [is_absent_from(identifier(partitions.late_partition(helpers.connection, dataset)))]
    if late_keys.may_hide_late_rows(helpers, security):
        tests.append(late_keys.warm_row_condition(helpers, security, columns, has_ledger=has_ledger))
    for table in late_keys.waiting_tables(helpers):
        parts.append(exclude_replaced(select_all(table, columns)))
        tests.append(is_absent_from(identifier(table)))
    return [*parts, *map(exclude_replaced, warm_selects)]


def _marker_rows(dataset: Dataset, columns: Sequence[Column], is_one_database: bool, within: bool) -> sql.Composed:
    """Return a SELECT from an empty table that raises an error when a query reaches rows that the view cannot return.

    The error comes from the TABLESAMPLE argument, which PostgreSQL evaluates before any row or filter.
    """
    name = dataset.name
    axis = time_axis(dataset)
    if is_one_database and not axis.has_marker_bounds:
        message = f"live.{name} has cold rows, and cannot tell from {dataset.time_column} whether a query reaches them"
        hint = (
            "Write `cold_rows: read` in the policy, "
            f"run `tiering rehydrate {name} --from TIME --to TIME` for all cold units,"
        )
    elif is_one_database:
        relation = f"live.{name}_within" if within else f"live.{name}"
        message = f"this query of {relation} reaches cold rows, which are in the lake"
        hint = (
            f"Limit {dataset.time_column} to a range without cold rows, "
            f"run `tiering rehydrate {name} --from TIME --to TIME` for the range,"
        )
    else:
        message = f"live.{name} has only this database's rows, because the hot and warm tiers are in two databases"
        hint = f"Read {dataset.hot_table} for the hot rows (`tiering rehydrate` does not help here),"
    hint += " or use `tiering query SQL`. To accept an incomplete result, run SET tiering.cold_rows = omit."
    # Not a plain NULL, from which the planner would conclude that a filter on the column excludes the table.
    opaque_null = sql.SQL("CASE half WHEN 0 THEN NULL::{0} ELSE NULL::{0} END AS {1}")
    select_list = sql.SQL(", ").join(
        sql.SQL("at AS {}").format(sql.Identifier(c.name))
        if c.name == dataset.time_column and is_one_database and axis.has_marker_bounds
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
    marker_axis = axis if axis.has_marker_bounds else CalendarAxis()
    in_range = sql.SQL(f" WHERE {marker_axis.between_parameters_sql('at', _marker_type(dataset, columns))}")
    return rows + in_range if within and is_one_database else rows


def _marker_type(dataset: Dataset, columns: Sequence[Column]) -> str:
    if not time_axis(dataset).has_marker_bounds:
        return "timestamptz"
    return next(column.pg_type for column in columns if column.name == dataset.time_column)


def _create_functions(connection: Connection) -> None:
    script = tiering.sql.read("live")
    digest = hashlib.sha256(script.encode()).hexdigest()[:16]
    if fetch_value(connection, "SELECT obj_description(to_regproc('live.check_policies'), 'pg_proc')") != digest:
        execute(connection, script)
        execute(connection, "COMMENT ON FUNCTION live.check_policies IS %s", (digest,))


def _drop_function(connection: Connection, dataset: Dataset) -> None:
    execute_format(connection, "DROP FUNCTION IF EXISTS {0}; DROP TYPE IF EXISTS {0}", f"live.{dataset.name}_within")


def _replace_function(
    connection: Connection, dataset: Dataset, rows: sql.Composable, columns: Sequence[Column]
) -> None:
    """Create the function `live.<dataset>_within`, which the planner inlines, as it does a view.

    The body is a string, so the catalog records no dependencies and the function never blocks an ALTER TABLE.
    """
    name = identifier(f"live.{dataset.name}_within")
    _drop_function(connection, dataset)
    result = sql.SQL("TABLE ({})").format(column_definitions(columns))
    # RETURNS TABLE cannot declare a collation. The view's own row type can, but the view could then not be dropped.
    if attributes := read_collated_columns(connection, f"live.{dataset.name}"):
        execute(connection, sql.SQL("CREATE TYPE {} AS ({})").format(name, attributes))
        result = sql.SQL("SETOF {}").format(name)
    create = sql.SQL("CREATE FUNCTION {}(timestamptz, timestamptz) RETURNS {} LANGUAGE sql STABLE ROWS 100000 AS {}")
    execute(connection, create.format(name, result, sql.Literal(rows.as_string(connection))))
