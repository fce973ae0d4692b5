"""Measure the size of PostgreSQL values as a client receives them.

The size on disk cannot be used, because TOAST compression can make a value 250 times smaller.
"""

from __future__ import annotations

from collections.abc import Sequence

from psycopg2 import sql
from psycopg2.extensions import connection as Connection

from tiering.model import Column, Kind
from tiering.stores.postgres.connection import fetch_value, identifier
from tiering.stores.postgres.partitions import regclass

VARIABLE_KINDS = (Kind.TEXT, Kind.BYTES, Kind.EXACT_TEXT)
FORMATTED_BYTES_MIN = 16 << 10
"""The value to pass as `stored_bytes_min` when an estimate of the size is enough.

TOAST never compresses a value of over 4 MiB to less than this, so such values are still measured exactly.
"""


def value_size(column: Column, stored_bytes_min: int = 0) -> sql.Composable:
    """Return SQL for the size in bytes of a variable-length column's value, which is 0 for NULL.

    Text and `bytea` have their size in a header. Other types must be converted to text to be measured, which is slow.
    Their size on disk is therefore used instead if it is below `stored_bytes_min`, or if the value is short and not
    compressed.
    """
    name = sql.Identifier(column.name)
    if column.kind is not Kind.EXACT_TEXT:
        return sql.SQL("coalesce(octet_length({}), 0)").format(name)
    return sql.SQL(
        """CASE WHEN pg_column_size({0}) >= {1} AND (pg_column_size({0}) > 8192 OR pg_column_compression({0}) <> '')
                THEN octet_length({0}::text) ELSE coalesce(pg_column_size({0}), 0) END"""
    ).format(name, sql.Literal(stored_bytes_min))


def row_size(columns: Sequence[Column], stored_bytes_min: int = 0) -> sql.Composable:
    """Return the SQL for the total size of a row's variable-length values."""
    sizes = [value_size(column, stored_bytes_min) for column in columns if column.kind in VARIABLE_KINDS]
    return sql.SQL("({})").format(sql.SQL(" + ").join([sql.SQL("0::bigint"), *sizes]))


def measure_largest_row(connection: Connection, table: str | sql.Composable, columns: Sequence[Column]) -> int:
    """Return the size in bytes of the largest row in a table or subquery, counting only variable-length values."""
    if not any(column.kind in VARIABLE_KINDS for column in columns):
        return 0
    rows = identifier(table) if isinstance(table, str) else table
    return int(fetch_value(connection, sql.SQL("SELECT max({}) FROM {}").format(row_size(columns), rows)) or 0)


def has_toast_data(connection: Connection, table: str) -> bool:
    """Return whether a table or its partitions have any data in TOAST tables. If not, no row is larger than 2 MB."""
    statement = """WITH RECURSIVE tree (oid) AS (
                       SELECT to_regclass(%s)::oid
                       UNION ALL SELECT inhrelid FROM pg_inherits JOIN tree ON inhparent = oid)
                   SELECT bool_or(pg_relation_size(reltoastrelid) > 0) FROM tree JOIN pg_class USING (oid)"""
    return bool(fetch_value(connection, statement, (regclass(table),)))
