"""Make `DROP TYPE … CASCADE` fail while Tiering's tables have a column of that type.

CASCADE would drop the column, and with it the moved values. It passes every ordinary dependency, and event triggers
need a superuser. But PostgreSQL never drops a partition's index without the index of the partitioned table
(`reportDependentObjects` in dependency.c). So each dataset has an empty partition whose index mentions its types, while
the parent's index mentions none. The two match, because PostgreSQL simplifies their predicates before it compares them.

Functions join the caller's transaction. See docs/decisions/0088-stale-rows.md.
"""

from __future__ import annotations

from collections.abc import Collection

from psycopg2 import sql
from psycopg2.extensions import connection as Connection

from tiering.stores.postgres import partitions
from tiering.stores.postgres.connection import execute_format, fetch

PARENT_TABLE = "tiering.type_guard"
PARENT_INDEX = "that keeps moved values; see tiering enum-migration --help"
"""PostgreSQL's error shows this name."""

_GUARDED_AND_USED_TYPES = """
    SELECT ARRAY(SELECT refobjid::regtype::text FROM pg_depend
                 WHERE (classid, objid, refclassid) = ('pg_class'::regclass, to_regclass(%s), 'pg_type'::regclass)),
           ARRAY(SELECT DISTINCT atttypid::regtype::text FROM pg_attribute JOIN pg_type t ON t.oid = atttypid
                 WHERE attrelid = ANY(ARRAY(SELECT to_regclass(unnest(%s::text[]))::oid))
                   AND attname <> ALL(%s) AND attnum > 0 AND typnamespace <> 'pg_catalog'::regnamespace)"""


def guard_types(connection: Connection, dataset: str, tables: Collection[str], ignored: Collection[str] = ()) -> None:
    """Protect exactly the types of these tables' columns, except for built-in types and the `ignored` columns.

    Nothing is locked if they are already protected.
    """
    table = f"{PARENT_TABLE}_{dataset}"
    index = f"types of {dataset}"
    parameters = partitions.regclass(f"tiering.{index}"), list(map(partitions.regclass, tables)), list(ignored)
    [(guarded_types, types)] = fetch(connection, _GUARDED_AND_USED_TYPES, parameters)
    if set(guarded_types) == set(types):
        return
    execute_format(connection, "DROP TABLE IF EXISTS {}", table)
    if not types:
        return
    mentions = [sql.SQL(f"NULL::{name} IS NULL") for name in sorted(types)]
    # ATTACH PARTITION finds the matching index, and attaches it.
    statements = """CREATE TABLE IF NOT EXISTS {0} (dataset text) PARTITION BY LIST (dataset);
                    CREATE TABLE {2} (dataset text);
                    CREATE INDEX {3} ON {2} (dataset) WHERE false AND {4};
                    ALTER TABLE {0} ATTACH PARTITION {2} FOR VALUES IN ({5});
                    CREATE INDEX IF NOT EXISTS {1} ON {0} (dataset) WHERE false"""
    execute_format(
        connection,
        statements,
        PARENT_TABLE,
        sql.Identifier(PARENT_INDEX),
        table,
        sql.Identifier(index),
        sql.SQL(" AND ").join(mentions),
        sql.Literal(dataset),
    )
