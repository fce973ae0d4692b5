"""Open a PostgreSQL session with the given settings, directly or through a connection pooler in session mode.

The settings are sent as startup options. If a pooler rejects or ignores startup options, the settings are applied after
login instead. Before that, this module verifies that the pooler gives each client its own backend. With a shared
backend, Tiering's session locks would protect nothing, and Tiering's settings would leak into the application's
transactions.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from contextlib import closing
from functools import partial
from typing import Any

import psycopg2
from psycopg2.extensions import connection as Connection
from psycopg2.extensions import make_dsn

from tiering.errors import SettingsError
from tiering.stores.postgres import server_watchdog
from tiering.stores.postgres.liveness import SILENCE_SETTINGS, PingedConnection
from tiering.stores.postgres.urls import format_options, parse_options

_POOLER_HINT = "Connect to the server directly, or to a pooler in session mode (PgBouncer: pool_mode = session)."
REJECTED_OPTIONS = "unsupported startup parameter"

STARTUP_MARK = {"tiering.startup_options": "on"}
HAS_STARTUP_MARK = "current_setting('tiering.startup_options', true) IS NOT DISTINCT FROM 'on'"
"""An SQL expression that is true if the startup options reached the server, and were not dropped by a pooler."""

_PROBE_ROUNDS = 4
_ADDRESS_PARAMETERS = ("host", "hostaddr", "port", "dbname", "user")
_session_poolers: set[tuple[Any, ...]] = set()


class SessionConnection(PingedConnection):
    """A connection that remembers its session settings and its backend's real PID.

    Behind a pooler, the PID that libpq reports is a number made up by the pooler.
    """

    settings: Mapping[str, str]
    server_pid = 0

    def get_backend_pid(self) -> int:
        """Return the backend's real PID as shown in `pg_stat_activity`, even when connected through a pooler."""
        return self.server_pid or super().get_backend_pid()


_SET_ALL = "SELECT set_config(name, value, false) FROM unnest(%s, %s) AS setting (name, value)"


def open_session(
    parameters: Mapping[str, Any],
    settings: Mapping[str, str],
    track: Callable[[Connection], object] = lambda _: None,
    script: str = "",
) -> SessionConnection:
    """Open a PostgreSQL connection with the given session settings, and with `transaction_timeout` turned off.

    `settings` override those in the connection parameter `options`. `track` is called with the connection before the
    first statement, and again once the backend's PID is known. The SQL `script` runs last. If `settings` include
    Tiering's idle timeouts, a background thread keeps the session alive.

    Raises:
        SettingsError: The address belongs to a pooler in transaction mode.
        psycopg2.Error: The connection failed.
    """
    options = f"{parameters.get('options', '')} {format_options({**settings, **STARTUP_MARK})}".strip()
    connection = _connect({**parameters, "options": options})
    try:
        track(connection)
        connection.autocommit = True
        connection.server_pid, has_options = _select(connection, f"pg_backend_pid(), {HAS_STARTUP_MARK}")
        track(connection)
        connection.settings = settings
        missing_settings = settings_after_login(connection.server_version // 10_000)
        if not has_options:
            require_session_pooler(parameters)
            connection.settings = parse_options(options)
            missing_settings = {**connection.settings, **missing_settings}
        with connection.cursor() as cursor:
            statements = [script] if script else []
            if missing_settings:
                values = (list(missing_settings), list(missing_settings.values()))
                statements.insert(0, cursor.mogrify(_SET_ALL, values).decode())
            if statements:
                cursor.execute("; ".join(statements))  # in one round trip
        connection.autocommit = False
        if SILENCE_SETTINGS.keys() <= settings.keys():
            connection.start_pings(_create_watchdog(parameters, connection))
    except BaseException:
        connection.close()
        raise
    return connection


def _create_watchdog(parameters: Mapping[str, Any], watched: Connection) -> server_watchdog.ServerWatchdog:
    """Return a watchdog that connects to the same server as `watched`, even if the URL lists several hosts."""
    address = {"host": watched.info.host, "port": watched.info.port, "target_session_attrs": "any"}
    if "," in parameters.get("hostaddr", ""):
        address["hostaddr"] = ""
    login = {**parameters, **address, "application_name": server_watchdog.APPLICATION_NAME}
    connect = partial(open_session, login, server_watchdog.SETTINGS, script=server_watchdog.LOGIN_SCRIPT)
    return server_watchdog.ServerWatchdog(connect)


def settings_after_login(major_version: int) -> dict[str, str]:
    """Return the settings that cannot be startup options, because an older server would refuse the login."""
    return {"transaction_timeout": "0"} if major_version >= 17 else {}


def require_session_pooler(parameters: Mapping[str, Any]) -> None:
    """Check that a connection pooler is in session mode, by testing that two clients each keep their own backend.

    Raises:
        SettingsError: The pooler is in transaction mode.
        psycopg2.Error: A connection failed.
    """
    address = tuple(parameters.get(name) for name in _ADDRESS_PARAMETERS)
    if address in _session_poolers:
        return
    with closing(_connect(parameters)) as first, closing(_connect(parameters)) as second:
        first.autocommit = second.autocommit = True
        pids: dict[Connection, set[int]] = {first: set(), second: set()}
        # Twice each: taking turns would match the turns of a round-robin pool of two.
        for connection in (first, first, second, second) * _PROBE_ROUNDS:
            pids[connection].update(_select(connection, "pg_backend_pid()"))
        if len(pids[first]) > 1 or len(pids[second]) > 1 or pids[first] == pids[second]:
            cause = (
                "this address is a pooler in transaction mode, which does not preserve the session locks and "
                "settings that Tiering needs"
            )
            raise SettingsError("connect to", f"{first.info.host}:{first.info.port}", cause, _POOLER_HINT)
    _session_poolers.add(address)


def _connect(parameters: Mapping[str, Any]) -> SessionConnection:
    try:
        return SessionConnection(make_dsn(**parameters))
    except psycopg2.OperationalError as exc:
        if REJECTED_OPTIONS not in str(exc):
            raise
    return SessionConnection(make_dsn(**{**parameters, "options": ""}))


def _select(connection: Connection, expressions: str, *arguments: object) -> tuple[Any, ...]:
    with connection.cursor() as cursor:
        cursor.execute(f"SELECT {expressions}", arguments)
        return cursor.fetchall()[0]
