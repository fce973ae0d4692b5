"""PostgreSQL as sites and providers configure it: idle timeouts, certificates, and unavailable WAL functions."""

from __future__ import annotations

import ssl
from contextlib import closing

import asyncpg
import pytest
from pydantic import SecretStr

from tests.support.setups.access_client import run
from tests.support.setups.table_dataset import open_world
from tiering.access.stores.cache.trust import CacheTrust
from tiering.access.stores.postgres import AsyncPostgres
from tiering.access.stores.postgres_login import connection_arguments
from tiering.backup.stores.configuration import postgres_settings
from tiering.stores.postgres.connection import Postgres, execute, fetch, owner_settings


def alter_database(url, *settings):
    with closing(Postgres(url, "hot")) as database, database.transaction("set up", "site") as connection:
        for setting in settings:
            execute(connection, f"ALTER DATABASE {connection.info.dbname} SET {setting}")


def test_sessions_override_idle_timeouts(fresh_settings):
    limits = ("idle_session_timeout", "idle_in_transaction_session_timeout")
    alter_database(fresh_settings.hot_pg_url, *(f"{limit} = '1h'" for limit in limits))
    with closing(Postgres(fresh_settings.hot_pg_url, "hot")) as database, database.transaction("ask", "") as session:
        assert [fetch(session, f"SHOW {limit}") for limit in limits] == [[("0",)], [("75s",)]]


def test_a_configuration_backup_has_the_settings_that_sessions_override(fresh_settings):
    alter_database(fresh_settings.hot_pg_url, "array_nulls = off")
    with closing(Postgres(fresh_settings.hot_pg_url, "hot")) as database:
        assert b"array_nulls = off  # database" in postgres_settings(database)


def test_sessions_append_only_extension_schemas_that_strangers_cannot_write(fresh_settings):
    alter_database(fresh_settings.hot_pg_url, "search_path = app, public", "lc_monetary = 'POSIX'")
    with closing(Postgres(fresh_settings.hot_pg_url, "hot")) as database:
        with database.transaction("set up", "site") as connection:
            for name in ("ltree", "citext", "hstore"):
                execute(connection, f"CREATE SCHEMA {name}; CREATE EXTENSION {name} SCHEMA {name}")
            execute(connection, "GRANT CREATE ON SCHEMA citext TO PUBLIC; ALTER SCHEMA hstore OWNER TO pg_monitor")
        show = "SELECT current_setting('search_path'), current_setting('lc_monetary')"
        with closing(database.connect()) as session:
            with owner_settings(session):
                assert fetch(session, show) == [("app, public", "POSIX")]
            assert fetch(session, show) == [("app, public, ltree", "C")]


def test_client_uses_the_root_certificate_in_the_url(settings, tmp_path):
    (bundle := tmp_path / "bundle.pem").write_text("no certificate")
    url = SecretStr(f"{settings.hot_pg_url.get_secret_value()}?sslmode=verify-full&sslrootcert={bundle}")
    with pytest.raises(ssl.SSLError, match="no certificate or crl found"):
        run(asyncpg.connect(**connection_arguments(url, "hot")))


@pytest.mark.slow
def test_cache_has_an_epoch_without_wal_functions(fresh_settings):
    """As on Aurora, which is recognised by one of its own functions."""
    refusal = "BEGIN RAISE 'WAL control functions cannot be executed' USING ERRCODE = '55000'; END"
    with open_world(fresh_settings) as world, world.stores.warm.transaction("set up", "site") as connection:
        execute(connection, "CREATE FUNCTION public.aurora_version() RETURNS text RETURN '16.4'")
        execute(
            connection, "CREATE FUNCTION public.pg_current_wal_lsn() RETURNS pg_lsn LANGUAGE plpgsql AS %s", [refusal]
        )
    alter_database(fresh_settings.warm_pg_url, "search_path = public, pg_catalog")

    async def listen():
        database = AsyncPostgres(fresh_settings.warm_pg_url, "warm")
        trust = CacheTrust(database, lambda _: None, lambda: None)
        await trust.start(120)
        await trust.close()
        await database.close()
        return trust.epoch

    assert run(listen())
