"""Let PostgreSQL parse a statement, without running it, and describe the objects that the statement uses."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from functools import cache, partial

from psycopg2.extensions import connection as Connection

from tiering.model import EXACT_COLUMN, Dataset
from tiering.model.time_settings import TimeSettings
from tiering.query.auto.plan.catalog import ENUM, CollationInfo, FunctionInfo, RelationInfo, StatementCatalog, TypeInfo
from tiering.query.auto.plan.select import quote_name
from tiering.query.auto.plan.tree import PgNode, Unlisted, list_oids, parse_tree
from tiering.query.postgres.binding import bind_columns, define_tables, open_statement_session
from tiering.query.postgres.stores.session import (
    RESULT_VIEW,
    QuerySession,
    ResultColumn,
)
from tiering.query.postgres.stores.temp_table import TempTable
from tiering.query.stores import zones
from tiering.stores.opening import Stores
from tiering.stores.postgres.connection import fetch, fetch_value
from tiering.stores.postgres.partitions import regclass

TREE_BYTES_MAX = 20_000_000
"""The size of the largest parse tree that is translated, which is about that of a list of 40,000 values."""

# The hash depends on the server's byte order, as the constants in the tree do.
_TREE = f"""SELECT CASE WHEN length(ev_action::text) <= {TREE_BYTES_MAX} THEN ev_action::text END,
                   hashtext('tiering') = 1066642682 AND getdatabaseencoding() = 'UTF8'
            FROM pg_rewrite WHERE ev_class = '{RESULT_VIEW}'::regclass"""

_HARMLESS = (
    "random|random_normal|clock_timestamp|timeofday|gen_random_uuid|uuidv[47]|array_(sample|shuffle)"
    "|pg_(total_relation|relation|table|indexes|database)_size"
)
"""The built-in functions that are VOLATILE, but change nothing."""
_VOLATILE_FUNCTIONS = rf"""
    WITH RECURSIVE views (oid) AS (
        SELECT '{RESULT_VIEW}'::regclass::oid
        UNION SELECT refobjid FROM views JOIN pg_rewrite r ON ev_class = views.oid
              JOIN pg_depend ON (classid, objid, refclassid) = ('pg_rewrite'::regclass, r.oid, 'pg_class'::regclass)
              JOIN pg_class c ON c.oid = refobjid AND relkind = 'v'),
    trees (tree) AS (SELECT ev_action::text FROM views JOIN pg_rewrite ON ev_class = views.oid),
    domains (oid) AS (
        SELECT found[1]::oid FROM trees, regexp_matches(tree, ':resulttype (\d+)', 'g') found
        UNION SELECT typbasetype FROM domains JOIN pg_type USING (oid)),
    checks (tree) AS (SELECT conbin::text FROM pg_constraint JOIN domains ON contypid = domains.oid AND contypid <> 0),
    called (oid) AS (
        SELECT DISTINCT found[1]::oid FROM (TABLE trees UNION ALL TABLE checks) t,
        regexp_matches(tree, ':(?:funcid|opfuncid|aggfnoid|winfnoid) (\d+)', 'g') found)
    SELECT DISTINCT proname FROM called LEFT JOIN pg_aggregate ON aggfnoid = called.oid
    JOIN pg_proc p ON p.oid = ANY (ARRAY[called.oid, aggtransfn::oid, aggfinalfn::oid])
    WHERE provolatile = 'v' AND NOT (pronamespace = 'pg_catalog'::regnamespace AND proname ~ '^({_HARMLESS})$')"""

# A plain function is built in, and takes and returns no pseudo-type. Of the STABLE ones, only those for times count,
# because the others read the session's state. `scale` would see the decimal places that DuckDB adds.
_FUNCTIONS = """
    SELECT p.oid::text, proname, nspname = 'pg_catalog', quote_ident(nspname) || '.' || quote_ident(proname),
           nspname = 'pg_catalog' AND prokind = 'f' AND provariadic = 0 AND proname <> 'scale'
           AND (provolatile = 'i' OR provolatile = 's' AND proname ~ '^(now$|to_char$|date|time|extract$|make_time)')
           AND NOT EXISTS (SELECT FROM pg_type t WHERE t.oid = ANY (proargtypes::oid[] || prorettype) AND typtype = 'p')
    FROM pg_proc p JOIN pg_namespace n ON n.oid = pronamespace WHERE p.oid = ANY (%s::oid[])"""
_OPERATORS = """SELECT oid::text, oprname, oprnamespace = 'pg_catalog'::regnamespace FROM pg_operator
                WHERE oid = ANY (%s::oid[])"""
_TYPES = f"""
    SELECT t.oid::text,
           CASE WHEN t.typtype = 'e' THEN '{ENUM}'
                WHEN base.oid IN ('text'::regtype, 'varchar'::regtype) THEN 'text'
                WHEN t.typnamespace = 'pg_catalog'::regnamespace THEN t.typname::text
                ELSE t.typnamespace::regnamespace || '.' || t.typname END,
           CASE WHEN base.oid IN ('text'::regtype, 'varchar'::regtype) THEN 'pg_catalog.text'
                ELSE t.typnamespace::regnamespace || '.' || quote_ident(t.typname) END,
           base.typtype IN ('d', 'p')
               OR EXISTS (SELECT FROM pg_cast
                          WHERE (castsource, casttarget) = (base.oid, 'text'::regtype) AND castfunc <> 0),
           coalesce((SELECT json_object_agg(oid, enumlabel ORDER BY enumsortorder) FROM pg_enum
                     WHERE enumtypid = t.oid), '{{}}')
    FROM pg_type t JOIN pg_type base ON base.oid = coalesce(nullif(t.typbasetype, 0), t.oid)
    WHERE t.oid = ANY (%s::oid[])"""
# to_jsonb hides that the columns for the provider and the locale differ between versions. "d" is the default collation.
_COLLATIONS = """
    SELECT c.oid::text, collnamespace::regnamespace || '.' || quote_ident(collname), locale,
           provider = 'b' OR provider = 'c' AND locale IN ('C', 'POSIX', 'C.UTF-8', 'C.utf8'),
           collisdeterministic, locale !~* '^(tr|az|lt)'
    FROM pg_collation c, to_jsonb(c) j,
         (SELECT to_jsonb(pg_database) FROM pg_database WHERE datname = current_database()) database (d),
         LATERAL (SELECT
             CASE collprovider WHEN 'd' THEN coalesce(d ->> 'datlocprovider', 'c') ELSE collprovider::text END,
             CASE collprovider WHEN 'd' THEN coalesce(d ->> 'datlocale', d ->> 'daticulocale', d ->> 'datcollate')
                  ELSE coalesce(j ->> 'colllocale', j ->> 'colliculocale', collcollate) END) facts (provider, locale)
    WHERE c.oid = ANY (%s::oid[])"""
_RELATIONS = """
    SELECT c.oid::text, nspname, relname, c.relnamespace = pg_my_temp_schema(),
           relkind IN ('r', 'p', 'm') AND nspname !~ '^(pg_|information_schema$)',
           (SELECT json_object_agg(attnum, attname) FROM pg_attribute
            WHERE attrelid = c.oid AND attnum > 0 AND NOT attisdropped)
    FROM pg_class c JOIN pg_namespace n ON n.oid = relnamespace WHERE c.oid = ANY (%s::oid[])"""
_NOT_NULL = "SELECT attname FROM pg_attribute WHERE attrelid = to_regclass(%s) AND attnotnull"


@dataclass(frozen=True, slots=True)
class Analysis:
    """A statement that PostgreSQL has parsed, in a transaction that is still open.

    Attributes:
        tables: The empty temporary tables that stand in for datasets, by name.
    """

    session: QuerySession
    columns: Sequence[ResultColumn]
    tables: Mapping[str, TempTable]

    def list_volatile_functions(self) -> list[str]:
        """List the VOLATILE functions that the statement calls, also through views and the checks of domains."""
        return [name for (name,) in fetch(self.session.connection, _VOLATILE_FUNCTIONS)]

    @contextmanager
    def read_tree(self) -> Iterator[tuple[PgNode, StatementCatalog]]:
        """Yield the statement's parse tree and its objects. PostgreSQL can evaluate constants within the block.

        Raises:
            Unlisted: The tree is too large or too deep, or its constants cannot be decoded.
            BadQuery: A constant expression fails.
        """
        connection = self.session.connection
        [(text, is_decodable)] = fetch(connection, _TREE)
        if text is None or not is_decodable:
            raise Unlisted("a statement of this size" if text is None else "this server's encoding or byte order")
        try:
            (view,) = parse_tree(text)
            # The view selects from the statement, which is its only subquery.
            query = next(source["subquery"] for source in view["rtable"] if "subquery" in source)
            catalog = self._read_catalog(query)
            with self.session.read_only():
                yield query, catalog
        except RecursionError:
            raise Unlisted("a statement that is nested this deeply") from None

    def _read_catalog(self, query: PgNode) -> StatementCatalog:
        connection = self.session.connection
        times = self.session.times
        oids = list_oids(query)

        def read(statement: str, kind: str) -> dict[str, list]:  # type: ignore[type-arg]
            rows = fetch(connection, statement, (oids[kind],)) if any(oids[kind]) else []
            return {oid: facts for oid, *facts in rows}

        return StatementCatalog(
            functions={oid: FunctionInfo(*facts) for oid, facts in read(_FUNCTIONS, "functions").items()},
            operators={oid: FunctionInfo(*facts) for oid, facts in read(_OPERATORS, "operators").items()},
            types={oid: TypeInfo(*facts) for oid, facts in read(_TYPES, "types").items()},
            collations={oid: CollationInfo(*facts) for oid, facts in read(_COLLATIONS, "collations").items()},
            relations={oid: self._describe_relation(*facts) for oid, facts in read(_RELATIONS, "relations").items()},
            time_zone="UTC" if times.is_utc else times.time_zone,
            evaluate=cache(partial(_evaluate, connection)),
            has_same_offsets=cache(partial(zones.has_same_offsets, connection, times.time_zone)),
        )

    def _describe_relation(
        self, schema: str, name: str, is_temporary: bool, is_table: bool, columns: Mapping[str, str] | None
    ) -> RelationInfo:
        columns = columns or {}
        text = f"{quote_name(schema)}.{quote_name(name)}" if is_table else None
        not_null_names: frozenset[str] = frozenset()
        if is_temporary and name in self.tables:
            dataset = self.tables[name].dataset
            text = quote_name(dataset.name)
            rows = fetch(self.session.connection, _NOT_NULL, (regclass(dataset.hot_table),))
            not_null_names = frozenset(column for (column,) in rows)
        if len({column.lower() for column in (*columns.values(), EXACT_COLUMN)}) <= len(columns):
            text = None  # DuckDB ignores the case of names
        return RelationInfo(name, text, columns, not_null_names)


def _evaluate(connection: Connection, expression: str) -> str | None:
    """Return a value as text. JSON has dates in the ISO format under any date style."""
    text: str | None = fetch_value(
        connection, f"SELECT pg_catalog.to_json({expression}) OPERATOR(pg_catalog.#>>) '{{}}'"
    )
    return text


@contextmanager
def analyze_statement(
    stores: Stores, statement: str, aliases: Mapping[str, Dataset], times: TimeSettings
) -> Iterator[Analysis]:
    """Let PostgreSQL parse a statement against empty temporary tables.

    Raises:
        BadQuery: PostgreSQL rejects the statement.
        AccessDenied, StoreUnavailable: The session cannot create temporary tables.
    """
    with open_statement_session(stores, times) as session:
        tables = define_tables(stores, session, statement, aliases)
        columns = bind_columns(session, statement, tables)
        yield Analysis(session, columns, {table.name: table for table in tables})
