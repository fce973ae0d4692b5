"""Inspect and drop the chunks of a TimescaleDB hypertable.

A compressed chunk stores its rows in two places. An internal table holds compressed batches of up to 1,000 rows. The
chunk's own table holds the rows written since compression, and `FROM ONLY chunk` reads just those. An UPDATE or DELETE
replaces the batches that it touches with uncompressed rows.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass
from datetime import datetime, timedelta
from fractions import Fraction

from psycopg2 import sql
from psycopg2.extensions import connection as Connection

from tiering import errors
from tiering.model import Dataset, Span
from tiering.model.table_time import time_of
from tiering.stores.postgres.connection import execute, fetch, fetch_value, identifier
from tiering.stores.postgres.owner_partitions import is_hypertable
from tiering.stores.postgres.partitions import regclass

_UNIT_DAYS_MAX = 366
_SAMPLE_BYTES = 1 << 20

# Through JSON, because older versions lack `compress_relid`.
_CHUNKS = """
    SELECT chunk_schema || '.' || chunk_name, is_compressed, coalesce(nspname || '.' || relname, ''),
           range_start, range_end, range_start_integer, range_end_integer
    FROM timescaledb_information.chunks
    LEFT JOIN _timescaledb_catalog.compression_settings s
           ON relid = to_regclass(format('%%I.%%I', chunk_schema, chunk_name))
    LEFT JOIN pg_class c ON c.oid = to_regclass(to_jsonb(s) ->> 'compress_relid')
    LEFT JOIN pg_namespace n ON n.oid = relnamespace
    WHERE (hypertable_schema, hypertable_name, primary_dimension) = (%s, %s, %s)
    ORDER BY range_start, range_start_integer, 1"""

# Triggers and subscribers would not see the rows of a dropped chunk leave, and would see its late rows arrive twice.
_CAN_DROP = """
    SELECT pg_has_role(relowner, 'USAGE') AND current_setting('timescaledb.license') = 'timescale'
       AND EXISTS (SELECT FROM pg_settings WHERE name = 'timescaledb.enable_direct_compress_insert')
       AND NOT EXISTS (SELECT FROM pg_constraint WHERE confrelid = c.oid)
       AND NOT EXISTS (SELECT FROM pg_trigger WHERE tgrelid = c.oid AND NOT tgisinternal AND tgtype & 12 <> 0
                         AND tgenabled IN ('O', 'A') AND NOT starts_with(tgname, 'zz_tiering_')
                         AND strpos(pg_get_triggerdef(oid), '''tiering.moving''') = 0)
       AND NOT EXISTS (SELECT FROM pg_publication p, pg_get_publication_tables(p.pubname::text) published
                       WHERE published.relid IN (SELECT c.oid UNION SELECT inhrelid FROM pg_inherits
                                                 WHERE inhparent = c.oid))
    FROM pg_class c WHERE oid = to_regclass(%s)"""


@dataclass(frozen=True, slots=True)
class Chunk:
    """One chunk of a hypertable. `batch_table` holds its compressed rows, and is "" if it is not compressed."""

    name: str
    is_compressed: bool
    batch_table: str
    begin: datetime
    end: datetime


def read_extension_schema(connection: Connection) -> sql.SQL:
    """Return the quoted schema of TimescaleDB's public functions, which need not be on the search_path."""
    statement = "SELECT extnamespace::regnamespace FROM pg_extension WHERE extname = 'timescaledb'"
    return sql.SQL(fetch_value(connection, statement))


def list_chunks(connection: Connection, dataset: Dataset, table: str = "") -> list[Chunk]:
    """List the chunks of a dataset's hypertable, or of its copy `table`, oldest first.

    The list is empty unless the hypertable is partitioned by the dataset's time column.
    """
    table = table or dataset.table
    if not table or not is_hypertable(connection, table):
        return []
    chunks = []
    for name, is_compressed, batch_table, *bounds in fetch(
        connection, _CHUNKS, (*table.split(".", 1), dataset.time_column)
    ):
        begin, end = (time_of(dataset, bound) for bound in (bounds[:2] if bounds[0] else bounds[2:]))
        if begin is None or end is None:
            return []
        chunks.append(Chunk(name, is_compressed, batch_table, begin, end))
    return chunks


def find_fitting_unit(chunks: Sequence[Chunk]) -> Span | None:
    """Return the smallest number of whole days that is a multiple of the most common chunk length, as a `Span`.

    Return None if there are no chunks, or if the span would exceed a year.
    """
    lengths = Counter(chunk.end - chunk.begin for chunk in chunks)
    if not lengths:
        return None
    [(length, _)] = lengths.most_common(1)
    days = Fraction(length // timedelta.resolution, timedelta(days=1) // timedelta.resolution).numerator
    return Span(days=days) if 0 < days <= _UNIT_DAYS_MAX else None


def can_drop_chunks(connection: Connection, table: str) -> bool:
    """Return whether this role can copy and drop a hypertable's chunks, with the same effect as deleting their rows."""
    return bool(fetch_value(connection, _CAN_DROP, (regclass(table),)))


def measure_chunks(connection: Connection, chunks: Sequence[Chunk]) -> int:
    """Return the total size in bytes of TimescaleDB chunks, including their compressed data and indexes."""
    tables = [chunk.name for chunk in chunks] + list_batch_tables(chunks)
    statement = "SELECT sum(pg_total_relation_size(to_regclass(name))) FROM unnest(%s::text[]) name"
    return int(fetch_value(connection, statement, (list(map(regclass, tables)),)) or 0)


def list_batch_tables(chunks: Sequence[Chunk]) -> list[str]:
    """List the internal tables that have the chunks' compressed rows."""
    return [chunk.batch_table for chunk in chunks if chunk.batch_table]


def union_of(tables: Sequence[str], select_list: sql.Composable, *, only: bool = True) -> sql.Composed:
    """Return a UNION ALL subquery over several tables. If `only` is false, chunks include their compressed rows too."""
    # OFFSET 0 keeps the planner from merging the branches, in which case TimescaleDB would ignore ONLY.
    select = sql.SQL("(SELECT {} FROM ONLY {} OFFSET 0)" if only else "SELECT {} FROM {}")
    selects = sql.SQL(" UNION ALL ").join(select.format(select_list, identifier(table)) for table in tables)
    return sql.SQL("({}) AS stored").format(selects)


def has_more_tuples(connection: Connection, tables: Sequence[str], count: int) -> bool:
    """Return whether the tables together store more than `count` physical rows. The scan stops once that is known."""
    statement = sql.SQL("SELECT FROM {} OFFSET {} LIMIT 1").format(union_of(tables, sql.SQL("")), sql.Literal(count))
    return bool(fetch(connection, statement))


def count_compressed_rows(connection: Connection, chunks: Sequence[Chunk]) -> int:
    """Count the compressed rows of TimescaleDB chunks, without decompressing them."""
    batches = union_of(list_batch_tables(chunks), sql.SQL("_ts_meta_count"))
    return int(fetch_value(connection, sql.SQL("SELECT sum(_ts_meta_count) FROM {}").format(batches)) or 0)


def estimate_compressed_rows(connection: Connection, chunk: Chunk) -> int:
    """Estimate the number of compressed rows in a TimescaleDB chunk, by sampling about 1 MiB of its compressed
    table.
    """
    size_bytes = fetch_value(connection, "SELECT pg_relation_size(to_regclass(%s))", (regclass(chunk.batch_table),))
    if not size_bytes:
        return 0
    fraction = min(1.0, _SAMPLE_BYTES / int(size_bytes))
    statement = sql.SQL("SELECT sum(_ts_meta_count) FROM {} TABLESAMPLE SYSTEM ({}) REPEATABLE (0)").format(
        identifier(chunk.batch_table), sql.Literal(100 * fraction)
    )
    return round(int(fetch_value(connection, statement) or 0) / fraction)


def drop_chunk(connection: Connection, chunk: str) -> None:
    """Drop a chunk. Unlike DROP TABLE and `drop_chunks`, this leaves its range valid in continuous aggregates."""
    execute(connection, "SELECT _timescaledb_functions.drop_chunk(%s::regclass)", (regclass(chunk),))


def require_no_dropped_chunk(connection: Connection, table: str) -> None:
    """Raise NotFound if a chunk was dropped after the transaction's snapshot was taken.

    In that snapshot, the chunk's time range still appears to be in the hot tier.
    """
    # The catalog table is read in the snapshot, and the function is not.
    statement = """SELECT FROM pg_inherits JOIN pg_class c ON c.oid = inhrelid
                   WHERE inhparent = to_regclass(%s) AND relkind = 'r' AND NOT relispartition
                     AND pg_relation_filenode(c.oid) IS NULL"""
    if fetch(connection, statement, (regclass(table),)):
        raise errors.NotFound(
            "read",
            table,
            "a TimescaleDB chunk was moved to another tier during the read",
            "Repeat the read, which then finds the rows in their new location.",
        )
