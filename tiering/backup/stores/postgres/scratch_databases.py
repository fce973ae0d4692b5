"""Create the empty databases into which logical backups are restored.

Test restores and drills use temporary databases, on a server that may have other uses.
"""

from __future__ import annotations

import logging
import secrets
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from urllib.parse import quote

from psycopg2 import sql
from psycopg2.extensions import connection as Connection
from pydantic import SecretStr

from tiering import errors
from tiering.backup.plan.dumps import DumpedDatabase
from tiering.backup.stores.postgres.dump_restore import SCRATCH_HINT, connect_autocommit, try_statement
from tiering.stores.postgres.connection import execute, fetch

log = logging.getLogger(__name__)

_SERVER = "the scratch server"
_HINT = "Test restores use TIERING_SCRATCH_PG_URL. Set it to an existing database, with a role that has CREATEDB."
# While a scratch database is in use, a session has its name as application_name.
_ABANDONED = """SELECT datname FROM pg_database WHERE datname ~ '^tiering_scratch_[0-9a-f]{24}$'
                AND pg_get_userbyid(datdba) = current_user
                AND NOT EXISTS (SELECT FROM pg_stat_activity WHERE application_name = pg_database.datname)"""


def url_of_database(url: SecretStr, name: str) -> SecretStr:
    """Return the URL of another database on the same server."""
    scheme, _, rest = url.get_secret_value().partition("://")
    address, _, query = rest.partition("?")
    parameters = "&".join(pair for pair in query.split("&") if not pair.startswith("dbname="))
    return SecretStr(f"{scheme}://{address.partition('/')[0]}/{quote(name, safe='')}?{parameters}".removesuffix("?"))


@contextmanager
def create_scratch_database(server_url: SecretStr, dumped: DumpedDatabase) -> Iterator[SecretStr]:
    """Create a temporary, private database, yield its URL, and drop it on exit.

    Temporary databases that killed processes left behind are dropped first.

    Raises:
        SettingsError: the URL is wrong, or its role may not create databases.
    """
    name = f"tiering_scratch_{secrets.token_hex(12)}"
    with ExitStack() as cleanup:
        try:
            connection = cleanup.enter_context(connect_autocommit(server_url, _SERVER))
        except errors.PermanentError as exc:
            raise errors.SettingsError("connect to", _SERVER, exc.cause, _HINT) from exc
        # The name is set before the database exists, so that a concurrent test restore never finds it abandoned.
        execute(connection, "SET application_name = %s", (name,))
        for (abandoned,) in fetch(connection, _ABANDONED):
            _drop_database(connection, abandoned)
        if reason := _create_database(connection, name, dumped, uses_libc=connection.server_version >= 150_000):
            raise errors.SettingsError("create a database on", _SERVER, reason, _HINT)
        cleanup.callback(_drop_database, connection, name)
        execute(connection, sql.SQL("REVOKE ALL ON DATABASE {} FROM PUBLIC").format(sql.Identifier(name)))
        yield url_of_database(server_url, name)


def recreate_database(server_url: SecretStr, name: str, dumped: DumpedDatabase) -> None:
    """Create an empty database for a dump on a new embedded server, dropping any database of the same name."""
    with connect_autocommit(server_url, name) as connection:
        execute(connection, sql.SQL("DROP DATABASE IF EXISTS {} WITH (FORCE)").format(sql.Identifier(name)))
        # An embedded database has these values, with the built-in locale provider.
        uses_libc = (dumped.encoding, dumped.collation, dumped.ctype) != ("UTF8", "C", "C")
        if reason := _create_database(connection, name, dumped, uses_libc=uses_libc):
            raise errors.PermanentError(
                "create the database",
                name,
                reason,
                "Fix the problem that PostgreSQL reports, and run the command again.",
            )


def _create_database(connection: Connection, name: str, dumped: DumpedDatabase, *, uses_libc: bool) -> str:
    """Create a database with the dump's locale or, if that fails, with the C locale.

    If the server refuses both, return its error message.
    """
    template = "CREATE DATABASE {} TEMPLATE template0 ENCODING {} LC_COLLATE {} LC_CTYPE {}"
    if uses_libc:
        template += " LOCALE_PROVIDER libc"
    for locales in ((dumped.collation, dumped.ctype), ("C", "C")):
        reason = try_statement(connection, template, name, *map(sql.Literal, (dumped.encoding, *locales)))
        if not reason:
            break
    return reason


def require_scratch_server(server_url: SecretStr, major: int, timescale_version: str | None) -> None:
    """Check, without writing, that a server can test-restore dumps of these PostgreSQL and TimescaleDB versions.

    Raise SettingsError if it cannot.
    """
    versions_query = "SELECT version FROM pg_available_extension_versions WHERE name = 'timescaledb'"
    with connect_autocommit(server_url, _SERVER) as connection:
        if not fetch(connection, "SELECT FROM pg_roles WHERE rolname = current_user AND (rolcreatedb OR rolsuper)"):
            raise errors.SettingsError("inspect", _SERVER, "the role may not create databases", _HINT)
        if connection.server_version // 10_000 < major:
            raise errors.SettingsError(
                "inspect", _SERVER, f"the server is older than PostgreSQL {major}, which the backups need", SCRATCH_HINT
            )
        if timescale_version and (timescale_version,) not in fetch(connection, versions_query):
            raise errors.SettingsError(
                "inspect",
                _SERVER,
                f"the server lacks TimescaleDB {timescale_version}, which the backups need",
                SCRATCH_HINT,
            )


def _drop_database(connection: Connection, name: str) -> None:
    # Without a superuser, FORCE is refused while autovacuum runs in the database. A plain DROP cancels autovacuum.
    if try_statement(connection, "DROP DATABASE IF EXISTS {} WITH (FORCE)", name):
        reason = try_statement(connection, "DROP DATABASE IF EXISTS {}", name)
        if reason:
            log.warning("the scratch database %s stays until the next test restore: %s", name, reason)
