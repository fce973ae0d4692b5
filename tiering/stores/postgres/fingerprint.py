"""Table fingerprints, computed by PostgreSQL's own hash functions and, independently, from Arrow batches.

Each value is hashed with the hash of its row's key as the seed, and the hashes are summed per column modulo 2**64. Row
order therefore does not matter, but values swapped between rows do. Every key column gets the sum of the key hashes.

PostgreSQL's numeric hash ignores the sign and returns the seed for NaN, and its float hash treats -0 as 0. So a
negative numeric is hashed with the inverted seed, and a float by its binary form. One blind spot remains: a bigint or
timestamp is hashed as the XOR of its halves, so flipping the same bits in both goes undetected.
Source: the functions named here exist in PostgreSQL 14 and later.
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
from tiering.model import Column, ColumnPrint, Fingerprint, Kind
from tiering.stores.postgres.connection import fetch_one, names
from tiering.stores.postgres.copy import hash_kernels as kernel
from tiering.stores.postgres.copy.matrix import Matrix
from tiering.stores.postgres.copy.read import Relation, identify

_MODULUS = 1 << 64
_HASH_ROWS = 16_384

_SQL: dict[Kind, str] = {
    Kind.BOOL: "hashint4extended({c}::integer, {k})",
    Kind.INT2: "hashint2extended({c}, {k})",
    Kind.INT4: "hashint4extended({c}, {k})",
    Kind.INT8: "hashint8extended({c}, {k})",
    Kind.FLOAT4: "CASE WHEN {c} IS NOT NULL THEN hash_record_extended(ROW(float4send({c})), {k}) END",
    Kind.FLOAT8: "CASE WHEN {c} IS NOT NULL THEN hash_record_extended(ROW(float8send({c})), {k}) END",
    Kind.DECIMAL: "hash_numeric_extended({c}, CASE WHEN {c} < 0 THEN ~{k} ELSE {k} END)",
    Kind.TEXT: 'hashtextextended({c} COLLATE "C", {k})',
    Kind.EXACT_TEXT: 'hashtextextended({c}::text COLLATE "C", {k})',
    Kind.BYTES: "CASE WHEN {c} IS NOT NULL THEN hash_record_extended(ROW({c}), {k}) END",
    Kind.DATE: "CASE WHEN {c} IS NOT NULL THEN hash_record_extended(ROW({c}), {k}) END",
    Kind.TIMESTAMP: "timestamp_hash_extended({c}, {k})",
    # Adding an offset takes a third of the time of a cast, which consults the calendar.
    Kind.TIMESTAMPTZ: "timestamp_hash_extended({c} AT TIME ZONE INTERVAL '0', {k})",
    Kind.UUID: "uuid_hash_extended({c}, {k})",
}
_RECODED = "CASE WHEN {c} IS NOT NULL THEN hash_record_extended(ROW(convert_to({c}::text, 'UTF8')), {k}) END"
"""The hash of text in a database whose encoding is not the UTF-8 that it sends."""
_UNSIGNED = "hash_numeric_extended(numeric_larger({c}, -1e-44), {k})"
"""The hash of a non-negative decimal. A negative one hashes as a number that no column of a copy can hold."""

_KERNEL: dict[Kind, int] = {
    **dict.fromkeys((Kind.BOOL, Kind.INT2, Kind.INT4, Kind.DATE), kernel.HASH_INT4),
    **dict.fromkeys((Kind.INT8, Kind.TIMESTAMP, Kind.TIMESTAMPTZ), kernel.HASH_INT8),
    **dict.fromkeys((Kind.TEXT, Kind.EXACT_TEXT, Kind.BYTES, Kind.UUID), kernel.HASH_BYTES),
    **{Kind.FLOAT4: kernel.HASH_BITS4, Kind.FLOAT8: kernel.HASH_BITS8, Kind.DECIMAL: kernel.HASH_NUMERIC},
}


def fingerprint_query(
    relation: Relation, columns: Sequence[Column], key: Sequence[str], hashes: Mapping[Kind, str] = _SQL
) -> sql.Composed:
    """Build the single-scan query whose row `parse_fingerprint` reads.

    Run it in a session set up by `copy.prepare_session`, which fixes the time zone and the text forms of values.

    Args:
        relation: a table, a view, or a parenthesised subquery with an alias.
        columns: the columns to compare, including the key.
        key: the names of the columns that identify a row.
        hashes: the hash expression for each kind; the default is for a UTF-8 database.

    Raises:
        SchemaMismatch: a key column is not among `columns`.
    """
    prints: list[sql.Composable] = []
    for column in (c for c in columns if c.name not in key):
        prints += [_count(column), _sum(hashes[column.kind], column)]
    prints += [_count(column) for column in _key_columns(columns, key) if column.nullable]
    return _scan(relation, columns, key, hashes, prints)


def _hashes_of(connection: Connection) -> Mapping[Kind, str]:
    is_utf8 = connection.get_parameter_status("server_encoding") == "UTF8"
    return _SQL if is_utf8 else _SQL | {Kind.TEXT: _RECODED, Kind.EXACT_TEXT: _RECODED}


def _scan(
    relation: Relation,
    columns: Sequence[Column],
    key: Sequence[str],
    hashes: Mapping[Kind, str],
    aggregates: Sequence[sql.Composable],
) -> sql.Composed:
    """Build the query for the row count, the sum of the key hashes, and aggregates seeded with those hashes."""
    seeds: sql.Composable = sql.SQL("0")
    for column in _key_columns(columns, key):
        hashed = sql.SQL(hashes[column.kind]).format(c=sql.Identifier(column.name), k=seeds)
        seeds = sql.SQL("COALESCE({}, {})").format(hashed, seeds) if column.nullable else hashed
    # The volatile but parallel-safe call, which is never executed, stops the planner from flattening the subquery and
    # recomputing the seed for every column. OFFSET 0 would do that too, but prevents a parallel scan.
    return sql.SQL("SELECT {} FROM (SELECT {}, {} AS _seed, false AND pg_is_in_recovery() FROM {}) AS rows").format(
        sql.SQL(", ").join([sql.SQL("count(*), sum(_seed)"), *aggregates]),
        names([c.name for c in columns]),
        seeds,
        identify(relation),
    )


def parse_fingerprint(row: Sequence[Any], columns: Sequence[Column], key: Sequence[str]) -> Fingerprint:
    """Parse the row that `fingerprint_query` returns for the same columns and key."""
    cells = iter(row)
    row_count, key_sum = int(next(cells)), int(next(cells) or 0)
    prints = {}
    for column in (c for c in columns if c.name not in key):
        prints[column.name] = int(next(cells)), int(next(cells) or 0)
    for column in _key_columns(columns, key):
        prints[column.name] = (int(next(cells)) if column.nullable else row_count), key_sum
    return Fingerprint(row_count, tuple(_print(c.name, *prints[c.name]) for c in columns))


def fingerprint(
    connection: Connection, relation: Relation, columns: Sequence[Column], key: Sequence[str]
) -> Fingerprint:
    """Compute a relation's fingerprint in PostgreSQL, with one scan in the caller's transaction."""
    row = fetch_one(connection, fingerprint_query(relation, columns, key, _hashes_of(connection)))
    assert row is not None, "an aggregate returns one row"
    return parse_fingerprint(row, columns, key)


def hash_sums(
    connection: Connection, relation: Relation, columns: Sequence[Column], key: Sequence[str], unsigned: Collection[str]
) -> Fingerprint:
    """Compute only the hash sums, in two thirds of the time. Compare the result with `without_counts` of a copy's.

    Values are not counted, since a change to or from NULL also changes the column's sum. Columns in `unsigned` are
    expected to have no negative values; if they do, the sum matches no copy. A match therefore proves equality, and
    after a mismatch `fingerprint` decides.
    """
    others, hashes = [column for column in columns if column.name not in key], _hashes_of(connection)
    sums = [_sum(_UNSIGNED if c.kind is Kind.DECIMAL and c.name in unsigned else hashes[c.kind], c) for c in others]
    row = fetch_one(connection, _scan(relation, columns, key, hashes, sums))
    assert row is not None, "an aggregate returns one row"
    row_count, key_sum, *other_sums = (int(cell or 0) for cell in row)
    by_name = {column.name: total for column, total in zip(others, other_sums, strict=True)}
    return Fingerprint(row_count, tuple(_print(c.name, 0, by_name.get(c.name, key_sum)) for c in columns))


def without_counts(whole: Fingerprint) -> Fingerprint:
    """Reduce a fingerprint to what `hash_sums` returns."""
    return replace(whole, columns=tuple(replace(column, value_count=0) for column in whole.columns))


def fingerprint_batches(
    batches: Iterable[pa.RecordBatch], columns: Sequence[Column], key: Sequence[str]
) -> Fingerprint:
    """Compute the same fingerprint from Arrow batches, such as a lake file that is read back.

    Raises:
        SchemaMismatch: a key column is not among `columns`, or a batch does not match them.
        TieringError: whatever `batches` raises.
    """
    keys = [list(columns).index(c) for c in _key_columns(columns, key)]
    kinds = np.array([_KERNEL[c.kind] for c in columns], np.int64)
    scales = np.array([c.scale for c in columns], np.int64)
    is_key = np.array([c.name in key for c in columns], np.bool_)
    counts, sums = np.zeros(len(columns), np.int64), np.zeros(len(columns), np.uint64)
    row_count = 0
    for batch in batches:
        for begin in range(0, batch.num_rows, _HASH_ROWS):
            part = Matrix(batch.slice(begin, _HASH_ROWS), columns)
            row_count += part.row_count
            kernel.hash_rows(
                kinds, scales, np.array(keys, np.int64), is_key, part.values, part.extra, part.state, counts, sums
            )
    return Fingerprint(row_count, tuple(_print(c.name, int(counts[i]), int(sums[i])) for i, c in enumerate(columns)))


def _key_columns(columns: Sequence[Column], key: Sequence[str]) -> list[Column]:
    by_name = {c.name: c for c in columns}
    missing = [name for name in key if name not in by_name]
    if missing or not key:
        raise SchemaMismatch("fingerprint", ", ".join(missing) or "key", "the key columns are not among the columns")
    return [by_name[name] for name in key]


def _count(column: Column) -> sql.Composable:
    return sql.SQL("count({})").format(sql.Identifier(column.name))


def _sum(hashed: str, column: Column) -> sql.Composable:
    return sql.SQL(f"sum({hashed})").format(c=sql.Identifier(column.name), k=sql.SQL("_seed"))


def _print(name: str, count: int, hash_sum: int) -> ColumnPrint:
    return ColumnPrint(name, count, hash_sum % _MODULUS)
