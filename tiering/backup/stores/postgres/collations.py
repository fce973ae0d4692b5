"""Compare the collation versions that a database has recorded with those of its server's C library and ICU."""

from __future__ import annotations

from contextlib import closing

from psycopg2.extensions import connection as Connection
from pydantic import SecretStr

from tiering.backup.plan.collations import CollationChange
from tiering.stores.postgres.connection import Postgres, fetch, fetch_value

_DEFAULT_VERSION_SINCE = 150_000
_DEFAULT_COLLATION = """
    SELECT datcollversion, actual FROM pg_database, pg_database_collation_actual_version(oid) actual
    WHERE datname = current_database() AND datcollversion <> actual"""

# A server has hundreds of collations that nothing uses, and it may lack their locales, so those are not evaluated.
_USED_COLLATIONS = """
    WITH used AS MATERIALIZED (
        SELECT c.oid, format('%I.%I', nspname, collname) AS name, collversion
        FROM pg_collation c JOIN pg_namespace n ON n.oid = collnamespace
        WHERE collversion IS NOT NULL
          AND c.oid IN (SELECT refobjid FROM pg_depend WHERE refclassid = 'pg_collation'::regclass))
    SELECT oid, name, collversion, actual FROM used, pg_collation_actual_version(oid) actual
    WHERE collversion <> actual ORDER BY name"""

# The catalog does not say which collations an index's expression or predicate gets from the table's columns.
_INDEXES = """
    SELECT format('%%I.%%I', nspname, relname)
    FROM pg_index JOIN pg_class c ON c.oid = indexrelid JOIN pg_namespace n ON n.oid = relnamespace
    WHERE relkind = 'i' AND relpersistence <> 't' AND (
        %(collation)s::oid = ANY (indcollation::oid[])
        OR EXISTS (SELECT FROM pg_depend WHERE (classid, objid, refclassid, refobjid)
                       = (c.tableoid, c.oid, 'pg_collation'::regclass, %(collation)s::oid))
        OR (indexprs IS NOT NULL OR indpred IS NOT NULL)
            AND EXISTS (SELECT FROM pg_attribute WHERE (attrelid, attcollation) = (indrelid, %(collation)s::oid)))
    ORDER BY 1"""

# An index on a composite or range type does not show the collations inside that type.
_IS_INSIDE_TYPE = """
    SELECT FROM pg_range WHERE rngcollation = %(collation)s::oid
    UNION ALL
    SELECT FROM pg_attribute JOIN pg_class c ON c.oid = attrelid
    WHERE relkind = 'c' AND attcollation = %(collation)s::oid"""


def find_collation_changes(url: SecretStr, subject: str) -> list[CollationChange]:
    """List the changed collations that the database of a URL uses. Read-only, and any role may call it."""
    with (
        closing(Postgres(url, subject)) as database,
        database.transaction("compare the collation versions of", subject, read_only=True) as connection,
    ):
        return read_collation_changes(connection)


def read_collation_changes(connection: Connection) -> list[CollationChange]:
    """List the collations of the connected database whose version has changed since it was recorded.

    On PostgreSQL 14, the default collation cannot be checked, because its version is not recorded.
    """
    database = fetch_value(connection, "SELECT quote_ident(current_database())")
    changes = []
    if connection.server_version >= _DEFAULT_VERSION_SINCE:
        for recorded, actual in fetch(connection, _DEFAULT_COLLATION):
            changes.append(CollationChange(database, "", recorded, actual))
    for oid, name, recorded, actual in fetch(connection, _USED_COLLATIONS):
        indexes = None
        if not fetch(connection, _IS_INSIDE_TYPE, {"collation": oid}):
            indexes = tuple(index for (index,) in fetch(connection, _INDEXES, {"collation": oid}))
        changes.append(CollationChange(database, name, recorded, actual, indexes))
    return changes
