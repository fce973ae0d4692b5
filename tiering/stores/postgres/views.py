"""Create and replace the PostgreSQL views `live.<dataset>`, which show a dataset's rows across tiers.

This module also creates the marker tables that the views use. A marker table never has rows. A trigger on Tiering's
metadata tables maintains its partitions. The functions run in the caller's transaction.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence

from psycopg2 import errors as driver_errors
from psycopg2 import sql
from psycopg2.extensions import connection as Connection

from tiering import errors
from tiering.model import Column, Dataset
from tiering.model.table_time import time_axis
from tiering.stores.postgres.connection import execute, execute_format, fetch, fetch_value, qualified_names
from tiering.stores.postgres.locks import block_unit_changes
from tiering.stores.postgres.partitions import read_comment, regclass, relation_exists, sealed_parent, warm_parent

_GRANTS = """SELECT CASE a.grantee WHEN 0 THEN '' ELSE pg_get_userbyid(a.grantee) END, a.privilege_type, a.is_grantable
             FROM pg_class c, aclexplode(c.relacl) a WHERE c.oid = to_regclass(%s) AND a.grantee <> c.relowner"""
_BASE_TYPES = """
    WITH RECURSIVE resolved AS (
        SELECT name, to_regtype(pg_type)::oid AS type, -1 AS modifier, '' AS suffix, 0 AS depth
        FROM unnest(%s::text[], %s::text[]) c (name, pg_type)
        WHERE NOT EXISTS (
            SELECT FROM unnest(%s::text[]) view JOIN pg_attribute ON attrelid = to_regclass(view)
            JOIN pg_depend ON (refclassid, refobjid, deptype) = ('pg_class'::regclass, attrelid, 'n')
            WHERE attname = name AND atttypid = to_regtype(pg_type)
              AND objid NOT IN (SELECT oid FROM pg_rewrite WHERE ev_class = attrelid))
        UNION ALL
        SELECT name, CASE typtype WHEN 'd' THEN typbasetype ELSE typelem END, typtypmod,
               CASE typtype WHEN 'd' THEN suffix ELSE '[]' END, depth + 1
        FROM resolved JOIN pg_type t ON t.oid = type
        WHERE typtype = 'd' OR EXISTS (SELECT FROM pg_type e WHERE e.oid = t.typelem AND e.typtype = 'd'
                                                                 AND e.typcategory <> 'A'))
    SELECT DISTINCT ON (name) name, format_type(type, modifier) || suffix FROM resolved WHERE depth > 0
    ORDER BY name, depth DESC"""
_PARSING_SETTINGS = """
    WITH RECURSIVE used (name, id) AS (
        SELECT name, to_regtype(pg_type)::oid FROM unnest(%s::text[], %s::text[]) c (name, pg_type)
        UNION SELECT name, unnest((
            SELECT ARRAY[typbasetype, typelem]
                || ARRAY(SELECT atttypid FROM pg_attribute WHERE attrelid = typrelid AND attnum > 0)
                || ARRAY(SELECT rngsubtype FROM pg_range WHERE id IN (rngtypid, rngmultitypid))
            FROM pg_type WHERE oid = id)) FROM used)
    SELECT name, (SELECT CASE WHEN typcategory = 'A' THEN 'array_nulls'
                              WHEN id = 'money'::regtype THEN 'lc_monetary' END
                  FROM pg_type WHERE oid = id) FROM used"""


def replace_view(connection: Connection, name: str, rows: sql.Composable, *, is_barrier: bool) -> None:
    """Create or replace a view, keeping its grants and its comment. `is_barrier` makes it a `security_barrier` view.

    If a column was renamed, dropped or changed its type, the view must be dropped first, which fails if other views
    depend on it.
    """
    create = "CREATE OR REPLACE VIEW {} " + ("WITH (security_barrier) AS {}" if is_barrier else "AS {}")
    execute(connection, "SAVEPOINT replace_view")
    try:
        execute_format(connection, create, name, rows)
    except driver_errors.InvalidTableDefinition:
        execute(connection, "ROLLBACK TO SAVEPOINT replace_view")
        grants = fetch(connection, _GRANTS, (regclass(name),))
        comment = sql.Literal(read_comment(connection, name))
        try:
            execute_format(connection, "DROP VIEW {}", name)
        except driver_errors.DependentObjectsStillExist as exc:
            cause = (
                "the view must be recreated because a column's name, type or collation has changed, but "
                f"{exc.diag.message_detail}"
            )
            hint = (
                "Drop the objects that depend on the view, run `tiering install`, and then create those objects again."
            )
            raise errors.SchemaMismatch("replace", name, cause, hint) from None
        execute_format(connection, create, name, rows)
        execute_format(connection, "COMMENT ON VIEW {} IS {}", name, comment)
        for grantee, privilege, may_grant in grants:
            role = sql.Identifier(grantee) if grantee else sql.SQL("PUBLIC")
            grant = "GRANT {} ON {} TO {} WITH GRANT OPTION" if may_grant else "GRANT {} ON {} TO {}"
            execute_format(connection, grant, sql.SQL(privilege), name, role)


def disable_view(connection: Connection, name: str, cause: str, hint: str, *, keeps_types: bool) -> None:
    """Replace a view with a placeholder that raises an error when read, and that depends on no table.

    With `keeps_types`, the columns keep their types, so objects that depend on the view are preserved.
    """
    listing = """SELECT attname, concat(format_type(atttypid, atttypmod),
                                        ' COLLATE ' || nullif(attcollation, 0)::regcollation)
                 FROM pg_attribute WHERE attrelid = to_regclass(%s) ORDER BY attnum"""
    nulls = sql.SQL(", ").join(
        sql.SQL("NULL::{} AS {}").format(sql.SQL(pg_type if keeps_types else "text"), sql.Identifier(column))
        for column, pg_type in fetch(connection, listing, (regclass(name),))
    )
    # Without OFFSET, the planner would apply a reader's condition to the NULLs, and return no rows and no error.
    rows = sql.SQL("SELECT {} WHERE live.deny({}, {}) OFFSET 0").format(nulls, sql.Literal(cause), sql.Literal(hint))
    replace_view(connection, name, rows, is_barrier=False)


def read_collations(connection: Connection, dataset: Dataset) -> dict[str, sql.Composable]:
    """Return column name → the COLLATE clause of that column in the hot table.

    A column is included if it has a non-default collation in the hot table or in a table of moved rows.
    """
    listing = """SELECT attname, nspname, collname FROM pg_attribute
                 JOIN pg_collation c ON c.oid = attcollation JOIN pg_namespace n ON n.oid = collnamespace
                 WHERE attrelid = to_regclass(%s) AND attname IN (
                     SELECT attname FROM unnest(%s::text[]) name JOIN pg_attribute ON attrelid = to_regclass(name)
                     JOIN pg_type t ON t.oid = atttypid WHERE attcollation <> typcollation)"""
    tables = [regclass(table) for table in (dataset.hot_table, sealed_parent(dataset.name), warm_parent(dataset.name))]
    rows = fetch(connection, listing, (regclass(dataset.hot_table), tables))
    return {column: sql.SQL("COLLATE ") + sql.Identifier(*collation) for column, *collation in rows}


def read_collated_columns(connection: Connection, view: str) -> sql.Composable | None:
    """Return a view's column definitions with their collations, or None if each has the collation of its type."""
    listing = """SELECT string_agg(concat(quote_ident(attname), ' ', format_type(atttypid, atttypmod),
                                          ' COLLATE ' || nullif(attcollation, 0)::regcollation), ', ' ORDER BY attnum)
                 FROM pg_attribute JOIN pg_type t ON t.oid = atttypid WHERE attrelid = to_regclass(%s)
                 HAVING bool_or(attcollation <> typcollation)"""
    rows = fetch(connection, listing, (regclass(view),))
    return sql.SQL(rows[0][0]) if rows else None


def read_base_types(connection: Connection, types: Mapping[str, str], views: Sequence[str]) -> dict[str, str]:
    """Return column name → base type, for the columns in `types` whose type is a domain or an array of domains.

    A column is left out if one of `views` already has it as a domain, and that view cannot be dropped because other
    objects depend on it.
    """
    with qualified_names(connection):
        return dict(fetch(connection, _BASE_TYPES, (list(types), list(types.values()), list(map(regclass, views)))))


def find_columns_parsed_by(connection: Connection, columns: Sequence[Column], setting: str) -> set[str]:
    """Return the names of the columns whose text input depends on `setting`: `array_nulls` or `lc_monetary`.

    Arrays and `money` values that are nested in another type count too.
    """
    rows = fetch(connection, _PARSING_SETTINGS, ([c.name for c in columns], [c.pg_type for c in columns]))
    return {name for name, used_setting in rows if used_setting == setting}


def read_owner(connection: Connection, name: str) -> str:
    """Return the role that owns a view, or the current user if the view does not exist yet."""
    owner = (
        "SELECT coalesce((SELECT pg_get_userbyid(relowner) FROM pg_class WHERE oid = to_regclass(%s)), current_user)"
    )
    return str(fetch_value(connection, owner, (regclass(name),)))


def become_role(connection: Connection, role: str) -> bool:
    """Switch to a role until the transaction ends. Return False, and do nothing, if the user is not a member of it."""
    return bool(fetch(connection, "SELECT set_config('role', %s, true) WHERE pg_has_role(%s, 'MEMBER')", (role, role)))


def marker_table(dataset: str, *, by_range: bool) -> str:
    """Return the name of the empty marker table that a dataset's live view uses.

    With `by_range`, the dataset has its own range-partitioned table. Otherwise all datasets share one table, which
    covers all times.
    """
    return f"tiering.marker_{dataset}" if by_range else "tiering.marker"


def create_marker(connection: Connection, dataset: Dataset, time_type: str, *, by_range: bool) -> None:
    """Create the empty marker table that a dataset's live view uses, unless it exists.

    A trigger on Tiering's metadata tables maintains the marker table's partitions (ledger_3.sql).
    """
    marker = marker_table(dataset.name, by_range=by_range)
    create = "CREATE TABLE {} (at {}, half integer)"
    if relation_exists(connection, marker):
        return
    if by_range:
        create += " PARTITION BY RANGE (at)"
        # Wait for the moves whose commits would not see the new table.
        block_unit_changes(connection)
    execute_format(connection, create, marker, sql.SQL(time_type if by_range else "timestamptz"))
    if by_range and (scale := time_axis(dataset).marker_scale):
        execute_format(connection, "COMMENT ON TABLE {} IS {}", marker, sql.Literal(str(scale)))
    execute_format(connection, "GRANT SELECT ON {} TO PUBLIC", marker)  # for the callers of `live.<dataset>_within`


def drop_marker(connection: Connection, dataset: str) -> None:
    """Drop a dataset's own marker table, if it has one."""
    execute_format(connection, "DROP TABLE IF EXISTS {}", marker_table(dataset, by_range=True))
