"""Fingerprints: the same numbers from PostgreSQL's own hash functions and, independently, from Arrow batches.

Each value is hashed with the hash of its row's key as seed, and summed modulo 2**64 per column: the order of
rows does not matter, values swapped between rows do. Key columns all carry the sum of the key hashes.

PostgreSQL's numeric hash ignores the sign and gives back the seed for NaN; its float hash makes -0 and 0 equal.
So a negative numeric is hashed with the seed inverted, and floats by the bits they are sent in. Of a bigint or a
timestamp it hashes the two halves joined by XOR: the same bits flipped in both are not seen.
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
    # An offset is added, where a cast would look into the calendar: a third of the time.
    Kind.TIMESTAMPTZ: "timestamp_hash_extended({c} AT TIME ZONE INTERVAL '0', {k})",
    Kind.UUID: "uuid_hash_extended({c}, {k})",
}
_RECODED = "CASE WHEN {c} IS NOT NULL THEN hash_record_extended(ROW(convert_to({c}::text, 'UTF8')), {k}) END"
"""A text's hash in a database that stores other bytes than the UTF-8 which it sends."""
_UNSIGNED = "hash_numeric_extended(numeric_larger({c}, -1e-44), {k})"
"""A decimal's hash, if it is not negative; else that of a number which has more places than any column of a copy."""

_KERNEL: dict[Kind, int] = {
    **dict.fromkeys((Kind.BOOL, Kind.INT2, Kind.INT4, Kind.DATE), kernel.HASH_INT4),
    **dict.fromkeys((Kind.INT8, Kind.TIMESTAMP, Kind.TIMESTAMPTZ), kernel.HASH_INT8),
    **dict.fromkeys((Kind.TEXT, Kind.EXACT_TEXT, Kind.BYTES, Kind.UUID), kernel.HASH_BYTES),
    **{Kind.FLOAT4: kernel.HASH_BITS4, Kind.FLOAT8: kernel.HASH_BITS8, Kind.DECIMAL: kernel.HASH_NUMERIC},
}


def fingerprint_query(
    relation: Relation, columns: Sequence[Column], key: Sequence[str], hashes: Mapping[Kind, str] = _SQL
) -> sql.Composed:
    """Make the one-scan query whose single row `parse_fingerprint` reads.

    Run it in a session made ready by `copy.prepare_session`: values are hashed as UTC and as text there.

    Args:
        relation: table, view, or a subselect in parentheses with an alias.
        columns: those to compare, the key's among them.
        key: names of the columns that identify a row.
        hashes: how each kind is hashed; default: as in a database of UTF-8.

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
    """Make the query for the number of rows, the sum of their keys' hashes, and aggregates that take these as seeds."""
    seeds: sql.Composable = sql.SQL("0")
    for column in _key_columns(columns, key):
        hashed = sql.SQL(hashes[column.kind]).format(c=sql.Identifier(column.name), k=seeds)
        seeds = sql.SQL("COALESCE({}, {})").format(hashed, seeds) if column.nullable else hashed
    # The volatile (but parallel-safe) call keeps the planner from pulling the subselect up, which would
    # compute the seed again for every column; OFFSET 0 would too, but forbids a parallel scan. It is never made.
    return sql.SQL("SELECT {} FROM (SELECT {}, {} AS _seed, false AND pg_is_in_recovery() FROM {}) AS rows").format(
        sql.SQL(", ").join([sql.SQL("count(*), sum(_seed)"), *aggregates]),
        names([c.name for c in columns]),
        seeds,
        identify(relation),
    )


def parse_fingerprint(row: Sequence[Any], columns: Sequence[Column], key: Sequence[str]) -> Fingerprint:
    """Read the row that `fingerprint_query` gives for the same columns and key."""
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
    """Ask PostgreSQL itself for a relation's fingerprint: one scan in the caller's transaction."""
    row = fetch_one(connection, fingerprint_query(relation, columns, key, _hashes_of(connection)))
    assert row is not None, "an aggregate gives one row"
    return parse_fingerprint(row, columns, key)


def hash_sums(
    connection: Connection, relation: Relation, columns: Sequence[Column], key: Sequence[str], unsigned: Collection[str]
) -> Fingerprint:
    """Ask PostgreSQL for what proves a copy equal, in two thirds of the time: compare it with `without_counts` of that.

    Values are not counted: one that turns NULL, or stops being so, changes its column's sum. Of the columns `unsigned`
    no negative value is expected; with one, the sum is that of no copy. So what is equal here is equal, and where
    anything differs `fingerprint` has the last word.
    """
    others, hashes = [column for column in columns if column.name not in key], _hashes_of(connection)
    sums = [_sum(_UNSIGNED if c.kind is Kind.DECIMAL and c.name in unsigned else hashes[c.kind], c) for c in others]
    row = fetch_one(connection, _scan(relation, columns, key, hashes, sums))
    assert row is not None, "an aggregate gives one row"
    row_count, key_sum, *other_sums = (int(cell or 0) for cell in row)
    by_name = {column.name: total for column, total in zip(others, other_sums, strict=True)}
    return Fingerprint(row_count, tuple(_print(c.name, 0, by_name.get(c.name, key_sum)) for c in columns))


def without_counts(whole: Fingerprint) -> Fingerprint:
    """Keep of a fingerprint what `hash_sums` gives."""
    return replace(whole, columns=tuple(replace(column, value_count=0) for column in whole.columns))


def fingerprint_batches(
    batches: Iterable[pa.RecordBatch], columns: Sequence[Column], key: Sequence[str]
) -> Fingerprint:
    """Compute the same fingerprint from Arrow batches, e.g. a lake file read back.

    Raises:
        SchemaMismatch: a key column is not among `columns`, or a batch does not fit them.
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
