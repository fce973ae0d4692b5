"""Find out from the catalog which value `ALTER TABLE … ADD COLUMN` gave to the rows that a table already had.

PostgreSQL stores a constant or stable default once per partition, in `pg_attribute.attmissingval`, where a later SET
DEFAULT does not change it. A volatile default is written into each row instead. That rewrites the partition, and any
rewrite clears `attmissingval`. Source: https://www.postgresql.org/docs/current/catalog-pg-attribute.html
"""

from __future__ import annotations

import re
from collections.abc import Collection

from psycopg2 import sql
from psycopg2.extensions import connection as Connection

from tiering.model import Dataset
from tiering.stores.postgres import partitions
from tiering.stores.postgres.connection import fetch, fetch_value

# File numbers and OIDs come from one counter, so a partition whose file is older than the column's default has not been
# rewritten since. If it has no missing value either, the default was set after the column had been added without one.
_EVIDENCE = """
    SELECT a.attnum, format_type(a.atttypid, a.atttypmod), a.attnotnull OR a.attgenerated <> '',
           coalesce(d.adbin, t.typdefaultbin)::text, coalesce(pg_get_expr(d.adbin, d.adrelid), t.typdefault),
           (SELECT relfilenode < d.oid FROM pg_class WHERE oid = to_regclass(%(late)s)),
           t.typtype = 'd' AND a.attgenerated = '' AND (d.oid IS NULL OR EXISTS (
               SELECT FROM pg_depend WHERE classid = 'pg_class'::regclass AND objid = a.attrelid
                 AND objsubid = a.attnum AND refobjid = t.oid AND xmin = d.xmin)),
           coalesce(array_to_string(a.attmissingval, ''), (
            SELECT array_to_string(p.attmissingval, '') FROM pg_inherits i
            JOIN pg_attribute p ON p.attrelid = i.inhrelid AND p.attname = a.attname AND p.atthasmissing
            WHERE i.inhparent = a.attrelid ORDER BY i.inhrelid = to_regclass(%(late)s) DESC, i.inhrelid LIMIT 1))
    FROM pg_attribute a JOIN pg_type t ON t.oid = a.atttypid
    LEFT JOIN pg_attrdef d ON d.adrelid = a.attrelid AND d.adnum = a.attnum
    WHERE a.attrelid = to_regclass(%(parent)s) AND a.attnum = ANY(%(numbers)s) AND NOT a.attisdropped"""

_CONSTANT_NODES = {"CONST", "COERCETODOMAIN", "RELABELTYPE", "FUNCEXPR"}
_FUNCTION_CALL = re.compile(r":funcformat [03] ")
"""Matches a function call, other than a cast, in the node tree in which PostgreSQL stores an expression."""


def initial_values(connection: Connection, dataset: Dataset, numbers: Collection[int]) -> dict[int, str | None]:
    """Return the value that existing rows received when each of these columns was added, by column number (attnum).

    The value is given as text, or as None for NULL. A column is omitted if the rows received different values (from a
    volatile default, an identity or a generation expression), or if a table rewrite has erased that information.
    """
    parent = partitions.regclass(partitions.hot_parent(dataset))
    late_table = partitions.regclass(
        dataset.table if dataset.parent else partitions.late_partition(connection, dataset)
    )
    rows = fetch(connection, _EVIDENCE, {"parent": parent, "late": late_table, "numbers": list(numbers)})
    values: dict[int, str | None] = {}
    for number, pg_type, has_values, tree, expression, is_set_later, is_of_domain, missing_value in rows:
        if missing_value is not None:
            values[number] = missing_value
        elif is_of_domain and tree and _is_constant(tree):  # a domain with constraints always causes a rewrite
            statement = sql.SQL("SELECT CASE WHEN num_nulls(v) = 0 THEN format('%s', v) END FROM CAST({} AS {}) v")
            values[number] = fetch_value(connection, statement.format(sql.SQL(expression), sql.SQL(pg_type)))
        elif not has_values and (tree is None or is_set_later):
            values[number] = None
    return values


def _is_constant(tree: str) -> bool:
    return set(re.findall(r"\{([A-Z]+)", tree)) <= _CONSTANT_NODES and not _FUNCTION_CALL.search(tree)
