"""The login of the foreign server."""

from contextlib import closing

import psycopg2
import pytest

from tests.support.servers.older_postgres import older_postgres
from tiering.embedded.binaries import find_postgres_bin
from tiering.stores.postgres.connection import execute, fetch
from tiering.stores.postgres.lake_server import LakeEndpoint, ensure_server, read_password

RECORD_EVERYTHING = (
    "--shared_preload_libraries=pg_stat_statements",
    "--pg_stat_statements.track=all",
    "--log_statement=all",
)


@pytest.mark.slow
def test_the_password_is_in_no_statistics_view_or_log():
    with (
        older_postgres(18, None, *RECORD_EVERYTHING, programs=find_postgres_bin()) as url,
        closing(psycopg2.connect(url("postgres"))) as connection,
    ):
        execute(connection, "CREATE EXTENSION postgres_fdw; CREATE EXTENSION pg_stat_statements")
        execute(connection, "SET client_min_messages = log")
        ensure_server(connection, LakeEndpoint("127.0.0.1", 5445))
        password = read_password(connection).get_secret_value()
        for record in (fetch(connection, "SELECT query FROM pg_stat_statements"), connection.notices):
            assert "CREATE SERVER" in str(record)
            assert password not in str(record)
