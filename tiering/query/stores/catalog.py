"""Look up the tables that a query uses in PostgreSQL."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

from psycopg2 import sql
from psycopg2.extensions import connection as Connection

from tiering import errors
from tiering.model.hints import RUN_AGAIN_HINT
from tiering.stores.postgres.connection import Postgres, fetch, identifier
from tiering.stores.postgres.partitions import regclass

_DESCENDANTS = """down (oid) AS (SELECT {} UNION SELECT inhrelid FROM pg_inherits JOIN down ON inhparent = down.oid)"""
_RELATIONS = f"""
    SELECT n.nspname || '.' || c.relname, family.is_stored, family.names,
           (SELECT attname FROM pg_attribute WHERE attrelid = c.oid AND attnum > 0 AND NOT attisdropped
            ORDER BY has_column_privilege(c.oid, attnum, 'SELECT') DESC, attnum LIMIT 1)
    FROM pg_class c JOIN pg_namespace n ON n.oid = c.relnamespace, LATERAL (
        WITH RECURSIVE {_DESCENDANTS.format("c.oid")},
             up (oid) AS (SELECT c.oid UNION SELECT inhparent FROM pg_inherits JOIN up ON inhrelid = up.oid)
        SELECT bool_and(r.relkind IN ('r', 'p', 'm')), array_agg(s.nspname || '.' || r.relname)
        FROM (TABLE down UNION TABLE up) related JOIN pg_class r USING (oid)
        JOIN pg_namespace s ON s.oid = r.relnamespace) family (is_stored, names)
    WHERE lower(c.relname) = lower(%(name)s::name) AND c.relkind IN ('r', 'p', 'm', 'v', 'f')
      AND CASE %(schema)s WHEN '' THEN pg_table_is_visible(c.oid) ELSE lower(n.nspname) = lower(%(schema)s::name) END
      AND n.nspname !~ '^(pg_|_timescaledb|information_schema$)|[.]'
    ORDER BY 1"""


@dataclass(frozen=True, slots=True)
class CatalogRelation:
    """A PostgreSQL table or view that a query refers to.

    Attributes:
        name: The name as `schema.name`, without quotes.
        is_stored: Whether the rows are stored in this database: it is not a view, and no relative is a foreign table.
        relatives: The table itself, and its ancestors and descendants by partitioning or inheritance.
        first_column: The name of the first column, preferring columns that the current role may read.
    """

    name: str
    is_stored: bool
    relatives: list[str]
    first_column: str


def find_relations(database: Postgres, schema: str, name: str) -> list[CatalogRelation]:
    """Find the tables and views called `name`, ignoring case and excluding system catalogs.

    Look in `schema`, or on the search path if `schema` is empty.
    """
    with database.transaction("describe", name, read_only=True) as connection:
        return [CatalogRelation(*row) for row in fetch(connection, _RELATIONS, {"schema": schema, "name": name})]


def may_have_rows(database: Postgres, table: str) -> bool:
    """Return True if a table has any rows, or if the role is not allowed to read it."""
    try:
        with database.transaction("read", table, read_only=True) as connection:
            return bool(fetch(connection, sql.SQL("SELECT 1 FROM {} LIMIT 1").format(identifier(table))))
    except errors.NotFound:
        return False
    except errors.AccessDenied:
        return True


def list_with_descendants(connection: Connection, table: str) -> list[str]:
    """List a PostgreSQL table together with all its partitions and all tables that inherit from it."""
    statement = f"""WITH RECURSIVE {_DESCENDANTS.format("to_regclass(%s)::oid")}
                    SELECT nspname || '.' || relname FROM down JOIN pg_class USING (oid)
                    JOIN pg_namespace n ON n.oid = relnamespace"""
    return [name for (name,) in fetch(connection, statement, (regclass(table),))] or [table]


def require_not_replaced(connection: Connection, tables: Sequence[str]) -> None:
    """Raise NotFound if a table was created, rewritten or truncated after the snapshot was taken.

    Such a table would appear empty in the snapshot.
    """
    statement = """SELECT t FROM unnest(%s::text[]) t LEFT JOIN pg_class c ON c.oid = to_regclass(t)
                   WHERE to_regclass(t) IS NOT NULL
                     AND (c.oid IS NULL OR c.relfilenode <> pg_relation_filenode(c.oid))"""
    for (table,) in fetch(connection, statement, ([regclass(table) for table in tables],)):
        raise errors.NotFound("read", table, "the table was rewritten during the read", RUN_AGAIN_HINT)
