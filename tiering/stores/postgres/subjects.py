"""Find out how PostgreSQL compares the values of a subject column, which identifies a person for erasure.

Functions join the caller's transaction.
"""

from __future__ import annotations

from collections.abc import Sequence

from psycopg2.extensions import connection as Connection

from tiering.model.subjects import CITEXT, IdType
from tiering.stores.postgres.connection import fetch, fetch_value
from tiering.stores.postgres.partitions import regclass

_ID_TYPES = {
    **dict.fromkeys(("text", "varchar", "name", "anyenum", CITEXT), IdType.TEXT),
    **dict.fromkeys(("int2", "int4", "int8", "oid"), IdType.INTEGER),
    "bpchar": IdType.PADDED,
    "numeric": IdType.NUMERIC,
    "uuid": IdType.UUID,
    "bytea": IdType.BYTES,
}
_BASE_TYPE = """
    WITH RECURSIVE chain (oid) AS (
        SELECT to_regtype(%s)::oid UNION SELECT typbasetype FROM pg_type JOIN chain USING (oid))
    SELECT CASE typtype WHEN 'e' THEN 'anyenum' ELSE typname END, format_type(oid, NULL)
    FROM pg_type JOIN chain USING (oid) WHERE typtype <> 'd'"""
_COLLATION = """
    SELECT CASE WHEN NOT collisdeterministic THEN format('"%%s"."%%s"', replace(nspname, '"', '""'),
                                                         replace(collname, '"', '""')) END
    FROM unnest(%s::text[]) WITH ORDINALITY AS tables (name, rank)
    JOIN pg_attribute ON attrelid = to_regclass(name) AND attname = %s
    JOIN pg_collation c ON c.oid = attcollation JOIN pg_namespace n ON n.oid = collnamespace ORDER BY rank LIMIT 1"""


def read_comparison(
    connection: Connection, tables: Sequence[str], column: str, pg_type: str
) -> tuple[IdType | None, str, str]:
    """Return how PostgreSQL compares the column that identifies a person, as (kind of ID, base type, collation).

    The collation is taken from the first of `tables` that has the column, and is empty if it is deterministic.
    """
    [(type_name, base_type)] = fetch(connection, _BASE_TYPE, (pg_type,))
    collation = fetch_value(connection, _COLLATION, (list(map(regclass, tables)), column)) or ""
    return _ID_TYPES.get(type_name), base_type, CITEXT if type_name == CITEXT else collation
