"""Find the materialized views and TimescaleDB continuous aggregates that are built on tiered tables.

An erasure searches these views and reports them, but never changes them. A refresh would lose the results for rows that
have been moved, and PostgreSQL does not record which of a view's rows come from one person.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass

from psycopg2.extensions import connection as Connection

from tiering.model.subjects import SubjectColumn
from tiering.stores.postgres.connection import fetch
from tiering.stores.postgres.partitions import regclass, relation_exists

# No dependency leads from an aggregate's query to the hypertable that stores its result.
_AGGREGATES = """
    SELECT query.oid, storage.oid, format('%%I.%%I', user_view_schema, user_view_name)
    FROM _timescaledb_catalog.continuous_agg JOIN _timescaledb_catalog.hypertable h ON h.id = mat_hypertable_id
    JOIN relation query ON (query.nspname, query.relname) = (direct_view_schema, direct_view_name)
    JOIN relation storage ON (storage.nspname, storage.relname) = (h.schema_name, h.table_name)"""
_NO_AGGREGATES = "SELECT 0::oid, 0::oid, '' WHERE false"
_DERIVED = """
    WITH RECURSIVE relation AS NOT MATERIALIZED (
        SELECT c.oid, c.tableoid AS catalog, relnamespace, nspname, relname, relkind
        FROM pg_class c JOIN pg_namespace n ON n.oid = relnamespace
    ), aggregate (query, storage, name) AS ({aggregates}
    ), reached (catalog, oid) AS (
        SELECT catalog, oid FROM relation WHERE nspname || '.' || relname = ANY(%(tables)s)
            OR nspname IN ('live', 'warm') AND relname || '_' ^@ ANY(%(prefixes)s)
        UNION SELECT tableoid, oid FROM pg_proc
              WHERE pronamespace = to_regnamespace('live') AND proname || '_' ^@ ANY(%(prefixes)s)
        UNION SELECT reader.* FROM reached, LATERAL (
            SELECT CASE WHEN r.oid IS NULL THEN classid ELSE 'pg_class'::regclass::oid END, coalesce(ev_class, objid)
            FROM pg_depend LEFT JOIN pg_rewrite r ON (r.tableoid, r.oid) = (classid, objid)
            WHERE (refclassid, refobjid) = (reached.catalog, reached.oid)
              AND (ev_type = '1' OR classid = 'pg_proc'::regclass)
            UNION ALL SELECT reached.catalog, inhrelid FROM pg_inherits WHERE inhparent = reached.oid
            UNION ALL SELECT reached.catalog, storage FROM aggregate WHERE query = reached.oid) AS reader)
    SELECT coalesce(name, format('%%I.%%I', nspname, relname)), name IS NOT NULL, nspname || '.' || relname,
           ARRAY(SELECT chunk.nspname || '.' || chunk.relname
                 FROM pg_inherits JOIN relation chunk ON chunk.oid = inhrelid WHERE inhparent = c.oid),
           has_schema_privilege(relnamespace, 'USAGE') AND has_table_privilege(c.oid, 'SELECT')
    FROM reached JOIN relation c USING (catalog, oid) LEFT JOIN aggregate ON storage = c.oid
    WHERE name IS NOT NULL OR relkind = 'm' AND (SELECT relispopulated FROM pg_class WHERE oid = c.oid) ORDER BY 1"""


@dataclass(frozen=True, slots=True)
class DerivedCopy:
    """A materialized view or a continuous aggregate. `storage` is the `schema.table` that has its rows."""

    name: str
    is_aggregate: bool
    storage: str
    chunks: list[str]
    is_readable: bool

    @property
    def kind(self) -> str:
        """The object's type in words: "continuous aggregate" or "materialized view"."""
        return "continuous aggregate" if self.is_aggregate else "materialized view"

    @property
    def remedy(self) -> str:
        """Instructions with which the user can remove a person's rows from this view or aggregate."""
        if self.is_aggregate:
            return f"DELETE those rows FROM {regclass(self.storage)}; a refresh would lose the ranges that have moved"
        return "REFRESH it; it then includes rows that have moved only if it reads them from a `live` view"


def list_derived_copies(connection: Connection, subjects: Iterable[SubjectColumn]) -> list[DerivedCopy]:
    """List the materialized views and continuous aggregates derived from these datasets or their children.

    This follows dependencies on the datasets' tables, views and functions.
    """
    tables = []
    prefixes = []
    for subject in subjects:
        for dataset in subject.dataset.family:
            tables.append(dataset.hot_table)
            prefixes.append(f"{dataset.name}_")
    has_timescale = relation_exists(connection, "_timescaledb_catalog.continuous_agg")
    statement = _DERIVED.format(aggregates=_AGGREGATES if has_timescale else _NO_AGGREGATES)
    return [DerivedCopy(*row) for row in fetch(connection, statement, {"tables": tables, "prefixes": prefixes})]
