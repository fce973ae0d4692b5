"""A query's snapshot reuses a connection only if that cannot change its answer, and never waits for one."""

from contextlib import ExitStack, closing

import pytest
from psycopg2 import sql

from tiering.model import Column, Kind
from tiering.stores.postgres.connection import Postgres, execute, fetch_value
from tiering.stores.postgres.copy import read_batches
from tiering.stores.postgres.pool import OPEN_MAX


@pytest.fixture
def database(fresh_settings):
    with closing(Postgres(fresh_settings.hot_pg_url, "hot")) as opened:
        opened._pool._read_age_seconds = float("inf")
        yield opened


def read(database, statement="SELECT pg_backend_pid()"):
    with database.snapshot("query", "t") as connection:
        return fetch_value(connection, statement)


def test_a_reused_connection_can_write_and_sees_later_commits(database):
    first = read(database)
    with database.transaction("write", "t") as connection:
        execute(connection, "CREATE TABLE t AS SELECT pg_backend_pid()")
    assert read(database, "TABLE t") == read(database) == first


def test_a_session_that_was_fenced_or_ended_is_not_reused(database):
    first = read(database)
    with database.transaction("fence", "t") as connection:
        execute(connection, "SET default_transaction_read_only = on")
    second = read(database)
    with closing(database.connect()) as other:
        assert fetch_value(other, "SELECT pg_terminate_backend(%s, 60000)", (second,))
    assert len({first, second, read(database)}) == 3


def test_an_old_connection_is_not_reused(database):
    database._pool._read_age_seconds = 0
    assert read(database) != read(database)


def test_a_copy_that_its_reader_abandons_does_not_return_to_the_pool(database):
    first = read(database)
    numbers = sql.SQL("generate_series(1, 200000) AS n")
    with pytest.raises(TimeoutError), database.snapshot("query", "t") as connection:  # noqa: PT012
        next(batches := read_batches(connection, numbers, [Column("n", "integer", Kind.INT4)]))
        raise TimeoutError
    assert read(database) != first
    batches.close()


def test_long_queries_leave_connections_for_transactions(database):
    with ExitStack() as held:
        for _ in range(OPEN_MAX + 1):
            held.enter_context(database.snapshot("query", "t"))
        with database.transaction("write", "t") as connection:
            assert fetch_value(connection, "SELECT 1") == 1
