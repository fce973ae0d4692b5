"""Set up the postgres_fdw server and credentials with which PostgreSQL reads cold rows from S3.

PostgreSQL gets these rows from the lake service, a small Tiering server that reads the Parquet files. The only copy of
the service's password is in PostgreSQL's user mapping. The service reads the password from that mapping, so the
password stays valid after restores and failovers.

The password alone is not enough to protect the data, because members of `pg_read_all_data` can read it and can call the
functions that Tiering's views call. Each request must therefore also carry a secret token for its dataset. If the
dataset has row-level security, that also hides its token from `pg_read_all_data`. A view reads its token with the
privileges of the view's owner.
"""

from __future__ import annotations

from dataclasses import dataclass

from psycopg2 import sql
from psycopg2.extensions import connection as Connection
from pydantic import SecretStr

from tiering.config.proxies import is_loopback
from tiering.process.service import parse_address
from tiering.settings import Settings
from tiering.stores.advisory_locks import Lock
from tiering.stores.postgres.connection import (
    execute,
    execute_format,
    fetch,
    fetch_value,
    identifier,
    take_advisory_lock,
)
from tiering.stores.postgres.partitions import relation_exists

SERVER = "tiering_lake"
FETCH_ROWS = 1000
"""The `fetch_size` of the foreign server for cold rows. PostgreSQL buffers this many rows per scan until the query
ends.
"""

_PASSWORD = f"""SELECT option_value FROM pg_user_mappings, pg_options_to_table(umoptions)
    WHERE srvname = '{SERVER}' AND option_name = 'password' ORDER BY usename <> current_user, umid LIMIT 1"""
# The server chooses the password, because logs and statistics views show the statements that a client sends.
_CREATE_MAPPING = f"""DO $$ BEGIN
    BEGIN
        SET LOCAL pg_stat_statements.track_utility = off;  -- with `track = all` it records nested statements too
    EXCEPTION WHEN insufficient_privilege THEN
        NULL;
    END;
    EXECUTE format('CREATE USER MAPPING FOR CURRENT_USER SERVER {SERVER} OPTIONS (user %L, password %L)',
                   'tiering', coalesce(({_PASSWORD}), gen_random_uuid()::text));
EXCEPTION WHEN OTHERS OR query_canceled THEN
    RAISE USING ERRCODE = SQLSTATE, MESSAGE = SQLERRM;  -- without its context, which quotes the statement
END $$"""


@dataclass(frozen=True, slots=True)
class LakeEndpoint:
    """The address at which PostgreSQL reaches the lake service, the server that supplies cold rows from Parquet
    files.
    """

    host: str
    port: int
    requires_tls: bool = False

    @classmethod
    def from_settings(cls, settings: Settings) -> LakeEndpoint:
        """Return the configured endpoint. Raises SettingsError."""
        host, port = parse_address(settings.lake_service_address or settings.lake_service_listen)
        is_local = is_loopback(host) and is_loopback(parse_address(settings.lake_service_listen)[0])
        host = {"0.0.0.0": "127.0.0.1", "::": "::1"}.get(host, host)
        return cls(host, port, requires_tls=bool(settings.lake_service_tls_file) or not is_local)

    @property
    def options(self) -> dict[str, str]:
        """The connection options for the postgres_fdw server. With TLS, channel binding verifies the server's
        identity.
        """
        mode = "require" if self.requires_tls else "disable"
        return {"host": self.host, "port": str(self.port), "sslmode": mode, "channel_binding": mode}


def read_server_options(connection: Connection) -> dict[str, str] | None:
    """Return the foreign server's options, or None if it does not exist."""
    rows = fetch(connection, "SELECT srvoptions FROM pg_foreign_server WHERE srvname = %s", (SERVER,))
    return dict(option.split("=", 1) for option in rows[0][0] or ()) if rows else None


def read_password(connection: Connection) -> SecretStr | None:
    """Return the password in this role's postgres_fdw user mapping for reading cold rows, or None.

    A superuser without a mapping gets the password of another role.
    """
    password = fetch_value(connection, _PASSWORD)
    return SecretStr(password) if password else None


def ensure_server(connection: Connection, endpoint: LakeEndpoint) -> None:
    """Create the foreign server and this role's user mapping, or update the address. Other options are kept.

    The extension postgres_fdw must exist.
    """
    take_advisory_lock(connection, Lock.LAKE_SERVER)
    options = read_server_options(connection)
    if options is None:
        template = f"""CREATE SERVER {{}} FOREIGN DATA WRAPPER postgres_fdw OPTIONS (fetch_size '{FETCH_ROWS}',
            updatable 'false', truncatable 'false', gssencmode 'disable', connect_timeout '30',
            keepalives_idle '30', keepalives_interval '10', keepalives_count '3')"""
        execute_format(connection, template, SERVER)
        options = {}
    for name, value in endpoint.options.items():
        is_stricter = name == "sslmode" and options.get(name, "").startswith("verify-")
        if options.get(name) != value and not is_stricter:
            action = sql.SQL("SET" if name in options else "ADD")
            execute_format(connection, "ALTER SERVER {} OPTIONS ({} {} {})", SERVER, action, name, sql.Literal(value))
    if not fetch(connection, "SELECT FROM pg_user_mappings WHERE srvname = %s AND usename = current_user", (SERVER,)):
        execute(connection, _CREATE_MAPPING)


def token_table(dataset: str) -> str:
    """Return the name of the table that holds the access token with which a dataset's views read cold rows.

    The table is recreated together with the dataset's foreign table, so new views get a new token.
    """
    return f"tiering_cold.{dataset} token"


def create_token_table(connection: Connection, dataset: str, *, is_secured: bool) -> None:
    """Create the empty table for the token with which a dataset's views read cold rows.

    `is_secured` says whether the dataset uses row-level security, which is then enabled on this table too.
    """
    create = "CREATE TABLE {0} (token uuid PRIMARY KEY); ALTER TABLE {0} ALTER token SET STATISTICS 0"
    execute_format(connection, create, token_table(dataset))
    # Otherwise `pg_read_all_data` may read all rows anyway, and row-level security would make its pg_dump fail.
    if is_secured:
        execute_format(connection, "ALTER TABLE {} ENABLE ROW LEVEL SECURITY", token_table(dataset))


def ensure_token(connection: Connection, dataset: str) -> None:
    """Generate the access token for reading a dataset's cold rows, if its token table is empty."""
    insert = "INSERT INTO {0} SELECT gen_random_uuid() WHERE NOT EXISTS (TABLE {0})"
    execute_format(connection, insert, token_table(dataset))


def token_query(dataset: str) -> sql.Composed:
    """Return the query that selects the access token for reading a dataset's cold rows."""
    return sql.SQL("SELECT min(token::text) FROM {}").format(identifier(token_table(dataset)))


def read_token(connection: Connection, dataset: str) -> SecretStr | None:
    """Return the access token for reading a dataset's cold rows, or None if its views are suspended or predate
    tokens.
    """
    if not relation_exists(connection, token_table(dataset)):
        return None
    token = fetch_value(connection, token_query(dataset))
    return SecretStr(token) if token else None
