"""Compute table checksums (fingerprints) in PostgreSQL, and independently from Arrow batches, to verify copies.

A fingerprint consists of a row count and a checksum for each column, based on PostgreSQL's own hash functions
(available in version 14 and later). Each value is hashed with the hash of its row's key as the seed, and the hashes are
summed per column modulo 2**64. The order of rows therefore does not matter, but swapping values between rows changes
the result. Every key column gets the sum of the key hashes.

PostgreSQL's hashes are designed for hash joins, and can give related hashes to different values, so that errors could
cancel out in the sum. For example, they confuse 1 with 2**32. The fingerprint therefore hashes a `numeric` again with
its sign, seeds a `bigint` with its high bits, hashes a timestamp's bytes, and keeps the trailing spaces of a `bpchar`.
That costs the server 40% more. Each Parquet file also has a SHA-256.

Rejected alternatives:

- Only hashing each hash again: that does not separate values whose hashes are equal.
- Hashing the binary form of every type: building it is the largest cost per value, and an integer's form changes when
  its column is widened.
- An extension with a better hash: managed servers do not allow it.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import replace
from typing import Any

import numpy as np
import pyarrow as pa
from psycopg2 import sql
from psycopg2.extensions import connection as Connection

from tiering.errors import SchemaMismatch
from tiering.model import FINGERPRINT_VERSION, Column, ColumnPrint, Fingerprint, Kind
from tiering.stores.pipe import map_in_background
from tiering.stores.postgres.connection import column_list, fetch_one
from tiering.stores.postgres.copy import hash_kernels
from tiering.stores.postgres.copy.matrix import ColumnMatrix
from tiering.stores.postgres.copy.read import Relation, quote_relation, text_expression
from tiering.upgrade.readers.fingerprints import DIFFERING_SQL, hashed_kind

_MODULUS = 1 << 64
_HASH_ROWS = 16_384
_SCAN_COLUMNS_MAX = 800
"""The most columns to checksum in one query. Each needs two of the 1,664 result columns that PostgreSQL allows."""


def _record_hash_sql(field: str) -> str:
    """Return an SQL template that hashes a date or `bytea` value by wrapping it in `ROW()`.

    The hash functions of these types cannot be called directly from SQL. The template avoids IS NOT NULL, which would
    test the fields inside a composite value.
    """
    return f"CASE WHEN {{c}} IS DISTINCT FROM NULL THEN hash_record_extended(ROW({field}), {{k}}) END"


# {c} is the column, {t} its text and {k} the seed.
_SQL: dict[Kind, str] = {
    Kind.BOOL: "hashint4extended({c}::integer, {k})",
    Kind.INT2: "hashint2extended({c}, {k})",
    Kind.INT4: "hashint4extended({c}, {k})",
    # The function sees only the XOR of the two halves, so the high bits also go into the seed. They are zero for a
    # value that fits an integer, which therefore keeps its hash when its column is widened.
    Kind.INT8: "hashint8extended({c}, {k} # (({c} >> 31) # ({c} >> 63)))",
    Kind.FLOAT4: _record_hash_sql("float4send({c})"),  # the float hashes treat -0 as 0, and all NaNs as one
    Kind.FLOAT8: _record_hash_sql("float8send({c})"),
    # The numeric hash ignores the sign, and adds little to the seed for a weight, zero or NaN. So it is hashed again.
    Kind.DECIMAL: "hashint4extended(({c} < 0)::integer, hash_numeric_extended({c}, {k}))",
    Kind.TEXT: 'hashtextextended({c} COLLATE "C", {k})',
    Kind.EXACT_TEXT: 'hashtextextended({t} COLLATE "C", {k})',
    Kind.BYTES: _record_hash_sql("{c}"),
    Kind.DATE: _record_hash_sql("{c}"),
    Kind.TIMESTAMP: _record_hash_sql("timestamp_send({c})"),  # the timestamp hash also sees only the XOR of the halves
    Kind.TIMESTAMPTZ: _record_hash_sql("timestamptz_send({c})"),
    Kind.UUID: "uuid_hash_extended({c}, {k})",
}
_SQL_SINCE_18 = _SQL | {
    Kind.FLOAT4: "hashbyteaextended(float4send({c}), {k})",
    Kind.FLOAT8: "hashbyteaextended(float8send({c}), {k})",
    Kind.TIMESTAMP: "hashbyteaextended(timestamp_send({c}), {k})",
    Kind.TIMESTAMPTZ: "hashbyteaextended(timestamptz_send({c}), {k})",
}
"""Faster SQL for the same hashes, using the function `hashbyteaextended` that PostgreSQL 18 added."""
_RECODED = _record_hash_sql("convert_to({t}, 'UTF8')")
"""The SQL template that hashes text as UTF-8, the encoding sent to clients, if the database uses another encoding."""
_UNSIGNED = "hashint4extended(0, hash_numeric_extended(numeric_larger({c}, -1e-44), {k}))"
"""A faster SQL hash for decimals that are expected to be non-negative. A negative value makes the checksums differ."""

_KERNEL: dict[Kind, int] = {
    **dict.fromkeys((Kind.BOOL, Kind.INT2, Kind.INT4, Kind.DATE), hash_kernels.HASH_INT4),
    **dict.fromkeys((Kind.FLOAT8, Kind.TIMESTAMP, Kind.TIMESTAMPTZ), hash_kernels.HASH_BITS8),
    **dict.fromkeys((Kind.TEXT, Kind.EXACT_TEXT, Kind.BYTES, Kind.UUID), hash_kernels.HASH_BYTES),
    **{
        Kind.INT8: hash_kernels.HASH_INT8,
        Kind.FLOAT4: hash_kernels.HASH_BITS4,
        Kind.DECIMAL: hash_kernels.HASH_NUMERIC,
    },
}


def fingerprint_query(
    relation: Relation,
    columns: Sequence[Column],
    key: Sequence[str],
    version: int = FINGERPRINT_VERSION,
    is_utf8: bool = True,
    server_version: int = 0,
) -> sql.Composed:
    """Build the query that computes a table's row count and column checksums (its fingerprint) in one scan.

    Run it in a session prepared with `copy.prepare_session`, and pass the result row to `parse_fingerprint`.

    Args:
        relation: A table, a view, or a parenthesized subquery with an alias.
        columns: The columns to include, among them the key.
        key: The names of the columns that identify a row.
        version: The version of the checksum algorithm.
        is_utf8: Whether the database's encoding is UTF-8.
        server_version: The server's version number from libpq. The default gives a query that works on every version.

    Raises:
        SchemaMismatch: A key column is not among `columns`.
    """
    hashes = _hash_templates(version, is_utf8, server_version)
    prints: list[sql.Composable] = []
    for column in (c for c in columns if c.name not in key):
        prints += [_count_sql(column), _hash_sum_sql(hashes[column.kind], column)]
    prints += [_count_sql(column) for column in _key_columns(columns, key) if column.nullable]
    return _scan_query(relation, columns, key, hashes, prints)


def _is_utf8(connection: Connection) -> bool:
    return bool(connection.get_parameter_status("server_encoding") == "UTF8")


# PostgreSQL reserves these names for system columns, so they cannot clash with a column of the user's table.
_SEED = sql.Identifier("xmin")
_UNUSED = sql.Identifier("xmax")


def _hash_templates(version: int, is_utf8: bool, server_version: int) -> Mapping[Kind, str]:
    hashes = dict(_SQL_SINCE_18 if server_version >= 180_000 else _SQL)
    if version != FINGERPRINT_VERSION:
        hashes.update(DIFFERING_SQL[version])
    return hashes if is_utf8 else hashes | {Kind.TEXT: _RECODED, Kind.EXACT_TEXT: _RECODED}


def _scan_query(
    relation: Relation,
    columns: Sequence[Column],
    key: Sequence[str],
    hashes: Mapping[Kind, str],
    aggregates: Sequence[sql.Composable],
) -> sql.Composed:
    """Build a query that returns the row count, the sum of the rows' key hashes, and the given aggregates.

    The aggregates can refer to each row's key hash as `_SEED`.
    """
    seeds: sql.Composable = sql.SQL("0")
    for column in _key_columns(columns, key):
        key_hash = _hash_sql(hashes[column.kind], column, seeds)
        seeds = sql.SQL("COALESCE({}, {})").format(key_hash, seeds) if column.nullable else key_hash
    # The volatile but parallel-safe call, which is never executed, stops the planner from flattening the subquery and
    # recomputing the seed for every column. OFFSET 0 would do that too, but prevents a parallel scan.
    return sql.SQL("SELECT {} FROM (SELECT {}, {} AS {}, false AND pg_is_in_recovery() AS {} FROM {}) AS rows").format(
        sql.SQL(", ").join([sql.SQL("count(*), sum({})").format(_SEED), *aggregates]),
        column_list([c.name for c in columns]),
        seeds,
        _SEED,
        _UNUSED,
        quote_relation(relation),
    )


def parse_fingerprint(
    row: Sequence[Any], columns: Sequence[Column], key: Sequence[str], version: int = FINGERPRINT_VERSION
) -> Fingerprint:
    """Convert the result row of `fingerprint_query` to a row count and column checksums. Pass the same arguments to
    both.
    """
    cells = iter(row)
    row_count = int(next(cells))
    key_sum = int(next(cells) or 0)
    prints = {}
    for column in (c for c in columns if c.name not in key):
        prints[column.name] = int(next(cells)), int(next(cells) or 0)
    for column in _key_columns(columns, key):
        prints[column.name] = (int(next(cells)) if column.nullable else row_count), key_sum
    return Fingerprint(row_count, tuple(_column_print(c.name, *prints[c.name]) for c in columns), version)


def fingerprint(
    connection: Connection,
    relation: Relation,
    columns: Sequence[Column],
    key: Sequence[str],
    version: int = FINGERPRINT_VERSION,
) -> Fingerprint:
    """Compute a table's row count and column checksums (its fingerprint) in PostgreSQL, in the caller's transaction.

    This takes one scan, or more for a table with over 800 columns.
    """
    key_columns = _key_columns(columns, key)
    value_columns = [column for column in columns if column.name not in key]
    if len(value_columns) > _SCAN_COLUMNS_MAX:
        first = fingerprint(connection, relation, key_columns + value_columns[:_SCAN_COLUMNS_MAX], key, version)
        rest = fingerprint(connection, relation, key_columns + value_columns[_SCAN_COLUMNS_MAX:], key, version)
        prints = {column.name: column for column in (*first.columns, *rest.columns)}
        return replace(first, columns=tuple(prints[column.name] for column in columns))
    query = fingerprint_query(relation, columns, key, version, _is_utf8(connection), connection.server_version)
    row = fetch_one(connection, query)
    assert row is not None, "an aggregate returns one row"
    return parse_fingerprint(row, columns, key, version)


def hash_sums(
    connection: Connection, relation: Relation, columns: Sequence[Column], key: Sequence[str], unsigned: Collection[str]
) -> Fingerprint:
    """Compute a table's column checksums without counting non-null values, which is a third faster than `fingerprint`.

    Compare the result with `without_counts` applied to the copy's fingerprint. The counts are not needed, because a
    change to or from NULL also changes the checksum. Columns in `unsigned` are assumed to have no negative values, and
    cause a mismatch if they do. A match therefore proves equality, but a mismatch must be confirmed with `fingerprint`.
    """
    value_columns = [column for column in columns if column.name not in key]
    hashes = _hash_templates(FINGERPRINT_VERSION, _is_utf8(connection), connection.server_version)
    sums = [
        _hash_sum_sql(_UNSIGNED if c.kind is Kind.DECIMAL and c.name in unsigned else hashes[c.kind], c)
        for c in value_columns
    ]
    row = fetch_one(connection, _scan_query(relation, columns, key, hashes, sums))
    assert row is not None, "an aggregate returns one row"
    row_count, key_sum, *other_sums = (int(cell or 0) for cell in row)
    by_name = {column.name: total for column, total in zip(value_columns, other_sums, strict=True)}
    return Fingerprint(row_count, tuple(_column_print(c.name, 0, by_name.get(c.name, key_sum)) for c in columns))


def without_counts(full_print: Fingerprint) -> Fingerprint:
    """Return a table checksum with its counts of non-null values set to zero, for comparison with `hash_sums`."""
    return replace(full_print, columns=tuple(replace(column, value_count=0) for column in full_print.columns))


def fingerprint_batches(
    batches: Iterable[pa.RecordBatch], columns: Sequence[Column], key: Sequence[str], version: int = FINGERPRINT_VERSION
) -> Fingerprint:
    """Compute the row count and column checksums of Arrow batches, exactly as PostgreSQL would for the same rows.

    Raises:
        SchemaMismatch: a key column is not among `columns`, or a batch does not match them.
        TieringError: whatever `batches` raises.
    """
    keys = np.array([list(columns).index(c) for c in _key_columns(columns, key)], np.int64)
    kinds = np.array([_KERNEL[hashed_kind(c.kind, version)] for c in columns], np.int64)
    scales = np.array([c.scale for c in columns], np.int64)
    is_key = np.array([c.name in key for c in columns], np.bool_)

    def hash_part(rows: pa.RecordBatch) -> tuple[int, Any, Any]:
        part = ColumnMatrix(rows, columns)
        counts = np.zeros(len(columns), np.int64)
        sums = np.zeros(len(columns), np.uint64)
        hash_kernels.hash_rows(version, kinds, scales, keys, is_key, part.values, part.extra, part.state, counts, sums)
        return part.row_count, counts, sums

    row_count = 0
    counts = np.zeros(len(columns), np.int64)
    sums = np.zeros(len(columns), np.uint64)
    parts = (batch.slice(begin, _HASH_ROWS) for batch in batches for begin in range(0, batch.num_rows, _HASH_ROWS))
    for more_rows, more_counts, more_sums in map_in_background(hash_part, parts, lanes=2):
        row_count = row_count + more_rows
        counts = counts + more_counts
        sums = sums + more_sums
    prints = tuple(_column_print(c.name, int(counts[i]), int(sums[i])) for i, c in enumerate(columns))
    return Fingerprint(row_count, prints, version)


def hash_keys(batch: pa.RecordBatch, key: Sequence[Column]) -> Any:
    """Return the 64-bit hash of each row's key columns, computed in the same way as for table checksums."""
    matrix = ColumnMatrix(batch, key)
    kinds = np.array([_KERNEL[column.kind] for column in key], np.int64)
    scales = np.array([column.scale for column in key], np.int64)
    key_layout = np.arange(len(key), dtype=np.int64), np.ones(len(key), np.bool_)
    unused_totals = np.zeros(len(key), np.int64), np.zeros(len(key), np.uint64)
    return hash_kernels.hash_rows(
        FINGERPRINT_VERSION, kinds, scales, *key_layout, matrix.values, matrix.extra, matrix.state, *unused_totals
    )


def _key_columns(columns: Sequence[Column], key: Sequence[str]) -> list[Column]:
    by_name = {c.name: c for c in columns}
    missing = [name for name in key if name not in by_name]
    if missing or not key:
        raise SchemaMismatch(
            "fingerprint",
            ", ".join(missing) or "key",
            "the key columns are not among the columns of the table",
            "Check the dataset's `key` in the policy file.",
        )
    return [by_name[name] for name in key]


def _count_sql(column: Column) -> sql.Composable:
    return sql.SQL("count({})").format(sql.Identifier(column.name))


def _hash_sql(expression: str, column: Column, seed: sql.Composable) -> sql.Composable:
    return sql.SQL(expression).format(c=sql.Identifier(column.name), t=text_expression(column), k=seed)


def _hash_sum_sql(expression: str, column: Column) -> sql.Composable:
    return sql.SQL("sum({})").format(_hash_sql(expression, column, _SEED))


def _column_print(name: str, count: int, hash_sum: int) -> ColumnPrint:
    return ColumnPrint(name, count, hash_sum % _MODULUS)
