"""Advance a table's sequences past the values of inserted rows, so that they do not generate duplicates later."""

from __future__ import annotations

import logging

from psycopg2 import sql
from psycopg2.extensions import connection as Connection

from tiering.stores.postgres.connection import execute, fetch, fetch_value, identifier
from tiering.stores.postgres.partitions import numbered_columns, regclass

log = logging.getLogger(__name__)

_SEQUENCES = """
    SELECT attname, nspname || '.' || relname, seqincrement > 0, seqmin, seqmax,
           has_sequence_privilege(seqrelid, 'SELECT') AND has_sequence_privilege(seqrelid, 'UPDATE')
    FROM pg_attribute a LEFT JOIN pg_attrdef d ON (adrelid, adnum) = (attrelid, attnum)
    JOIN pg_depend ON (attidentity <> '' AND classid = 'pg_class'::regclass AND deptype = 'i'
                       AND (refobjid, refobjsubid) = (attrelid, attnum))
                   OR (classid = 'pg_attrdef'::regclass AND objid = d.oid
                       AND pg_get_expr(adbin, adrelid) ~ '^nextval\\(.*::regclass\\)$')
    JOIN pg_sequence ON seqrelid = CASE WHEN attidentity <> '' THEN objid ELSE refobjid END AND NOT seqcycle
    JOIN pg_class c ON c.oid = seqrelid JOIN pg_namespace n ON n.oid = relnamespace
    WHERE attrelid = to_regclass(%s) AND atttypid = ANY('{int2,int4,int8,numeric}'::regtype[])"""
"""A query for the sequences of a table's identity columns and plain `nextval` defaults.

Cycling sequences are excluded, because they repeat their values anyway.
"""

_WHOLE = sql.SQL("true")


def read_last_values(connection: Connection, table: str) -> dict[str, int]:
    """Return column name → the last value of the column's sequence.

    Sequences that are descending, unused or not readable by this role are omitted.
    """
    statement = """SELECT CASE WHEN has_sequence_privilege(%(name)s, 'SELECT, USAGE')
                               THEN pg_sequence_last_value(%(name)s) END"""
    values = {}
    for column, sequence, is_ascending, *_ in fetch(connection, _SEQUENCES, (regclass(table),)):
        value = fetch_value(connection, statement, {"name": regclass(sequence)})
        if is_ascending and value is not None:
            values[column] = value
    return values


def advance_sequences(connection: Connection, table: str, rows: str, piece: sql.Composable = _WHOLE) -> None:
    """Advance a table's sequences past the values found in the table `rows`. A sequence that is further on is left
    alone.
    """
    column_names = {name for _, name, _, _ in numbered_columns(connection, rows)}
    for column, sequence, is_ascending, lowest, highest, may_set in fetch(connection, _SEQUENCES, (regclass(table),)):
        if column not in column_names:
            continue
        if not may_set:
            log.warning(
                "a sequence was not checked, because the role lacks SELECT or UPDATE on it sequence=%s", sequence
            )
            continue
        # OFFSET keeps the planner from searching the column's whole index for a row of the piece.
        last_value_query = sql.SQL(
            "SELECT {0}({1})::bigint FROM (SELECT {1} FROM {2} WHERE {5} OFFSET 0) r WHERE {1} BETWEEN {3} AND {4}"
        ).format(
            sql.SQL("max" if is_ascending else "min"),
            sql.Identifier(column),
            identifier(rows),
            sql.Literal(lowest),
            sql.Literal(highest),
            piece,
        )
        advance = sql.SQL(
            "SELECT setval({0}, {1}) FROM {2} WHERE {1} {3} last_value OR ({1} = last_value AND NOT is_called)"
        ).format(
            sql.Literal(regclass(sequence)),
            sql.SQL("{}::bigint").format(sql.Literal(fetch_value(connection, last_value_query))),
            identifier(sequence),
            sql.SQL(">" if is_ascending else "<"),
        )
        execute(connection, advance)
