"""Cache queries on PostgreSQL's system catalogs for the duration of one inspection of a table."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from typing import Any

from psycopg2.extensions import connection as Connection

from tiering.stores.postgres.connection import fetch

_Rows = list[tuple[Any, ...]]

_inspection: ContextVar[tuple[Connection, dict[str, _Rows]] | None] = ContextVar("catalog reads", default=None)


@contextmanager
def cache_catalog(connection: Connection) -> Iterator[None]:
    """Let `fetch_catalog` reuse its results on this connection until the block ends.

    The block must lie within one transaction, and must not change any table. It must also not repeat a check after
    taking a lock: the cached result would hide a migration that the lock waited for.
    """
    token = _inspection.set((connection, {}))
    try:
        yield
    finally:
        _inspection.reset(token)


def fetch_catalog(connection: Connection, statement: str, arguments: object) -> _Rows:
    """Run a query on the system catalogs and return all rows. Inside `cache_catalog`, a repeated query is not run
    again.
    """
    cached_connection, results = _inspection.get() or (None, {})
    if cached_connection is not connection:
        return fetch(connection, statement, arguments)
    key = repr((statement, arguments))
    if key not in results:
        results[key] = fetch(connection, statement, arguments)
    return list(results[key])
