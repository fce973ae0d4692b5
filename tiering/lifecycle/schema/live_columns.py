"""Determine the column types and collations of the `live` views, which show hot and moved rows together.

This module also provides the check that the hot table still has those columns.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import replace

from psycopg2 import sql
from psycopg2.extensions import connection as Connection

from tiering import errors
from tiering.lifecycle.schema.live_policies import hot_regclass
from tiering.model import ColdRows, Column, Dataset
from tiering.model.hints import RUN_AGAIN_HINT
from tiering.stores.postgres import history_views, partitions
from tiering.stores.postgres.connection import fetch, fetch_value
from tiering.stores.postgres.rows.children import hot_columns
from tiering.stores.postgres.views import find_columns_parsed_by, read_base_types


def unaltered_condition(connection: Connection, dataset: Dataset, columns: Sequence[Column]) -> sql.Composable:
    """Return a SQL condition that fails the query if a hot column is later renamed, replaced or retyped.

    A change of collation fails it too.

    Raises:
        CommitConflict: that has happened already.
    """
    tests = [_has_columns(connection, dataset, [c.name for c in columns if c.name not in dataset.inherited])]
    if dataset.parent:
        tests.append(_has_columns(connection, dataset.root, list(dataset.inherited.values())))
    # This check follows the digests, so that they cannot describe a newer table than `columns` does.
    present_columns = {(name, pg_type) for _, name, pg_type, _ in hot_columns(connection, dataset)}
    if not present_columns >= {(column.name, column.pg_type) for column in columns}:
        raise errors.CommitConflict(
            "install", dataset.hot_table, "the table was altered while Tiering was creating its views", RUN_AGAIN_HINT
        )
    refusal = _refusal(
        f"the columns of {dataset.hot_table} have changed since its views were created",
        f"Run `tiering install`, and `tiering convert {dataset.name}` if it asks for that.",
    )
    return sql.SQL("CASE WHEN {} THEN true ELSE {} END").format(sql.SQL(" AND ").join(tests), refusal)


def planning_check(connection: Connection, dataset: Dataset, columns: Sequence[Column]) -> sql.Composable:
    """Return a SQL expression that fails while a query is planned, if a column of the hot table is gone or retyped."""
    table = partitions.regclass(dataset.hot_table)
    statement = """SELECT array_agg(attname::text ORDER BY attnum), array_agg(typname::text ORDER BY attnum)
                   FROM pg_attribute JOIN pg_type t ON t.oid = atttypid
                   WHERE attrelid = to_regclass(%s) AND attname = ANY(%s)"""
    [(names, type_names)] = fetch(connection, statement, (table, [column.name for column in columns]))
    call = sql.SQL("live.check_table({}, {}, {}::name[], {}::name[])")
    return call.format(*map(sql.Literal, (dataset.name, table, names, type_names)))


def _has_columns(connection: Connection, dataset: Dataset, names: list[str]) -> sql.Composable:
    attnums = [attnum for attnum, name, _, _ in hot_columns(connection, dataset) if name in names]
    call = sql.SQL("live.digest_columns({}, {}::name[], {})").format(
        hot_regclass(dataset), sql.Literal(names), sql.Literal(max(attnums, default=0))
    )
    digest = ""
    if fetch_value(connection, "SELECT to_regproc('live.digest_columns') IS NOT NULL"):  # `doctor` before an upgrade
        digest = fetch_value(connection, sql.SQL("SELECT {}").format(call))
    return sql.SQL("{} = {}").format(call, sql.Literal(digest))


def array_nulls_condition(connection: Connection, columns: Sequence[Column]) -> sql.Composable:
    """Return a SQL condition that fails the query if `array_nulls` is off and the view has to parse arrays.

    A NULL in a compressed or cold array would otherwise be read as a string.
    """
    if not find_columns_parsed_by(connection, columns, "array_nulls"):
        return sql.SQL("true")
    return sql.SQL("(current_setting('array_nulls')::boolean OR live.refuse_setting('array_nulls', 'on'))")


def _refusal(cause: str, hint: str) -> sql.Composable:
    return sql.SQL("live.refuse_outdated({}, {})").format(sql.Literal(cause), sql.Literal(hint))


def without_domains(connection: Connection, dataset: Dataset, columns: Sequence[Column]) -> list[Column]:
    """Replace domain types with their base types in the columns that a view parses from text.

    A domain would apply its current constraints to old values. This affects all columns of cold rows, and the arrays
    and initial defaults of compressed rows.
    """
    types = {
        column.name: column.pg_type
        for column in columns
        if dataset.cold_rows is ColdRows.READ or column.pg_type.endswith("[]") or column.initial_default is not None
    }
    if not types:
        return list(columns)
    views = [f"live.{dataset.name}", *history_views.list_views(connection, dataset.name)]
    base_types = read_base_types(connection, types, views)
    return [replace(column, pg_type=base_types.get(column.name, column.pg_type)) for column in columns]


def apply_clauses(
    rows: sql.Composable, columns: Sequence[Column], clauses: Mapping[str, sql.Composable]
) -> sql.Composable:
    """Wrap a query in a SELECT that appends a cast or COLLATE clause to the columns in `clauses`."""
    if not clauses:
        return rows
    values = (
        sql.SQL("{0} {1} AS {0}").format(sql.Identifier(column.name), clauses.get(column.name, sql.SQL("")))
        for column in columns
    )
    return sql.SQL("SELECT {} FROM ({}) tiers").format(sql.SQL(", ").join(values), rows)
