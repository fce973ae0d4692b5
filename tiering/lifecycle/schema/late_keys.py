"""Build the SQL that hides a moved row when the hot table has a newer row with the same key.

The SQL is part of the `live` views, which combine the storage tiers, and refers to the moved row by the alias `w`. The
hiding must work even if row-level security hides the newer row from the reader. A SECURITY DEFINER function therefore
lists the newer rows' keys, and PostgreSQL hashes them once per query. The function is in a schema on which the view's
readers need no USAGE, so they cannot call it themselves.
"""

from __future__ import annotations

from collections.abc import Sequence

from psycopg2 import sql

from tiering.lifecycle.schema.live_policies import ViewFunctions, column_definitions
from tiering.model import Column, Dataset
from tiering.model.table_time import time_axis
from tiering.stores.ledger.reader_sql import COLD_UNIT_BOUNDS, UNIT_AGGREGATE
from tiering.stores.postgres import partitions, slices
from tiering.stores.postgres.connection import column_list, identifier
from tiering.stores.postgres.row_security import RowSecurity, read_row_security
from tiering.stores.postgres.rows.children import hot_relation
from tiering.stores.postgres.times import newest_value_query


def may_hide_late_rows(helpers: ViewFunctions, security: RowSecurity) -> bool:
    """Return whether row-level security on the application's table or its parents may hide newer rows from the `live`
    view.
    """
    dataset = helpers.dataset
    is_secured = security.is_enabled
    if not dataset.table or dataset.append_only:
        return False
    while dataset.parent and not is_secured:
        dataset = dataset.parent
        is_secured = read_row_security(helpers.connection, dataset).is_enabled
    return is_secured


def waiting_tables(helpers: ViewFunctions) -> list[str]:
    """List the hot database's holding tables for rows that are being moved, the newest row versions first."""
    dataset = helpers.dataset
    sealed = partitions.sealed_parent(helpers.dataset.name)
    return [partitions.late_partition(helpers.connection, dataset), sealed] if dataset.parent else [sealed]


def warm_row_condition(
    helpers: ViewFunctions, security: RowSecurity, columns: Sequence[Column], *, has_ledger: bool
) -> sql.Composable:
    """Return the SQL condition that a warm or holding-table row is not replaced by a row in the hot table."""
    dataset = helpers.dataset
    time = sql.Identifier(helpers.dataset.time_column)
    ends = [sql.SQL("({})").format(newest_value_query(dataset, identifier(table))) for table in waiting_tables(helpers)]
    if has_ledger:
        newest = sql.SQL(UNIT_AGGREGATE)
        ends.append(newest.format(as_time(dataset, columns, "max(end_at)"), sql.Literal(dataset.name)))
    keys = sql.SQL("SELECT {} FROM {} WHERE {} <= greatest({})").format(
        column_list(dataset.key), _late_relation(helpers, security), time, sql.SQL(", ").join(ends)
    )
    select = _select_keys(helpers, columns, keys, "warm")  # callers of `live.<dataset>_within` have USAGE on it
    return sql.SQL("(({}) IN ({})) IS NOT TRUE").format(column_list(dataset.key, "w"), select)


def replaced_cold_keys(
    helpers: ViewFunctions, security: RowSecurity, columns: Sequence[Column]
) -> sql.Composable | None:
    """Return a SELECT of the keys in the hot database that may replace a cold row; None for append-only tables."""
    dataset = helpers.dataset
    if dataset.append_only:
        return None
    relations = [_late_relation(helpers, security), *map(identifier, waiting_tables(helpers))]
    selects = (sql.SQL("SELECT {} FROM {}").format(column_list(dataset.key), relation) for relation in relations)
    # The cold ranges take a pass over all units, so they are computed only if a row is between the first and the last.
    units = sql.SQL(COLD_UNIT_BOUNDS)
    keys = sql.SQL(
        """WITH cold AS MATERIALIZED (SELECT {0} AS begins, {1} AS ends FROM tiering.cold_ranges({2}))
           SELECT * FROM ({3}) late
            WHERE {4} >= (SELECT {0} FROM ({5} LIMIT 1) oldest) AND {4} < (SELECT {1} FROM ({5} DESC LIMIT 1) newest)
              AND EXISTS (SELECT FROM cold WHERE {4} >= begins AND {4} < ends)"""
    ).format(
        as_time(dataset, columns, "begins"),
        as_time(dataset, columns, "ends"),
        sql.Literal(dataset.name),
        sql.SQL(" UNION ALL ").join(selects),
        sql.Identifier("late", dataset.time_column),
        units.format(sql.Literal(dataset.name)),
    )
    return _select_keys(helpers, columns, keys, slices.SCHEMA)


def _late_relation(helpers: ViewFunctions, security: RowSecurity) -> sql.Composable:
    """Return the table from which to read the keys of rows that were written after their time range was moved.

    If row-level security applies even to the table's owner, the default partition is read directly, where it does not
    apply.
    """
    dataset = helpers.dataset
    if dataset.parent or (dataset.table and not security.binds_owner):
        return hot_relation(helpers.connection, dataset)
    return identifier(partitions.late_partition(helpers.connection, dataset))


def as_time(dataset: Dataset, columns: Sequence[Column], bound: str) -> sql.Composable:
    """Return SQL that converts the boundary of a time range from timestamptz to the type of the dataset's time
    column.
    """
    pg_type = next(column.pg_type for column in columns if column.name == dataset.time_column)
    return sql.SQL(f"{time_axis(dataset).bound_sql(bound)}::{pg_type}")


def _select_keys(
    helpers: ViewFunctions, columns: Sequence[Column], keys: sql.Composable, schema: str
) -> sql.Composable:
    by_name = {column.name: column for column in columns}
    key = helpers.dataset.key
    definition = sql.SQL(
        """() RETURNS TABLE ({}) LANGUAGE sql STABLE PARALLEL SAFE ROWS 10 SECURITY DEFINER
           SET search_path = pg_catalog, pg_temp SET row_security = off SET timezone = 'UTC' SET jit = off AS {}"""
    ).format(column_definitions([by_name[name] for name in key]), sql.Literal(keys.as_string(helpers.connection)))
    return sql.SQL("SELECT * FROM {}()").format(helpers.add(definition, schema))
