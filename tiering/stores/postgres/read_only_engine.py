"""Give read-only PostgreSQL access to third-party libraries that manage their own transactions or need Python rows."""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Collection, Iterator
from typing import Any

import psycopg2
from psycopg2 import sql
from psycopg2.extensions import connection as Connection
from psycopg2.extensions import cursor as Cursor
from psycopg2.extras import register_default_json, register_default_jsonb

from tiering import errors
from tiering.stores.postgres.connection import LOCK_TIMEOUT_MS, fetch_value, translate_error
from tiering.stores.postgres.sessions import track_session_like
from tiering.stores.postgres.startup import SessionConnection, open_session

_FETCH_BYTES = 16 << 20


@contextlib.contextmanager
def open_connector(like: Connection, operation: str) -> Iterator[Callable[[], Connection]]:
    """Yield a function that opens read-only connections with the address, login and settings of `like`.

    The connections are closed on exit.

    Raises:
        TransientError: a connection or a statement failed for a transient reason, even if the library caught the error.
    """
    parameters = {**like.get_dsn_parameters(), "password": like.info.password}
    settings = dict(like.settings) if isinstance(like, SessionConnection) else {}
    # With the time-out, a session that queues behind `like` for an exclusive lock cannot block both for ever.
    settings |= {"default_transaction_read_only": "on", "lock_timeout": str(LOCK_TIMEOUT_MS)}
    connections: list[Connection] = []
    transient_errors: list[errors.TieringError] = []

    @contextlib.contextmanager
    def record_errors() -> Iterator[None]:
        try:
            yield
        except psycopg2.Error as exc:
            error = translate_error(exc, operation, like.info.dbname)
            if isinstance(error, errors.TransientError) and not isinstance(exc, psycopg2.errors.ReadOnlySqlTransaction):
                transient_errors.append(error)
            raise

    class NotingCursor(Cursor):
        def execute(self, query: Any, vars: Any = None) -> None:
            """Run a statement, and remember any temporary failure so that it can be raised even if the library catches
            it.
            """
            with record_errors():
                super().execute(query, vars)

    def connect() -> Connection:
        with record_errors():
            connections.append(open_session(parameters, settings, lambda opened: track_session_like(opened, like)))
        connections[-1].cursor_factory = NotingCursor
        return connections[-1]

    try:
        yield connect
    finally:
        for connection in connections:
            connection.close()
        if transient_errors:
            raise transient_errors[0]


def read_rows(
    connection: Connection, relation: sql.Composable, wanted: Collection[str] | None, batch_rows: int, batch_bytes: int
) -> Iterator[tuple[list[str], list[tuple[Any, ...]]]]:
    """Yield the column names and rows of a relation in batches, at least one. JSON values stay text.

    `wanted` limits the columns; names that the relation lacks are ignored. A batch ends when it reaches either limit.
    """
    with connection.cursor() as cursor:
        cursor.execute(sql.SQL("SELECT * FROM {} LIMIT 0").format(relation))
        names = [column.name for column in cursor.description or () if wanted is None or column.name in wanted]
    rows: list[tuple[Any, ...]] = []
    size_bytes = 0
    for row in _iter_sized_rows(connection, relation, names):
        if len(rows) >= batch_rows or size_bytes >= batch_bytes:
            yield names, rows
            rows = []
            size_bytes = 0
        size_bytes += row[0]
        rows.append(row[1:])
    yield names, rows


def _iter_sized_rows(connection: Connection, relation: sql.Composable, columns: list[str]) -> Iterator[tuple[Any, ...]]:
    """Yield each row of a relation, with the row's size in bytes as the first element.

    A cursor fetches a fixed number of rows, so each range of row sizes is read with its own cursor.
    """
    names = [sql.Identifier(column) for column in columns]
    lengths = [sql.SQL("coalesce(octet_length({}::text), 0)").format(name) for name in names]
    size = sql.SQL(" + ").join([sql.SQL("0::bigint"), *lengths])
    largest = fetch_value(connection, sql.SQL("SELECT coalesce(max({}), 0) FROM {}").format(size, relation))
    select = sql.SQL("SELECT {} FROM {} WHERE int8range({}, {}) @> ({})")
    begin = 0
    end = 4096
    while begin <= largest:
        with connection.cursor("tiering_guest") as cursor:
            register_default_json(cursor, loads=str)
            register_default_jsonb(cursor, loads=str)
            cursor.itersize = max(1, _FETCH_BYTES // end)
            select_list = sql.SQL(", ").join([size, *names])
            cursor.execute(select.format(select_list, relation, sql.Literal(begin), sql.Literal(end), size))
            yield from cursor
        begin = end
        end = 64 * end
