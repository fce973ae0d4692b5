"""Create and drop history views, which return a table's rows from every tier.

Each view has the same name as the application's table, in another schema, so that `search_path` can redirect unchanged
SQL to it. The application may have objects with the same names, so a comment marks each schema and view that Tiering
created. Functions join the caller's transaction.
"""

from __future__ import annotations

from psycopg2 import sql
from psycopg2.extensions import connection as Connection

from tiering import errors
from tiering.model import Dataset
from tiering.stores.postgres import partitions
from tiering.stores.postgres.connection import execute_format, fetch, fetch_one
from tiering.stores.postgres.views import replace_view

_SCHEMA_COMMENT = "Views of tiered tables with the rows of every tier. `tiering install` maintains them."
_VIEW_COMMENT = "The rows of every tier. `tiering install` maintains this view for the dataset "

_VIEWS = """SELECT nspname || '.' || relname FROM pg_description
            JOIN pg_class c ON (classoid, objoid) = (c.tableoid, c.oid)
            JOIN pg_namespace n ON n.oid = relnamespace
            WHERE objoid >= 16384 AND relkind = 'v' AND starts_with(description, %s) ORDER BY 1"""
_EMPTY_SCHEMAS = """SELECT nspname FROM pg_namespace n WHERE obj_description(oid, 'pg_namespace') = %s AND NOT EXISTS (
                        SELECT FROM pg_depend WHERE (refclassid, refobjid, deptype) = (n.tableoid, n.oid, 'n'))"""
_READERS = """SELECT CASE grantee WHEN 0 THEN 'PUBLIC' ELSE grantee::regrole::text END FROM pg_class, aclexplode(relacl)
              WHERE oid = to_regclass(%s) AND privilege_type = 'SELECT' AND grantee <> relowner"""


def view_name(dataset: Dataset) -> str:
    """Return the qualified name of a dataset's history view, which shows the table's rows from all tiers."""
    return f"{dataset.history_schema}.{dataset.hot_table.partition('.')[2]}"


def list_views(connection: Connection, dataset: str = "") -> list[str]:
    """List the existing history views, which show a table's rows from all tiers, for one dataset or for all."""
    return [name for (name,) in fetch(connection, _VIEWS, (_VIEW_COMMENT + (dataset and f"{dataset}."),))]


def create_view(connection: Connection, dataset: Dataset, rows: sql.Composable, *, is_barrier: bool) -> None:
    """Create or replace a dataset's history view, creating its schema if necessary.

    Raise SchemaMismatch if the view or the schema exists and was not created by Tiering.
    """
    schema = dataset.history_schema
    name = view_name(dataset)
    hint = f"In the policy file, set `history_schema` of {dataset.root.name} to an unused schema name."
    listing = "SELECT obj_description(oid, 'pg_namespace') FROM pg_namespace WHERE nspname = %s"
    if (comment := fetch_one(connection, listing, (schema,))) is None:
        # `search_path` skips a schema without USAGE in silence, and the role would read only the hot rows.
        create = "CREATE SCHEMA {0}; COMMENT ON SCHEMA {0} IS {1}; GRANT USAGE ON SCHEMA {0} TO PUBLIC"
        execute_format(connection, create, schema, sql.Literal(_SCHEMA_COMMENT))
    elif comment != (_SCHEMA_COMMENT,):
        raise errors.SchemaMismatch(
            "install", dataset.name, f"the schema {schema} already exists and was not created by Tiering", hint
        )
    if partitions.relation_exists(connection, name) and name not in list_views(connection):
        raise errors.SchemaMismatch(
            "install", dataset.name, f"{name} already exists and was not created by Tiering", hint
        )
    replace_view(connection, name, rows, is_barrier=is_barrier)
    execute_format(connection, "COMMENT ON VIEW {} IS {}", name, sql.Literal(f"{_VIEW_COMMENT}{dataset.name}."))


def reset_grants(connection: Connection, dataset: Dataset) -> None:
    """Grant SELECT on a history view to PUBLIC, and revoke it from individual roles.

    The view itself checks the grants on the table. Copying those grants to the view would block DROP ROLE.
    """
    view = view_name(dataset)
    roles = {role for (role,) in fetch(connection, _READERS, (partitions.regclass(view),))}
    if "PUBLIC" not in roles:
        execute_format(connection, "GRANT SELECT ON {} TO PUBLIC", view)
    for role in roles - {"PUBLIC"}:
        execute_format(connection, "REVOKE SELECT ON {} FROM {} CASCADE", view, sql.SQL(role))


def drop_views(connection: Connection, dataset: str = "", *, keep: str = "") -> None:
    """Drop the history views of one dataset or of all, except `keep`, and then any empty history schemas."""
    for name in list_views(connection, dataset):
        if name != keep:
            execute_format(connection, "DROP VIEW {}", name)
    for (schema,) in fetch(connection, _EMPTY_SCHEMAS, (_SCHEMA_COMMENT,)):
        execute_format(connection, "DROP SCHEMA {}", schema)


def list_bypassing_views(connection: Connection, dataset: Dataset) -> list[str]:
    """List the application's views on a tiered table. These show only hot rows, because `search_path` does not affect
    them.
    """
    listing = """SELECT DISTINCT nspname || '.' || relname FROM pg_depend
                 JOIN pg_rewrite w ON (classid, objid) = (w.tableoid, w.oid) JOIN pg_class c ON c.oid = ev_class
                 JOIN pg_namespace n ON n.oid = relnamespace
                 WHERE (refclassid, refobjid) = (c.tableoid, to_regclass(%s)) AND relkind IN ('v', 'm') ORDER BY 1"""
    rows = fetch(connection, listing, (partitions.regclass(dataset.hot_table),))
    return [name for (name,) in rows if name not in (f"live.{dataset.name}", view_name(dataset))]
