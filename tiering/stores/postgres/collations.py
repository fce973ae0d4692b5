"""Test whether a PostgreSQL collation sorts text in byte order, which is the order used in the Parquet files.

The functions run in the caller's transaction.
"""

from __future__ import annotations

from itertools import product

from psycopg2 import sql
from psycopg2.extensions import connection as Connection

from tiering.stores.postgres.connection import fetch, fetch_value
from tiering.stores.postgres.partitions import regclass

_COLUMN_COLLATION = """SELECT nspname, collname, collisdeterministic FROM pg_attribute
                       JOIN pg_collation c ON c.oid = attcollation JOIN pg_namespace n ON n.oid = collnamespace
                       WHERE attrelid = to_regclass(%s) AND attname = %s"""


def column_sorts_bytewise(connection: Connection, alphabet: str, table: str, column: str) -> bool:
    """Return whether a column's collation is deterministic and sorts strings made of `alphabet` in byte order.

    The result is True for a column without a collation.
    """
    rows = fetch(connection, _COLUMN_COLLATION, (regclass(table), column))
    return all(
        is_deterministic and sorts_bytewise(connection, alphabet, schema, name)
        for schema, name, is_deterministic in rows
    )


def sorts_bytewise(connection: Connection, alphabet: str, schema: str = "pg_catalog", name: str = "default") -> bool:
    """Return whether a collation sorts strings made of the characters in `alphabet` in byte order.

    All pairs of characters are tested, which detects special cases such as the Czech "ch" and numeric ordering. A third
    character is appended to detect letters that only differ when the rest of the string is equal.
    """
    words = sorted(map("".join, product(alphabet, alphabet, (alphabet[0], alphabet[-1]))))
    statement = sql.SQL("SELECT array_agg(word ORDER BY word COLLATE {}) FROM unnest({}::text[]) word")
    return bool(fetch_value(connection, statement.format(sql.Identifier(schema, name), sql.Literal(words))) == words)
