"""Look up the tables, column types and collations that a query uses in PostgreSQL, and let PostgreSQL sort values."""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from psycopg2 import sql
from psycopg2.extensions import connection as Connection

from tiering import errors
from tiering.model import Dataset
from tiering.model.hints import RUN_AGAIN_HINT
from tiering.query.plan.ordering import Collation
from tiering.query.plan.text_types import TextType, classify_type
from tiering.stores.postgres.connection import Postgres, fetch, identifier
from tiering.stores.postgres.partitions import column_template, regclass
from tiering.stores.postgres.rows.children import hot_relation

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

# to_jsonb hides that the columns for the provider and the locale differ between versions. "d" is the default collation.
_COLLATIONS = """
    WITH wanted (name, oid) AS (
        SELECT '', 'pg_catalog.default'::regcollation::oid
        UNION ALL SELECT attname::text, attcollation FROM unnest(%s::text[], %s::text[]) c (relation, name)
                  JOIN pg_attribute ON attrelid = to_regclass(relation) AND attname = name),
    described AS (
        SELECT name, c.oid, collisdeterministic,
               CASE collprovider WHEN 'd' THEN coalesce(d ->> 'datlocprovider', 'c')
                    ELSE collprovider::text END provider,
               CASE collprovider WHEN 'd' THEN coalesce(d ->> 'datlocale', d ->> 'daticulocale', d ->> 'datcollate')
                    ELSE coalesce(j ->> 'colllocale', j ->> 'colliculocale', collcollate) END locale
        FROM wanted JOIN pg_collation c USING (oid), to_jsonb(c) j,
             (SELECT to_jsonb(pg_database) FROM pg_database WHERE datname = current_database()) database (d))
    SELECT name, oid::regcollation::text, locale, provider = 'b' OR provider = 'c' AND locale ~ '^(C|POSIX)([.]|$)',
           collisdeterministic, provider <> 'i' AND locale IN ('C', 'POSIX')
    FROM described"""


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


def text_types(database: Postgres, dataset: Dataset, columns: Sequence[str]) -> dict[str, TextType]:
    """Look up the PostgreSQL types of `columns`, which DuckDB receives as text, and return a TextType for each.

    A domain is treated as its base type. Columns whose base type is plain text are omitted.
    """
    with database.transaction("describe", dataset.name, read_only=True) as connection:
        rows = fetch(
            connection,
            """WITH RECURSIVE based (name, type) AS (
                   SELECT attname, atttypid FROM pg_attribute WHERE attrelid = to_regclass(%s) AND attname = ANY(%s)
                   UNION ALL SELECT name, typbasetype FROM based JOIN pg_type ON oid = type WHERE typtype = 'd')
               SELECT name, format_type(t.oid, -1), t.typname, t.typtype = 'e', e.typname
               FROM based JOIN pg_type t ON t.oid = type AND t.typtype <> 'd'
               LEFT JOIN pg_type e ON e.oid = t.typelem AND t.typcategory = 'A'""",
            (regclass(column_template(connection, dataset)), list(columns)),
        )
    return {name: kind for name, *entry in rows if (kind := classify_type(*entry))}


def read_collations(database: Postgres, names: Mapping[Dataset, Sequence[str]]) -> list[tuple[str, Collation]]:
    """Return (column name, collation) for the given columns of each dataset.

    The database's default collation is included under the name DEFAULT_COLLATION.
    """
    with database.transaction("describe", "collations", read_only=True) as connection:
        tables = []
        columns: list[str] = []
        for dataset, column_names in names.items():
            if column_names:
                tables += [regclass(column_template(connection, dataset))] * len(column_names)
                columns += column_names
        return [(name, Collation(*facts)) for name, *facts in fetch(connection, _COLLATIONS, (tables, columns))]


def sorts_by_code_point(database: Postgres, collation: str, texts: Collection[str]) -> bool:
    """Return whether a PostgreSQL collation sorts `texts` by Unicode code point, as DuckDB does."""
    ordered_texts = sorted(text for text in texts if "\0" not in text)
    statement = sql.SQL("SELECT x FROM unnest({}::text[]) x ORDER BY x COLLATE {}")
    with database.transaction("compare", "texts", read_only=True) as connection:
        rows = fetch(connection, statement.format(sql.Literal(ordered_texts), sql.SQL(collation)))
    return [text for (text,) in rows] == ordered_texts


def has_rows_without_time(database: Postgres, dataset: Dataset) -> bool:
    """Return whether the time column is NULL in a row of a dataset's hot table."""
    with database.transaction("query", dataset.name, read_only=True) as connection:
        statement = sql.SQL("SELECT FROM {} WHERE {} IS NULL LIMIT 1")
        time = sql.Identifier(dataset.time_column)
        return bool(fetch(connection, statement.format(hot_relation(connection, dataset), time)))


def group_equal_values(database: Postgres, kind: TextType, texts: Sequence[str]) -> list[list[str]]:
    """Let PostgreSQL sort strings as values of the type `kind`, and group the strings that have equal values.

    For example, the numerics "1.0" and "1.00" form one group. Within a group, the shortest string comes first.

    Raises:
        PermanentError: A string is not a valid value of the type, or the type cannot be sorted.
    """
    statement = """SELECT array_agg(x ORDER BY length(x), x COLLATE "C") FROM unnest({texts}::text[]) AS x
                   GROUP BY x::{type} ORDER BY x::{type}"""
    return [group for (group,) in _query_texts(database, statement, kind, texts)]


def canonical_spellings(database: Postgres, kind: TextType, texts: Sequence[str]) -> dict[str, str]:
    """Map each string to the form in which PostgreSQL prints it after parsing it as the type `kind`.

    Raises PermanentError if a string is not a valid value of the type.
    """
    return dict(_query_texts(database, "SELECT x, x::{type}::text FROM unnest({texts}::text[]) AS x", kind, texts))


def _query_texts(database: Postgres, statement: str, kind: TextType, texts: Sequence[str]) -> list[tuple[Any, ...]]:
    if not texts:
        return []
    # `format_type` has quoted the name.
    composed = sql.SQL(statement).format(texts=sql.Literal(list(texts)), type=sql.SQL(kind.name))
    with database.transaction("compare", kind.name, read_only=True) as connection:
        return fetch(connection, composed)
