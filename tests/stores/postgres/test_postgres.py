"""PostgreSQL connections: URL errors that hide secrets, session settings, pooling and failover."""

from __future__ import annotations

import asyncio
import traceback
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing

import asyncpg
import pytest
from psycopg2 import sql
from psycopg2.extensions import connection as Connection
from pydantic import SecretStr

from tiering import errors
from tiering.access.stores.postgres import AsyncPostgres
from tiering.access.stores.postgres_login import connection_arguments
from tiering.settings import Settings
from tiering.stores.postgres.connection import Postgres, execute, fetch
from tiering.stores.postgres.pool import IDLE_MAX, OPEN_MAX, ConnectionPool


@pytest.mark.parametrize(
    ("url", "cause"),
    [
        ("postgresql+psycopg2://bob:s3cret@h/db", "begins with postgresql.psycopg2://"),
        ("postgres:/bob:s3cret@h/db", "malformed"),
        ("postgresql://bob:s3%zzcret@h/db", "malformed"),
    ],
)
def test_malformed_url_is_rejected_without_leaking_its_password(url: str, cause: str) -> None:
    database = Postgres(SecretStr(url), "hot PostgreSQL")
    with pytest.raises(errors.SettingsError, match=cause) as caught, database.transaction("look", "around"):
        pass
    output = str(caught.value) + "".join(traceback.format_exception(caught.value))
    assert "s3cret" not in output
    assert "zzcret" not in output
    with pytest.raises(errors.SettingsError, match=cause):
        database.connect()


def pid(connection: Connection) -> int:
    return int(fetch(connection, "SELECT pg_backend_pid()")[0][0])


def test_row_level_security_raises_instead_of_hiding_rows(settings: Settings) -> None:
    """Otherwise a move would copy the visible rows and destroy the rest."""
    database = Postgres(settings.hot_pg_url, "hot PostgreSQL")
    refused = pytest.raises(errors.TieringError, match="row-level security")
    with refused, database.transaction("read", "hidden rows") as connection:
        execute(connection, "CREATE ROLE hidden_reader")
        execute(connection, "CREATE TABLE public.hidden AS SELECT 1 AS n")
        execute(connection, "ALTER TABLE public.hidden ENABLE ROW LEVEL SECURITY")
        execute(connection, "GRANT SELECT ON public.hidden TO hidden_reader")
        execute(connection, "SET LOCAL ROLE hidden_reader")
        fetch(connection, "SELECT * FROM public.hidden")


def test_connection_is_reused_unless_it_may_be_broken(settings: Settings) -> None:
    database = Postgres(settings.hot_pg_url, "hot PostgreSQL")

    def pid_in_transaction() -> int:
        with database.transaction("ask", "pid") as connection:
            return pid(connection)

    first = pid_in_transaction()
    with pytest.raises(errors.LeaseHeld), database.transaction("fail", "ours"):
        raise errors.LeaseHeld("fail", "ours", "a reason of our own")
    assert pid_in_transaction() == first
    with pytest.raises(ZeroDivisionError), database.transaction("fail", "unknown"):
        raise ZeroDivisionError
    assert pid_in_transaction() != first
    database.close()


def test_connection_that_broke_while_idle_is_replaced(settings: Settings) -> None:
    database = Postgres(settings.hot_pg_url, "hot PostgreSQL")
    pool = ConnectionPool(database.connect, ping_seconds=0.0)
    with pool.borrow("read", "pid") as connection:
        first = pid(connection)
        connection.rollback()
    assert not connection.closed
    with database.transaction("end", "a session") as other:
        execute(other, "SELECT pg_terminate_backend(%s, 5000)", (first,))
    with pool.borrow("read", "pid") as connection:
        assert pid(connection) != first
    database.close()


def test_pool_limits_open_and_idle_connections(settings: Settings) -> None:
    pool = ConnectionPool(Postgres(settings.hot_pg_url, "hot PostgreSQL").connect, wait_seconds=0.0)
    with ExitStack() as borrowed:
        lent = [borrowed.enter_context(pool.borrow("hold", "a connection")) for _ in range(OPEN_MAX)]
        with pytest.raises(errors.StoreUnavailable, match="no free connection"):
            borrowed.enter_context(pool.borrow("hold", "one more"))
    assert [connection.closed for connection in lent].count(0) == IDLE_MAX
    pool.close()
    assert all(connection.closed for connection in lent)


@pytest.mark.slow
def test_out_of_locks_error_names_the_setting(settings: Settings) -> None:
    """Reading a dataset's view takes two locks per unit, which adds up with several readers of ten years of days."""
    database = Postgres(settings.hot_pg_url, "hot")
    with database.transaction("lock", "40,000 keys") as connection:
        execute(connection, "SELECT pg_advisory_xact_lock(19, key) FROM generate_series(1, 40000) key")
    with (
        pytest.raises(errors.StoreUnavailable, match="out of shared memory.*HINT: .*max_locks_per_transaction to 512"),
        database.transaction("lock", "a million keys") as connection,
    ):
        execute(connection, "SELECT pg_advisory_xact_lock(19, key) FROM generate_series(1, 1000000) key")
    database.close()


def test_both_drivers_accept_a_multi_host_url(settings: Settings) -> None:
    """The URL has parameters that only one driver knows, and its first host is unreachable."""
    login, _, place = settings.hot_pg_url.get_secret_value().rpartition("@")
    url = SecretStr(f"{login}@127.0.0.1:1,{place}?connect_timeout=3&sslmode=prefer")

    async def query() -> object:
        connection = await asyncpg.connect(**connection_arguments(url, "hot"))
        try:
            return await connection.fetchval("SELECT 1")
        finally:
            await connection.close()

    assert asyncio.run(query()) == 1
    with Postgres(url, "hot PostgreSQL").transaction("ask", "1") as connection:
        assert fetch(connection, "SELECT 1") == [(1,)]


@pytest.fixture
def former_primary(fresh_settings: Settings) -> Iterator[Callable[[], None]]:
    """Make new sessions read-only until the function is called. Earlier ones stay so, as after a failover."""
    url = fresh_settings.hot_pg_url
    name = url.get_secret_value().rpartition("/")[2]
    plain = Postgres(url, "primary")

    def turn(word: str) -> None:
        with plain.transaction("turn", name) as connection:
            execute(connection, "SET TRANSACTION READ WRITE")
            statement = sql.SQL("ALTER DATABASE {} SET default_transaction_read_only = {}")
            execute(connection, statement.format(sql.Identifier(name), sql.Identifier(word)))

    with plain.transaction("make", "table") as connection:
        execute(connection, "CREATE TABLE public.notes (n int)")
    turn("on")

    yield lambda: turn("off")
    plain.close()


def test_only_one_write_fails_after_a_failover(former_primary: Callable[[], None], fresh_settings: Settings) -> None:
    database = Postgres(fresh_settings.hot_pg_url, "hot PostgreSQL")

    def write() -> None:
        with database.transaction("write", "notes") as connection:
            execute(connection, "INSERT INTO public.notes VALUES (1)")

    with ExitStack() as several:  # three connections to the old primary, one of which is then kept in use
        for _ in range(3):
            several.enter_context(database.transaction("hold", "open"))
    with database.transaction("read", "notes") as connection:
        reader = pid(connection)
        former_primary()
        with pytest.raises(errors.StoreUnavailable, match="target_session_attrs"):
            write()
        write()
    with database.transaction("read", "notes") as one, database.transaction("read", "notes") as other:
        assert reader not in (pid(one), pid(other))
    database.close()


def test_async_pool_leaves_the_old_primary(former_primary: Callable[[], None], fresh_settings: Settings) -> None:
    async def work() -> None:
        database = AsyncPostgres(fresh_settings.hot_pg_url, "hot PostgreSQL", size=3)
        await asyncio.gather(*(database.fetch("SELECT pg_sleep(0.05)", seconds=60) for _ in range(3)))
        former_primary()
        with pytest.raises(errors.StoreUnavailable, match="target_session_attrs"):
            await database.execute("INSERT INTO public.notes VALUES (1)", seconds=60)
        insert = "INSERT INTO public.notes VALUES (1)"
        await asyncio.gather(*(database.execute(insert, seconds=60) for _ in range(6)))
        await database.close()

    asyncio.run(work())


def test_a_configured_limit_is_not_blamed_on_connections_or_memory(settings):
    spill = "SET LOCAL temp_file_limit = 0; SET LOCAL work_mem = 64; SELECT count(*) FROM generate_series(1, 99999)"
    with (
        closing(Postgres(settings.hot_pg_url, "hot")) as database,
        pytest.raises(errors.StoreUnavailable, match="temp_file_limit.*configured limit"),
        database.transaction("count", "numbers") as connection,
    ):
        execute(connection, spill)
