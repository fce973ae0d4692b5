"""Connections as providers give them, with both drivers: TLS parameters, a role's timeouts, and poolers."""

import asyncio
import shutil
import socket
from contextlib import closing
from functools import partial
from pathlib import Path
from urllib.parse import urlsplit

import asyncpg
import psycopg2
import pytest
from hypothesis import given
from hypothesis import strategies as st
from psycopg2.extensions import parse_dsn
from pydantic import SecretStr

from tests.support.pg_tables import run as run_sql
from tests.support.servers.pgbouncer import run_pgbouncer
from tests.support.setups.installation import Installation
from tests.support.setups.table_dataset import days_ago, open_world
from tests.support.wait import wait_until
from tiering import errors
from tiering.access.stores.postgres import AsyncPostgres
from tiering.access.stores.postgres_login import connection_arguments
from tiering.embedded import Stack
from tiering.embedded.certificates import make_certificate
from tiering.embedded.processes import chown_to_nobody
from tiering.embedded.state import write_private
from tiering.model import State, Transition
from tiering.model.secret import LiveSecret
from tiering.query.api import query
from tiering.stores.postgres.connection import Postgres, execute, fetch_one, fetch_value
from tiering.stores.postgres.read_only_engine import open_connector
from tiering.stores.postgres.urls import format_options, member_urls, parse_options

IS_ENCRYPTED = "ssl FROM pg_stat_ssl WHERE pid = pg_backend_pid()"
IGNORED = ", ".join(["options", *connection_arguments(SecretStr("postgresql://"), "hot")["server_settings"]])


def select_with_libpq(url, expressions):
    with closing(Postgres(SecretStr(url), "hot").connect()) as connection:
        return fetch_one(connection, f"SELECT {expressions}")


def select_with_asyncpg(url, expressions):
    async def run():
        database = AsyncPostgres(SecretStr(url + ("&" if "?" in url else "?") + "connect_timeout=60"), "hot")
        try:
            return tuple((await database.fetch(f"SELECT {expressions}", seconds=60))[0])
        finally:
            await database.close()

    return asyncio.run(run())


@pytest.fixture(params=[select_with_libpq, select_with_asyncpg])
def select(request):
    return request.param


def test_transaction_timeout_is_lifted_and_options_apply(fresh_settings, select):
    url = fresh_settings.hot_pg_url.get_secret_value()
    with closing(psycopg2.connect(url)) as connection, connection:
        execute(connection, f"ALTER DATABASE {connection.info.dbname} SET transaction_timeout = '1min'")
    shown = "current_setting('transaction_timeout'), current_setting('work_mem'), current_setting('TimeZone')"
    options = "options=-c%20work_mem%3D7MB%20--timezone%3DJapan&keepalives=1&keepalives_idle=9"
    assert select(f"{url}?{options}", shown) == ("0", "7MB", "UTC")


@pytest.mark.slow
@pytest.mark.parametrize("role", ["any", "read-write", "prefer-standby"])
def test_client_gets_past_a_silent_host(settings, role):
    async def select_one(url):
        database = AsyncPostgres(SecretStr(url), "hot")
        try:
            return (await database.fetch("SELECT 1", seconds=60))[0][0]
        finally:
            await database.close()

    with socket.create_server(("127.0.0.1", 0)) as silent:
        url = settings.hot_pg_url.get_secret_value().replace("@", f"@127.0.0.1:{silent.getsockname()[1]},")
        assert asyncio.run(select_one(f"{url}?target_session_attrs={role}&connect_timeout=5")) == 1


def test_the_url_of_one_host_follows_a_rotated_password():
    passwords = ["old"]
    urls = member_urls(LiveSecret(lambda: f"postgresql://user:{passwords[-1]}@a,b:1/db"))
    passwords.append("new")
    assert parse_dsn(urls["b:1"].get_secret_value())["password"] == "new"


def test_a_host_of_a_list_needs_no_port(settings, select):
    url = settings.hot_pg_url.get_secret_value().replace("@", "@%2Fno%2Fsuch%2Fsocket,")
    assert select(url, "1") == (1,)


@pytest.mark.parametrize("parameter", ["require_auth=scram-sha-256", "gssencmode=require", "connect_timeout=soon"])
def test_client_refuses_a_parameter_that_it_cannot_apply(parameter):
    with pytest.raises(errors.SettingsError, match=parameter.split("=")[0]):
        connection_arguments(SecretStr(f"postgresql://127.0.0.1/db?{parameter}"), "hot")


@given(st.dictionaries(st.sampled_from(["app.a", "app.b"]), st.text("a -=\\\t\n'\"é\u3000", max_size=8), min_size=1))
def test_options_are_read_as_the_server_reads_them(settings, values):
    options = format_options(values)
    with closing(psycopg2.connect(settings.hot_pg_url.get_secret_value(), options=options)) as connection:
        on_server = {name: fetch_value(connection, "SELECT current_setting(%s)", (name,)) for name in values}
    assert parse_options(options) == on_server == values


@pytest.fixture(scope="module")
def tls_server(stack_directory):
    """The URL of a server with a private certificate, and the file that has it."""
    with Stack(stack_directory / "provider-tls", services={"postgres"}) as stack:
        with stack.postgres.connect("postgres") as connection:
            directory = Path(fetch_value(connection, "SHOW data_directory"))
            files = [directory / "server.crt", directory / "server.key"]
            for file, text in zip(files, make_certificate("provider"), strict=True):
                write_private(file, text)
            chown_to_nobody(files)
            execute(connection, "ALTER SYSTEM SET ssl = on")
            execute(connection, "SELECT pg_reload_conf()")
        url = stack.postgres.url("postgres")
        wait_until(lambda: select_with_libpq(url, IS_ENCRYPTED)[0])
        yield url, files[0]


@pytest.mark.slow
def test_system_certificates_verify_the_server(tls_server, select, monkeypatch):
    url, certificate = tls_server
    with pytest.raises(errors.TieringError, match="certificate"):
        select(f"{url}?sslrootcert=system", IS_ENCRYPTED)
    monkeypatch.setenv("SSL_CERT_FILE", str(certificate))
    assert select(f"{url}?sslrootcert=system", IS_ENCRYPTED) == (True,)
    assert select(f"{url}?sslmode=require&channel_binding=require", IS_ENCRYPTED) == (True,)
    with pytest.raises(errors.SettingsError, match="verify-full"):
        select(f"{url}?sslrootcert=system&sslmode=require", IS_ENCRYPTED)


@pytest.mark.slow
def test_channel_binding_never_reaches_an_unauthenticated_server(tls_server, settings):
    with pytest.raises(errors.SettingsError, match="sslrootcert"):
        select_with_asyncpg(f"{tls_server[0]}?sslmode=require&channel_binding=require", "1")
    with pytest.raises(errors.TieringError, match="SSL"):
        select_with_asyncpg(f"{settings.hot_pg_url.get_secret_value()}?channel_binding=require", "1")


@pytest.fixture
def pgbouncer(stack):
    program = shutil.which("pgbouncer") or pytest.skip("PgBouncer is not installed; `make engines` fetches it")
    return partial(run_pgbouncer, Path(program), stack)


@pytest.mark.slow
@pytest.mark.parametrize("ignored", ["", IGNORED], ids=["rejects options", "ignores options"])
def test_session_pooler_gets_the_settings(pgbouncer, select, ignored):
    with pgbouncer(pool_mode="session", ignore_startup_parameters=ignored) as pooled_url:
        shown = "current_setting('row_security'), current_setting('work_mem'), current_setting('DateStyle')"
        for _ in range(2):  # the second session gets a backend that has been reset
            assert select(pooled_url("postgres") + "?options=-cwork_mem%3D7MB", shown) == ("off", "7MB", "ISO, YMD")


@pytest.mark.slow
@pytest.mark.parametrize("round_robin", [0, 1])
def test_transaction_pooler_is_refused_and_left_unchanged(pgbouncer, select, round_robin):
    with (
        pgbouncer(pool_mode="transaction", server_round_robin=round_robin, default_pool_size=2) as pooled_url,
        closing(psycopg2.connect(pooled_url("postgres"))) as first,
        closing(psycopg2.connect(pooled_url("postgres"))) as second,
    ):

        def inspect_backends():
            state = "SELECT pg_backend_pid(), current_setting('row_security'), count(*) FROM pg_prepared_statements"
            with first, second:
                return {fetch_one(first, state), fetch_one(second, state)}

        before = inspect_backends()
        with pytest.raises(errors.SettingsError, match="transaction mode"):
            select(pooled_url("postgres"), "1")
        assert inspect_backends() == before


@pytest.mark.slow
def test_rows_reach_the_lake_through_a_session_pooler(pgbouncer, fresh_settings):
    with pgbouncer(pool_mode="session", ignore_startup_parameters="options") as pooled_url:
        url = SecretStr(pooled_url(parse_dsn(fresh_settings.hot_pg_url.get_secret_value())["dbname"]))
        with open_world(fresh_settings.model_copy(update={"hot_pg_url": url, "warm_pg_url": url})) as world:
            world.insert_day(days_ago(800))
            world.insert_day(days_ago(0))
            rows = query(world.stores, "SELECT * FROM market_bars ORDER BY ALL").to_pylist()
            for transition in (Transition.HOT_TO_WARM, Transition.WARM_TO_COLD):
                assert [receipt.state for receipt in world.run(transition)] == [State.COMMITTED]
            assert query(world.stores, "SELECT * FROM market_bars ORDER BY ALL").to_pylist() == rows
            with closing(world.stores.hot.connect()) as connection, open_connector(connection, "check") as connect:
                assert connection.get_backend_pid() == fetch_value(connection, "SELECT pg_backend_pid()")
                shown = "SELECT current_setting('transaction_read_only'), current_setting('row_security')"
                assert fetch_one(connect(), shown) == ("on", "off")


@pytest.mark.slow
def test_a_session_pooler_gets_a_proven_logical_backup(pgbouncer, fresh_settings, tmp_path):
    with pgbouncer(pool_mode="session") as pooled_url:
        url = SecretStr(pooled_url(parse_dsn(fresh_settings.hot_pg_url.get_secret_value())["dbname"]))
        urls = {"hot_pg_url": url, "warm_pg_url": url, "scratch_pg_url": fresh_settings.hot_pg_url}
        site = Installation.configured(fresh_settings.model_copy(update=urls), tmp_path)
        site.ok("install")
        [backup] = site.ok("backup", "postgresql", "--json").json["backups"]
    assert (backup["state"], backup["backup_id"].rpartition("-")[2]) == ("PROVEN", "logical")


@pytest.mark.slow
def test_a_password_file_is_read_for_every_new_connection(fresh_settings, tmp_path):
    """As docs/reference/hosted-databases.md promises for tokens. A token of RDS has a colon."""
    owner_url = fresh_settings.hot_pg_url.get_secret_value()
    address = urlsplit(owner_url)
    role = f"{address.path[1:]}_token"
    url = SecretStr(f"postgresql://{role}@127.0.0.1:{address.port}{address.path}?passfile={tmp_path}/pgpass")
    database = Postgres(url, "hot")
    arguments = connection_arguments(url, "hot") | {"timeout": 60}

    async def read_role():
        connection = await asyncpg.connect(**arguments)
        try:
            return await connection.fetchval("SELECT current_user")
        finally:
            await connection.close()

    run_sql(owner_url, f"CREATE ROLE {role} LOGIN")
    try:
        for token in ("host:5432/?Signature=1", "host:5432/?Signature=2"):
            run_sql(owner_url, f"ALTER ROLE {role} PASSWORD '{token}'")
            with pytest.raises(errors.TieringError):
                database.connect()
            write_private(tmp_path / "pgpass", "*:*:*:*:" + token.replace(":", "\\:") + "\n")
            with closing(database.connect()) as connection:
                assert fetch_value(connection, "SELECT current_user") == role
            write_private(tmp_path / "pgpass", f"*:*:*:*:{token}\n")  # asyncpg would keep the backslash
            assert asyncio.run(read_role()) == role
    finally:
        run_sql(owner_url, f"DROP ROLE {role}")
