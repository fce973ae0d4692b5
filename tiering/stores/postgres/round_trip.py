"""Find PostgreSQL values that would change or fail if they were stored as UTF-8 text in Parquet and read back.

This module only reads from the database.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

from psycopg2 import sql
from psycopg2.errorcodes import CHARACTER_NOT_IN_REPERTOIRE, UNTRANSLATABLE_CHARACTER
from psycopg2.extensions import connection as Connection

from tiering.model import Column, Kind
from tiering.stores.postgres.connection import column_list, execute_format, fetch, fetch_value
from tiering.stores.postgres.copy.read import text_expression
from tiering.stores.postgres.partitions import regclass

# Enums without casts, and the built-in booleans, times, shapes, addresses, numbers, ranges, strings and bit strings.
_RELIABLE_COLUMNS = """
    SELECT attname FROM pg_attribute JOIN pg_type t ON t.oid = atttypid JOIN pg_type e ON e.oid IN (t.oid, t.typelem)
    WHERE attrelid = %s::regclass AND CASE t.typnamespace WHEN 'pg_catalog'::regnamespace
        THEN e.typcategory IN ('B', 'D', 'T', 'G', 'I', 'N', 'R', 'S', 'V')
             OR e.typname IN ('json', 'jsonb', 'uuid', 'bytea')
        ELSE e.typtype = 'e' AND NOT EXISTS (SELECT FROM pg_cast WHERE t.oid IN (castsource, casttarget)) END"""

# A loop, because the error of a plain query does not say which row has caused it.
_SEARCH = """
    #variable_conflict use_column
    DECLARE candidate record; tested text;
    BEGIN
        FOR candidate IN SELECT {values} FROM {rows} r LOOP {tests} tested := NULL; END LOOP;
    EXCEPTION WHEN OTHERS THEN
        IF tested IS NULL OR SQLSTATE ~ '^(40|42501|5[3578])' THEN RAISE; END IF;  -- not the value's fault
        PERFORM set_config('tiering.lossy_value', (ARRAY[SQLSTATE, tested] || ARRAY[{key}]::text[])::text, true);
    END"""
_TEST = """
    tested := {name};
    IF format('%s', convert_from(convert_to({text}, 'UTF8'), 'UTF8')::{type}) <> format('%s', {value}) COLLATE "C"
    THEN RAISE data_exception; END IF;"""


@dataclass(frozen=True, slots=True)
class LossyValue:
    """The row key, column and problem of a value that does not survive conversion to text and back.

    The server's error message is omitted, because it quotes the value.
    """

    key: list[str]
    column: str
    problem: str


def _is_all_unicode(connection: Connection) -> bool:
    return connection.get_parameter_status("server_encoding") in ("UTF8", "LATIN1")


def list_doubtful_columns(connection: Connection, table: str, columns: Sequence[Column]) -> list[Column]:
    """List the columns whose type or encoding does not guarantee a lossless conversion to UTF-8 text and back."""
    text_columns = [column for column in columns if column.kind in (Kind.TEXT, Kind.EXACT_TEXT)]
    if not _is_all_unicode(connection):
        return text_columns
    reliable_names = {name for (name,) in fetch(connection, _RELIABLE_COLUMNS, (regclass(table),))}
    return [column for column in text_columns if column.name not in reliable_names]


def find_lossy_value(
    connection: Connection, rows: sql.Composable, key: Sequence[str], columns: Sequence[Column]
) -> LossyValue | None:
    """Return the first value in a subquery that fails or changes when it is converted to UTF-8 text and back."""
    tests = []
    for column in columns:
        value = sql.Identifier("candidate", column.name)
        text = text_expression(column, "candidate")
        pg_type = sql.SQL(column.pg_type)
        tests.append(sql.SQL(_TEST).format(name=sql.Literal(column.name), text=text, type=pg_type, value=value))
    key_text = "left({}::text, 100)"
    if not _is_all_unicode(connection):  # the key itself may be the value
        key_text = f"encode(convert_to({key_text}, getdatabaseencoding()), 'escape')"
    search = sql.SQL(_SEARCH).format(
        values=column_list(sorted({*key, *(column.name for column in columns)})),
        rows=rows,
        tests=sql.Composed(tests),
        key=sql.SQL(", ").join(sql.SQL(key_text).format(sql.Identifier("candidate", name)) for name in key),
    )
    execute_format(connection, "DO {}", sql.Literal(search.as_string(connection)))
    report = fetch_value(connection, "SELECT nullif(current_setting('tiering.lossy_value', true), '')::text[]")
    if report is None:
        return None
    sqlstate, name, *key_values = report
    if sqlstate in (CHARACTER_NOT_IN_REPERTOIRE, UNTRANSLATABLE_CHARACTER):
        return LossyValue(key_values, name, "cannot be converted to UTF-8")
    return LossyValue(key_values, name, "fails or changes when it is cast to text and back")
