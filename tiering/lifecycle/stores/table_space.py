"""Measure the disk space that PostgreSQL's tables and WAL use.

The functions only read. When they sample a table, they read a fixed number of pages, whatever its size.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

from psycopg2 import sql
from psycopg2.extensions import connection as Connection

from tiering.stores.postgres import partitions
from tiering.stores.postgres.catalog_sql import TREE
from tiering.stores.postgres.connection import fetch, fetch_one, fetch_value, identifier

PAGE_BYTES = 8192
SAMPLE_PAGES = 512
ROW_HEADER_BYTES = 34
INDEX_HEADER_BYTES = 12
"""The overhead of a row and of an index entry, including the line pointer and a row's usual padding."""
INDEX_FILL = 0.9
TOAST_CHUNK_BYTES = 2000
COMPRESSED_SAMPLE_ROWS = 5000
ALL_ROWS = sql.SQL("true")

_WAL_READERS = """
    SELECT 'the replication slot ' || slot_name, restart_lsn FROM pg_replication_slots
              WHERE NOT temporary AND wal_status <> 'lost'
    UNION ALL SELECT 'the replica ' || application_name, flush_lsn FROM pg_stat_replication
              WHERE state IN ('streaming', 'catchup')
    UNION ALL SELECT 'the server''s archive_command', max(
                  (substr(file, 9, 8) || '/0')::pg_lsn + (('x' || substr(file, 17, 8))::bit(32)::bigint + 1)
                  * pg_size_bytes(current_setting('wal_segment_size'))::numeric)
              FROM pg_stat_archiver, unnest(ARRAY[last_archived_wal, last_failed_wal]) file
              WHERE file ~ '^[0-9A-F]{24}$' AND current_setting('archive_mode') <> 'off'
                AND coalesce(last_archived_wal ~ '^[0-9A-F]{24}$' OR last_failed_time > last_archived_time, true)"""


@dataclass(frozen=True, slots=True)
class TableSample:
    """A sample of a table's rows, with the row count and row sizes that were estimated from it.

    Attributes:
        rows: A SQL subquery for the sampled rows, in random page order. With compressed chunks, these are the first
            rows.
        row_count: The estimated number of matching rows in the whole table.
        table_bytes, key_bytes: The mean size of a row in a new table, and in an index on its key.
    """

    table: str
    rows: sql.Composable
    row_count: float
    table_bytes: float
    key_bytes: float


def sample_table(
    connection: Connection, table: str, key: Sequence[str] = (), where: sql.Composable = ALL_ROWS
) -> TableSample:
    """Sample the rows that match `where`, and measure their stored size without decompressing or reading TOAST."""
    size_query = f"{TREE} SELECT sum(pg_relation_size(id))::float8 FROM tree"
    heap_bytes = fetch_value(connection, size_query, {"table": partitions.regclass(table)})
    fraction = min(1.0, SAMPLE_PAGES * PAGE_BYTES / (heap_bytes or 1))
    source = sql.SQL("FROM {} TABLESAMPLE SYSTEM ({}) REPEATABLE (0) WHERE {}").format(
        identifier(table), sql.Literal(100 * fraction), where
    )
    rows = sql.SQL("(SELECT * {} ORDER BY hashtext(split_part(ctid::text, ',', 1)), ctid) sampled").format(source)
    if is_compressed := bool(list_compressed_chunks(connection, table)):
        limit = sql.Literal(COMPRESSED_SAMPLE_ROWS)
        rows = sql.SQL("(SELECT * FROM {} WHERE {} LIMIT {}) sampled").format(identifier(table), where, limit)
        source = sql.SQL("FROM {}").format(rows)

    count, table_bytes, key_bytes = _measure_source(connection, table, key, source)
    row_count = max(count, read_row_estimate(connection, table)) if is_compressed and count else count / fraction
    return TableSample(table, rows, row_count, table_bytes, key_bytes)


def measure_rows(
    connection: Connection, table: str, key: Sequence[str], where: sql.Composable
) -> tuple[int, float, float]:
    """Scan all rows that match `where`. Return their number, their mean size in a table, and their mean size in the
    key's index.
    """
    return _measure_source(connection, table, key, sql.SQL("FROM {} WHERE {}").format(identifier(table), where))


def _measure_source(
    connection: Connection, table: str, key: Sequence[str], source: sql.Composable
) -> tuple[int, float, float]:
    names = [name for name, _, _ in partitions.described_columns(connection, table)]
    sums = sql.SQL(", ").join(sql.SQL("sum(pg_column_size({}))").format(sql.Identifier(name)) for name in names)
    [(count, totals)] = fetch(connection, sql.SQL("SELECT count(*), ARRAY[{}] {}").format(sums, source))
    if not count:
        return 0, 0.0, 0.0
    means = {name: (total or 0) / count for name, total in zip(names, totals, strict=True)}
    row_bytes = ROW_HEADER_BYTES + sum(means.values())
    # On average, half a row's space is left unused in a page. TOAST limits how large a stored row can be.
    page_fill = 1 - min(row_bytes, TOAST_CHUNK_BYTES) / 2 / PAGE_BYTES
    key_bytes = (INDEX_HEADER_BYTES + sum(means.get(name, 8) for name in key)) / INDEX_FILL if key else 0.0
    return count, row_bytes / page_fill, key_bytes


def list_compressed_chunks(connection: Connection, table: str) -> set[str]:
    """Return the compressed chunks of a hypertable, or `table` itself if it is a compressed chunk.

    Compressed chunks ignore TABLESAMPLE, and their rows have no ctid.
    """
    if not partitions.relation_exists(connection, "timescaledb_information.chunks"):
        return set()
    statement = """SELECT chunk_schema || '.' || chunk_name FROM timescaledb_information.chunks WHERE is_compressed
                   AND %s IN (chunk_schema || '.' || chunk_name, hypertable_schema || '.' || hypertable_name)"""
    return {name for (name,) in fetch(connection, statement, (table,))}


def measure_table(connection: Connection, table: str) -> tuple[int, int]:
    """Return a table's size including its indexes, and an estimate of the free space within that size."""
    statement = f"""{TREE} SELECT sum(pg_total_relation_size(id))::bigint,
                        sum(pg_relation_size(id) + coalesce(pg_relation_size(nullif(reltoastrelid, 0)), 0))::bigint
                    FROM tree JOIN pg_class ON oid = id"""
    [(total_bytes, data_bytes)] = fetch(connection, statement, {"table": partitions.regclass(table)})
    if list_compressed_chunks(connection, table):  # their rows are in other files
        return total_bytes, 0
    sample = sample_table(connection, table)
    free_bytes = max(0.0, data_bytes - PAGE_BYTES - sample.row_count * sample.table_bytes)
    # The indexes are assumed to have the same share of free space as the rows.
    return total_bytes, round(total_bytes * free_bytes / (data_bytes or 1))


def list_leaf_tables(connection: Connection, table: str) -> list[str]:
    """List a table, or its partitions or uncompressed chunks, smallest first.

    An empty parent is left out: VACUUM FULL of a hypertable would rewrite all its chunks.
    """
    statement = f"""{TREE} SELECT nspname || '.' || relname FROM pg_class c JOIN pg_namespace n ON n.oid = relnamespace
                    WHERE c.oid IN (TABLE tree) AND relkind = 'r' AND pg_total_relation_size(c.oid) > 0
                      AND (pg_relation_size(c.oid) > 0 OR c.oid NOT IN (SELECT inhparent FROM pg_inherits))
                    ORDER BY pg_total_relation_size(c.oid), 1"""
    leaves = fetch(connection, statement, {"table": partitions.regclass(table)})
    compressed_chunks = list_compressed_chunks(connection, table)
    return [name for (name,) in leaves if name not in compressed_chunks]


def read_row_estimate(connection: Connection, table: str) -> float:
    """Return a table's row count at its last VACUUM or ANALYZE."""
    statement = f"{TREE} SELECT sum(greatest(reltuples, 0)) FROM pg_class WHERE oid IN (TABLE tree) AND relkind = 'r'"
    return float(fetch_value(connection, statement, {"table": partitions.regclass(table)}) or 0)


def compresses_wal(connection: Connection) -> bool:
    """Return whether the server compresses full-page images."""
    return bool(fetch_value(connection, "SELECT current_setting('wal_compression') <> 'off'"))


def find_wal_lag(connection: Connection) -> tuple[int, str]:
    """Return how many bytes the slowest archive or replica is behind, and its name; empty if there is none."""
    statement = f"""SELECT greatest(0, pg_current_wal_lsn() - lsn)::bigint, name FROM ({_WAL_READERS}) r (name, lsn)
                    WHERE lsn IS NOT NULL AND NOT pg_is_in_recovery() ORDER BY lsn, name LIMIT 1"""
    row = fetch_one(connection, statement)
    return (row[0], row[1]) if row else (0, "")


def find_replay_lag(connection: Connection) -> tuple[float, int, str] | None:
    """Return the seconds and bytes that the slowest replica or subscriber has to replay, and its name."""
    statement = """SELECT extract(epoch FROM replay_lag)::float8, (pg_current_wal_flush_lsn() - replay_lsn)::bigint,
                          application_name
                   FROM pg_stat_replication
                   WHERE CASE WHEN pg_is_in_recovery() THEN false ELSE replay_lsn < pg_current_wal_flush_lsn() END
                     AND replay_lag IS NOT NULL ORDER BY replay_lag DESC LIMIT 1"""
    row = fetch_one(connection, statement)
    return (row[0], row[1], row[2]) if row else None


def read_wal_segment_bytes(connection: Connection) -> int:
    """Return the size of a WAL segment."""
    return int(fetch_value(connection, "SELECT pg_size_bytes(current_setting('wal_segment_size'))"))
