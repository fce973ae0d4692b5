"""The foreign server through which PostgreSQL reaches the lake service, and its login.

The user mapping has the only copy of the password. The service reads it there, so it follows restores and failovers.
"""

from __future__ import annotations

import ipaddress
import secrets
from dataclasses import dataclass

from psycopg2 import sql
from psycopg2.extensions import connection as Connection
from pydantic import SecretStr

from tiering.service import parse_address
from tiering.settings import Settings
from tiering.stores.postgres.connection import execute, execute_format, fetch, fetch_value, take_advisory_lock

SERVER = "tiering_lake"
FETCH_ROWS = 1000
"""The backend keeps this many rows of each slice until the query ends."""


def is_loopback(host: str) -> bool:
    """Return whether connections to a host stay on this machine."""
    try:
        return ipaddress.ip_address(host).is_loopback
    except ValueError:
        return host == "localhost"


@dataclass(frozen=True, slots=True)
class LakeEndpoint:
    """The lake service's address, as PostgreSQL reaches it."""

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
        """The foreign server's options that follow the settings. Channel binding authenticates the service."""
        mode = "require" if self.requires_tls else "disable"
        return {"host": self.host, "port": str(self.port), "sslmode": mode, "channel_binding": mode}


def read_server_options(connection: Connection) -> dict[str, str] | None:
    """Return the foreign server's options, or None if it does not exist."""
    rows = fetch(connection, "SELECT srvoptions FROM pg_foreign_server WHERE srvname = %s", (SERVER,))
    return dict(option.split("=", 1) for option in rows[0][0] or ()) if rows else None


def read_password(connection: Connection) -> SecretStr | None:
    """Return the password of this role's user mapping. A superuser without one gets that of another role."""
    statement = """SELECT option_value FROM pg_user_mappings, pg_options_to_table(umoptions)
                   WHERE srvname = %s AND option_name = 'password' ORDER BY usename <> current_user, umid"""
    password = fetch_value(connection, statement, (SERVER,))
    return SecretStr(password) if password else None


def ensure_server(connection: Connection, endpoint: LakeEndpoint, password: SecretStr | None = None) -> None:
    """Create the foreign server and this role's user mapping, or update the address. Other options are kept.

    A new mapping gets `password`, or else a random one. The extension postgres_fdw must exist.
    """
    take_advisory_lock(connection, f"tiering.{SERVER}")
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
        password = password or read_password(connection) or SecretStr(secrets.token_urlsafe(32))
        statement = f"CREATE USER MAPPING FOR CURRENT_USER SERVER {SERVER} OPTIONS (user 'tiering', password %s)"
        execute(connection, statement, (password.get_secret_value(),))
