"""Query PostgreSQL's catalogs about a table's foreign keys, indexes and size, for moving its rows in batches.

The functions run in the caller's transaction.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

from psycopg2.extensions import connection as Connection

from tiering.model import Dataset
from tiering.stores.postgres import partitions
from tiering.stores.postgres.catalog_cache import fetch_catalog
from tiering.stores.postgres.catalog_sql import COLUMN_NAMES, TREE
from tiering.stores.postgres.connection import fetch, fetch_value
from tiering.stores.postgres.partitions import regclass

SMALL_BYTES_MAX = 8 << 20
"""The size of a table that every run can afford to read in full."""


@dataclass(frozen=True, slots=True)
class ForeignKey:
    """A foreign key from the `columns` of `table` to the `referenced` columns of another table.

    Attributes:
        is_optional: Whether any of the foreign key's columns may be NULL.
        outlives: Whether a row is kept when the row that it refers to is deleted (SET NULL or SET DEFAULT).
    """

    name: str
    table: str
    columns: tuple[str, ...]
    referenced: tuple[str, ...]
    is_optional: bool = False
    outlives: bool = False


def moves_by_rows(connection: Connection, dataset: Dataset) -> bool:
    """Return whether a dataset's data is moved in batches of rows, instead of as whole partitions."""
    return bool(dataset.table) and not partitions.has_unit_partitions(connection, dataset)


def referencing_keys(connection: Connection, table: str) -> list[ForeignKey]:
    """List the foreign keys that refer to a table or to its partitions."""
    rows = fetch_catalog(
        connection,
        f"""{TREE}, keys AS (SELECT * FROM pg_constraint WHERE contype = 'f' AND confrelid IN (TABLE tree))
            SELECT conname, nspname || '.' || relname, {COLUMN_NAMES.format("conkey", "conrelid")},
                   {COLUMN_NAMES.format("confkey", "confrelid")},
                   EXISTS (SELECT FROM pg_attribute WHERE attrelid = conrelid AND attnum = ANY(conkey)
                           AND NOT attnotnull), confdeltype IN ('n', 'd')
            FROM keys JOIN pg_class c ON c.oid = conrelid JOIN pg_namespace n ON n.oid = relnamespace
            WHERE conparentid NOT IN (SELECT oid FROM keys) ORDER BY 2, 1""",
        {"table": regclass(table)},
    )
    return [
        ForeignKey(name, child, tuple(columns), tuple(referenced), *flags)
        for name, child, columns, referenced, *flags in rows
    ]


def is_heap(connection: Connection, table: str) -> bool:
    """Return whether a table has no partitions or chunks, so that `ctid` identifies a row."""
    statement = """SELECT relkind = 'r' AND NOT EXISTS (SELECT FROM pg_inherits WHERE inhparent = c.oid)
                   FROM pg_class c WHERE oid = to_regclass(%s)"""
    return bool(fetch_value(connection, statement, (regclass(table),)))


def has_time_column(connection: Connection, table: str) -> bool:
    """Return whether a table has a column of dates or timestamps."""
    statement = """SELECT FROM pg_attribute WHERE attrelid = to_regclass(%s) AND NOT attisdropped
                   AND atttypid = ANY('{date,timestamp,timestamptz}'::regtype[])"""
    return bool(fetch_catalog(connection, statement, (regclass(table),)))


def has_index(connection: Connection, table: str, columns: Sequence[str]) -> bool:
    """Return whether the table has a valid, non-partial B-tree index that starts with one of these columns."""
    statement = """SELECT FROM pg_index x JOIN pg_class c ON c.oid = indexrelid JOIN pg_am m ON m.oid = relam
                   JOIN pg_attribute ON attrelid = indrelid AND attnum = indkey[0]
                   WHERE indrelid = to_regclass(%s) AND attname = ANY(%s) AND amname = 'btree' AND indisvalid
                     AND indpred IS NULL"""
    return bool(fetch(connection, statement, (regclass(table), list(columns))))


def has_brin(connection: Connection, table: str, column: str) -> bool:
    """Return whether the table has a valid, non-partial BRIN index that includes this column."""
    statement = """SELECT FROM pg_index x JOIN pg_class c ON c.oid = indexrelid JOIN pg_am m ON m.oid = relam
                   JOIN pg_attribute ON attrelid = indrelid AND attnum = ANY(indkey)
                   WHERE indrelid = to_regclass(%s) AND attname = %s AND amname = 'brin' AND indisvalid
                     AND indpred IS NULL"""
    return bool(fetch(connection, statement, (regclass(table), column)))


def read_primary_key(connection: Connection, table: str) -> list[str]:
    """Return the columns of a table's primary key, in its order."""
    statement = """SELECT attname FROM pg_index, unnest(indkey) WITH ORDINALITY k(number, place), pg_attribute
                   WHERE indrelid = to_regclass(%s) AND indisprimary AND (attrelid, attnum) = (indrelid, number)
                   ORDER BY place"""
    return [name for (name,) in fetch(connection, statement, (partitions.regclass(table),))]


def count_pages(connection: Connection, table: str) -> int:
    """Count the heap pages of a table with its partitions or chunks; 0 if it does not exist."""
    statement = f"{TREE} SELECT sum(pg_relation_size(id))::bigint / current_setting('block_size')::integer FROM tree"
    return int(fetch_catalog(connection, statement, {"table": regclass(table)})[0][0] or 0)


def estimate_reusable_bytes(connection: Connection, table: str) -> int | None:
    """Estimate the free space in a table's files as of its last VACUUM or ANALYZE; None without statistics."""
    # A row has about 34 bytes of header and padding, and a page leaves half a row unused.
    statement = f"""{TREE} SELECT sum(pg_total_relation_size(c.oid) * greatest(0,
                        1 - reltuples * width / relpages / (current_setting('block_size')::int - width / 2)))::bigint
                    FROM pg_class c JOIN pg_namespace n ON n.oid = relnamespace,
                         LATERAL (SELECT 34 + sum(avg_width * (1 - null_frac)) FROM pg_stats
                                  WHERE (schemaname, tablename) = (nspname, c.relname) AND NOT inherited) mean (width)
                    WHERE c.oid = ANY (ARRAY(TABLE tree)) AND relkind = 'r' AND relpages > 0 AND width IS NOT NULL"""
    size: int | None = fetch_value(connection, statement, {"table": regclass(table)})
    return size


def schema_signature(connection: Connection, names: Sequence[str]) -> str:
    """Return a text that changes with the tables' files, columns, triggers, rules, publications and foreign keys."""
    # Every change of a catalog row gives it a new xmin. Triggers are described instead, because a batch may disable
    # them and enable them again. A foreign key appears as internal triggers on both tables.
    statement = """SELECT string_agg(concat(c.oid, '/', relfilenode, relhasrules,
                       ARRAY(SELECT xmin FROM pg_attribute WHERE attrelid = c.oid ORDER BY attnum),
                       ARRAY(SELECT concat(oid, tgenabled, tgtype, tgfoid, md5(tgqual)) FROM pg_trigger
                             WHERE tgrelid = c.oid ORDER BY oid),
                       ARRAY(SELECT xmin FROM pg_publication_rel WHERE prrelid = c.oid ORDER BY oid),
                       ARRAY(SELECT xmin FROM pg_publication ORDER BY oid)), '' ORDER BY c.oid)
                   FROM pg_class c WHERE c.oid = ANY(%s::regclass[])"""
    return str(fetch_value(connection, statement, (list(map(regclass, names)),)))


def row_bytes(connection: Connection, table: str) -> float | None:
    """Estimate the disk space of a row with its index entries; None if the table has not been analysed."""
    statement = f"""{TREE} SELECT sum(pg_total_relation_size(oid))::float8 / nullif(sum(reltuples), 0) FROM pg_class
                    WHERE oid IN (TABLE tree) AND relkind = 'r' AND reltuples > 0"""
    size: float | None = fetch_value(connection, statement, {"table": regclass(table)})
    return size
