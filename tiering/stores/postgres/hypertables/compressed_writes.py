"""Update and delete rows in the application's compressed hypertable, while decompressing as few rows as possible.

Before an UPDATE or DELETE, TimescaleDB decompresses every batch of rows that the WHERE clause does not rule out. For
this purpose it understands only simple conditions: comparisons of a plain column with a constant or a stable function,
and lists of values for a `segmentby` column. It does not understand joins, casts or subqueries. This module therefore
first finds the affected rows with a read-only query, and then builds a WHERE clause for them from simple conditions.

Source: `process_predicates` in tsl/src/compression/compression_dml.c of https://github.com/timescale/timescaledb
"""

from __future__ import annotations

import logging
from collections.abc import Iterator, Mapping, Sequence
from contextlib import closing, contextmanager

from psycopg2 import sql
from psycopg2.extensions import connection as Connection

from tiering import errors
from tiering.stores.postgres.connection import (
    LOCK_TIMEOUT_MS,
    Postgres,
    column_list,
    execute,
    execute_format,
    fetch,
    fetch_value,
    identifier,
    map_errors,
)
from tiering.stores.postgres.hypertables.chunks import read_extension_schema
from tiering.stores.postgres.partitions import regclass, relation_exists

log = logging.getLogger(__name__)

SINGLE_ROWS_MAX = 200
"""Up to this many rows of a compressed hypertable are updated or deleted with one statement per row.

Larger numbers of rows are selected in groups, by their `segmentby` values and their time range.
"""
SMALL_HEAP_BYTES = 1 << 20
"""The size of decompressed rows below which recompression is left to the application's columnstore policy."""

_HEAP_SIZES = """
    SELECT chunk_schema || '.' || chunk_name,
           coalesce(pg_relation_size(to_regclass(format('%%I.%%I', chunk_schema, chunk_name))), 0)
    FROM timescaledb_information.chunks WHERE hypertable_schema || '.' || hypertable_name = %s AND is_compressed"""
# A chunk keeps the settings with which it was compressed.
_SEGMENT_COLUMNS = """SELECT DISTINCT unnest(segmentby) FROM _timescaledb_catalog.compression_settings
                      JOIN pg_inherits ON inhrelid = relid WHERE inhparent = %s::regclass ORDER BY 1"""
_TIME_COLUMN = """SELECT column_name FROM timescaledb_information.dimensions
                  WHERE hypertable_schema || '.' || hypertable_name = %s AND dimension_number = 1"""
_SET_IF_KNOWN = "SELECT set_config(%(name)s, %(value)s, true) WHERE current_setting(%(name)s, true) IS NOT NULL"


def has_compressed_chunks(connection: Connection, table: str) -> bool:
    """Return whether a table is a hypertable with a chunk in the columnstore."""
    if not relation_exists(connection, "timescaledb_information.chunks"):
        return False
    return bool(fetch_value(connection, f"SELECT EXISTS ({_HEAP_SIZES})", (table,)))


def lift_decompression_limit(connection: Connection) -> None:
    """Disable TimescaleDB's limit on the rows that this transaction may decompress.

    The server checks that limit only after it has written the decompressed rows.
    """
    name = "timescaledb.max_tuples_decompressed_per_dml_transaction"
    execute(connection, _SET_IF_KNOWN, {"name": name, "value": "0"})


def skip_invalidation(connection: Connection) -> None:
    """Keep this transaction from marking ranges of continuous aggregates for a refresh; TimescaleDB 2.28 and later."""
    execute(connection, _SET_IF_KNOWN, {"name": "timescaledb.skip_cagg_invalidation", "value": "on"})


def prepare_write(
    connection: Connection, table: str, alias: str, where: sql.Composable, key: Sequence[str]
) -> list[sql.Composable]:
    """Prepare an UPDATE or DELETE on a hypertable, so that TimescaleDB decompresses only the affected batches.

    Return simple conditions that together cover all rows that match `where`. Run the statement once per condition,
    adding that condition to its WHERE clause. TimescaleDB's decompression limit is lifted for the transaction. For a
    table without compressed chunks, the only condition is `true`.
    """
    if not has_compressed_chunks(connection, table):
        return [sql.SQL("true")]
    lift_decompression_limit(connection)
    time_column = fetch_value(connection, _TIME_COLUMN, (table,))
    segment_columns = [name for (name,) in fetch(connection, _SEGMENT_COLUMNS, (regclass(table),))]
    names = list(dict.fromkeys([*segment_columns, time_column, *key]))
    rows = sql.SQL("{} AS {} WHERE {}").format(identifier(table), sql.Identifier(alias), where)
    count_query = sql.SQL("SELECT count(*) FROM (SELECT FROM {} LIMIT {}) AS first_rows")
    row_count = fetch_value(connection, count_query.format(rows, sql.Literal(SINGLE_ROWS_MAX + 1)))

    # No list of values can include NULL, so those rows form groups of their own.
    groups = [sql.SQL("{} IS NULL").format(sql.Identifier(alias, name)) for name in names]
    groups.append(column_list(names if row_count <= SINGLE_ROWS_MAX else ["tableoid"], alias))
    outputs = [sql.SQL("min({0})::text, max({0})::text").format(sql.Identifier(alias, time_column))]
    for name in names:
        template = 'array_agg(DISTINCT {0}::text COLLATE "C")'
        if name not in segment_columns:
            template = 'CASE WHEN count(DISTINCT {0}::text COLLATE "C") = 1 THEN ARRAY[min({0}::text)] END'
        outputs.append(sql.SQL(template).format(sql.Identifier(alias, name)))
    query = sql.SQL("SELECT {} FROM {} GROUP BY {}").format(
        sql.SQL(", ").join(outputs), rows, sql.SQL(", ").join(groups)
    )

    conditions: list[sql.Composable] = []
    for first, last, *value_lists in fetch(connection, query):
        bounds = sql.SQL("{} BETWEEN {} AND {}")
        parts = [bounds.format(sql.Identifier(alias, time_column), sql.Literal(first), sql.Literal(last))]
        for name, values in zip(names, value_lists, strict=True):
            if values == [None]:
                parts.append(sql.SQL("{} IS NULL").format(sql.Identifier(alias, name)))
            elif values:
                parts.append(sql.SQL("{} IN {}").format(sql.Identifier(alias, name), sql.Literal(tuple(values))))
        conditions.append(sql.SQL(" AND ").join(parts))
    return conditions


@contextmanager
def recompress_afterwards(database: Postgres, table: str) -> Iterator[None]:
    """After the block, recompress the chunks that its transactions decompressed, to free their disk space.

    This is done even if the transactions were rolled back.
    """
    with database.transaction("measure", table, read_only=True) as connection:
        is_compressed = has_compressed_chunks(connection, table)
        sizes_before = dict(fetch(connection, _HEAP_SIZES, (table,))) if is_compressed else {}
    try:
        yield
    finally:
        try:
            if sizes_before:
                _recompress_grown_chunks(database, table, sizes_before)
        except errors.TieringError as exc:
            log.warning("%s keeps decompressed rows until compress_chunk() and VACUUM run: %s", table, exc.cause)


def _recompress_grown_chunks(database: Postgres, table: str, sizes_before: Mapping[str, int]) -> None:
    with closing(database.connect("compress")) as connection, map_errors("compress", table):
        connection.autocommit = True
        execute(connection, "SET lock_timeout = %s", (LOCK_TIMEOUT_MS,))
        schema = read_extension_schema(connection)
        for chunk, size_bytes in fetch(connection, _HEAP_SIZES, (table,)):
            if size_bytes - sizes_before.get(chunk, size_bytes) <= SMALL_HEAP_BYTES:
                continue
            execute_format(connection, "SELECT {}.compress_chunk({}, true)", schema, sql.Literal(regclass(chunk)))
            execute_format(connection, "VACUUM {}", chunk)
            # VACUUM does not shrink indexes. REINDEX locks the chunk, which is brief only if few rows are left.
            if fetch_value(connection, "SELECT pg_relation_size(%s)", (regclass(chunk),)) <= SMALL_HEAP_BYTES:
                execute_format(connection, "REINDEX TABLE {}", chunk)
