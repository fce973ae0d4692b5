"""Block all writes to a region's servers (fence them), even from clients that still treat them as the primary.

`tiering guard` (`regions/guard.py`) decides when to fence.
"""

from __future__ import annotations

import csv
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager, suppress
from datetime import timedelta
from functools import partial
from typing import Any, Protocol, override

from psycopg2.extensions import connection as Connection
from pydantic import SecretStr

from tiering.errors import HeldError, StoreUnavailable, TieringError, Unsupported
from tiering.process.waiting import wait_while
from tiering.regions.stores.redis import RegionRedis
from tiering.stores.operators.port import PostgresOperator
from tiering.stores.postgres.connection import execute, fetch, map_errors
from tiering.stores.postgres.refusal import PARAMETER, REFUSAL, open_past_fence
from tiering.stores.postgres.standby import refuses_writer
from tiering.stores.postgres.startup import HAS_STARTUP_MARK, open_session
from tiering.stores.postgres.urls import parse_url
from tiering.stores.redis.errors import connect_redis, map_redis_errors

TIMEOUT_SECONDS = 5
POLL_SECONDS = 0.02
_FENCE_VALUE = "yes"
"""The value to which Tiering sets `default_transaction_read_only` to block writes.

It means the same as `on`, but shows that Tiering made the server read-only, and not an administrator.
"""

_FENCER = "tiering fence"
_LIFTER = "tiering lifts a fence"
_LOGIN_SECONDS = 1
"""How long a connection from before the fence may take to begin its login. Until then, it cannot be seen."""

_OPEN_SESSION = "a session that began before the fence is still open"
_READ_ONLY_DEFAULT = "its fence is only a read-only default, which a client such as Go's lib/pq overrides"
_PAUSE_MS = 60_000
"""How long a CLIENT PAUSE lasts unless the guard renews it. Expiry is acceptable, as Redis is only a cache."""

OPERATOR_SECONDS = 45
"""The longest wait for database management software, such as CloudNativePG, to make a server read-only.

It is shorter than the Redis CLIENT PAUSE, which the same process has to renew in time.
"""


class WriteFence(Protocol):
    """Blocks and allows writes on one database. The methods are idempotent and may be called at any time."""

    name: str

    def fencing_obstacle(self) -> str | None:
        """Return why writes could not be blocked or allowed again, or None. This changes nothing."""
        return None

    def weakness(self) -> str | None:
        """Return why an ordinary client could write through the fence, and the remedy; None if it could not."""
        return None

    def is_blocking(self) -> bool:
        """Return whether a fence is in place that would stay until `allow_writes` is called."""
        return False

    def is_open(self) -> bool:
        """Return whether the database needs to be fenced again, for example because it has just started.

        This is called up to ten times a second, so it must be cheap.
        """
        return False

    def has_started_within(self, period: timedelta) -> bool:
        """Return whether the server was started less than `period` ago."""
        return False

    def block_writes(self) -> None:
        """Make the database reject all writes. Replicas, which accept no writes anyway, are left unchanged.

        Raises:
            TieringError: The database may still accept writes. Call this method again.
        """

    def allow_writes(self, confirm: Callable[[], None]) -> None:
        """Allow writes again, if Tiering has blocked them.

        `confirm` is called immediately before the change, and may raise an exception to prevent it.
        """


class PostgresFence(WriteFence):
    """Blocks writes on a PostgreSQL server by refusing new sessions and terminating the older ones.

    ALTER SYSTEM survives a restart and is not replicated to the standbys, one of which will be promoted. The server is
    also made read-only by default. That is the whole fence unless an administrator has granted the parameter that
    refuses sessions (`stores/postgres/refusal.py`). Even a superuser needs that grant, because libpq does not try the
    next host of a URL after such a refusal, and so the administrator must choose.

    `allow_writes` connects before it calls `confirm`, and `block_writes` terminates that session. A process that is
    paused at any point therefore cannot undo a later `block_writes`.
    """

    def __init__(self, name: str, url: SecretStr) -> None:
        self.name = name
        self._url = url
        self._is_blocked = False

    @override
    def fencing_obstacle(self) -> str | None:
        with _open_connection(self.name, self._url) as connection:
            [(alter_setting, is_superuser)] = fetch(connection, _MAY_ALTER)
            if alter_setting == "off":
                return (
                    "allow_alter_system is off: set TIERING_*_PG_OPERATOR to the server's operator, or set "
                    "TIERING_MANUAL_PROMOTION"
                )
            if is_superuser:
                return None

            # Privileges on parameters exist from PostgreSQL 15, and only a superuser can terminate a superuser's
            # session.
            if connection.server_version < 150000 or fetch(connection, _SUPERUSER_SESSIONS):
                return (
                    "only a superuser can fence this server (block its writes): connect as a superuser, set "
                    "TIERING_*_PG_OPERATOR, or set TIERING_MANUAL_PROMOTION"
                )
            return _missing_privileges(connection, _TO_TERMINATE | _TO_ALTER)

    @override
    def weakness(self) -> str | None:
        with _open_connection(self.name, self._url) as connection:
            remedy = _refusal_remedy(connection)
        return f"{_READ_ONLY_DEFAULT}. To refuse connections instead, {remedy}" if remedy else None

    @override
    def is_blocking(self) -> bool:
        with _open_connection(self.name, self._url) as connection:
            return _has_our_fence(connection)

    @override
    def is_open(self) -> bool:
        # This fence survives a restart, so only a server that could not be fenced needs to be watched.
        if self._is_blocked:
            return False
        with _open_connection(self.name, self._url):
            return True

    @override
    def has_started_within(self, period: timedelta) -> bool:
        with _open_connection(self.name, self._url) as connection:
            return bool(fetch(connection, "SELECT now() - pg_postmaster_start_time() < %s", (period,))[0][0])

    @override
    def block_writes(self) -> None:
        self._is_blocked = False
        with _open_connection(self.name, self._url) as connection:
            # End the sessions of `allow_writes` even if the server is fenced: one may be about to lift that fence.
            statement = "SELECT pg_terminate_backend(pid, %s) FROM pg_stat_activity WHERE application_name = %s"
            execute(connection, statement, (1000 * TIMEOUT_SECONDS, _LIFTER))
            [(is_copy, is_read_only)] = fetch(connection, _STATE)
            if not is_copy:
                self._fence_primary(connection, is_read_only)
            elif _was_refused(connection):
                # A standby accepts no writes anyway. It has kept or copied the fence of a primary.
                _set_refusal(connection, is_on=False)
                execute(connection, "SELECT pg_reload_conf()")
        self._is_blocked = True

    def _fence_primary(self, connection: Connection, is_read_only: bool) -> None:
        refuses = not _refusal_remedy(connection)
        if not is_read_only:
            execute(connection, f"ALTER SYSTEM SET default_transaction_read_only = '{_FENCE_VALUE}'")
        is_refusal_due = refuses and not (_was_refused(connection) and REFUSAL in _preloaded_libraries(connection))
        if is_refusal_due:
            _set_refusal(connection, is_on=True)
        if is_refusal_due or not is_read_only:
            execute(connection, "SELECT pg_reload_conf()")
            _await_read_only(connection, self.name, TIMEOUT_SECONDS)
            if refuses:
                self._await(lambda: not refuses_writer(self._url, self.name), "a new session can still write")

        # Sessions that are already open could still write. A terminated session may yet finish its commit, so this
        # waits until all are gone.
        login_seconds = _LOGIN_SECONDS if refuses else 0

        def has_sessions() -> bool:
            [(is_early,)] = fetch(connection, _IS_RELOAD_RECENT, (login_seconds,))
            return bool(fetch(connection, _END_CLIENT_SESSIONS)) or is_early

        self._await(has_sessions, _OPEN_SESSION)
        if refuses:
            # A login that began before the fence is not refused, however long its client or an LDAP server takes.
            logins = set(fetch(connection, _LOGINS))
            self._await(lambda: not logins.isdisjoint(fetch(connection, _LOGINS)), "a login has not finished")
            self._await(has_sessions, _OPEN_SESSION)

    def _await(self, is_unfenced: Callable[[], bool], cause: str) -> None:
        if wait_while(is_unfenced, TIMEOUT_SECONDS, POLL_SECONDS):
            raise StoreUnavailable("fence", self.name, cause, _RETRY_HINT)

    @override
    def allow_writes(self, confirm: Callable[[], None] = lambda: None) -> None:
        self._is_blocked = False
        with _open_connection(self.name, self._url, _LIFTER) as connection:
            if _has_our_fence(connection):
                confirm()
                if REFUSAL in _preloaded_libraries(connection):
                    _set_refusal(connection, is_on=False)
                if fetch(connection, _HAS_OUR_DEFAULT):
                    execute(connection, "ALTER SYSTEM RESET default_transaction_read_only")
                execute(connection, "SELECT pg_reload_conf()")


def _refusal_remedy(connection: Connection) -> str:
    """Return what an administrator must do before the fence can refuse connections; empty if it can."""
    if connection.server_version < 150000:
        return "upgrade to PostgreSQL 15 or later"
    [(user, is_superuser, is_granted, is_direct, is_pinned)] = fetch(connection, _MAY_REFUSE)
    if not is_granted:
        # PostgreSQL does not record a plain grant to the cluster's first superuser.
        option = " WITH GRANT OPTION" if is_superuser else ""
        return f"run GRANT SET, ALTER SYSTEM ON PARAMETER {PARAMETER} TO {user}{option}"
    if not is_direct:
        return "connect Tiering directly to the server, not to a pooler"
    if is_pinned:
        return f"move {PARAMETER} from the server's command line to postgresql.conf"
    statements = [row[0] for query in (_OVERRIDES, _PATRONI_EXEMPTIONS) for row in fetch(connection, query)]
    return f"run {'; '.join(statements)}" if statements else ""


def _was_refused(connection: Connection) -> bool:
    """Return whether this session had to get past the fence."""
    return f"{PARAMETER}=" in connection.get_dsn_parameters().get("options", "").split()


def _preloaded_libraries(connection: Connection) -> list[str]:
    """Return the libraries that ALTER SYSTEM has set, which may include an administrator's."""
    rows = fetch(connection, _PRELOADED)
    return [name for name in next(csv.reader(rows[-1], skipinitialspace=True)) if name] if rows else []


def _set_refusal(connection: Connection, *, is_on: bool) -> None:
    libraries = [name for name in _preloaded_libraries(connection) if name != REFUSAL]
    if is_on:
        libraries.insert(0, REFUSAL)
    if libraries:
        execute(connection, f"ALTER SYSTEM SET {PARAMETER} = {', '.join(['%s'] * len(libraries))}", libraries)
    else:
        execute(connection, f"ALTER SYSTEM RESET {PARAMETER}")


def _has_our_fence(connection: Connection) -> bool:
    """Return whether the fence is in the configuration file, or was removed from it without a reload."""
    if _was_refused(connection) or REFUSAL in _preloaded_libraries(connection):
        return True
    return bool(fetch(connection, _HAS_OUR_DEFAULT) or fetch(connection, _AWAITS_RELOAD))


class OperatedFence(WriteFence):
    """Blocks PostgreSQL writes through the server's operator software, where ALTER SYSTEM is unavailable.

    Superuser sessions, such as the operator's own, are not terminated.
    """

    def __init__(self, name: str, url: SecretStr, operator: PostgresOperator) -> None:
        self.name = name
        self._url = url
        self._operator = operator

    @override
    def fencing_obstacle(self) -> str | None:
        with _open_connection(self.name, self._url) as connection:
            return _missing_privileges(connection, _TO_TERMINATE) or self._operator.fencing_obstacle()

    @override
    def weakness(self) -> str | None:
        return f"{_READ_ONLY_DEFAULT}. After a failover, stop the old primary through its operator"

    @override
    def is_blocking(self) -> bool:
        with _open_connection(self.name, self._url) as connection:
            return _is_read_only(connection) and self._operator.is_fenced()

    @override
    def block_writes(self) -> None:
        with _open_connection(self.name, self._url) as connection:
            if fetch(connection, "SELECT pg_is_in_recovery()")[0][0]:
                return
            if not _is_read_only(connection):
                self._operator.set_fenced(True)
                _await_read_only(connection, self.name, OPERATOR_SECONDS)
            execute(connection, _END_OLDER_SESSIONS)

    @override
    def allow_writes(self, confirm: Callable[[], None]) -> None:
        if self._operator.is_fenced():
            confirm()
            self._operator.set_fenced(False)


class ManualFence(WriteFence):
    """Blocks writes on a managed PostgreSQL server that only a person can make read-only.

    Tiering checks that the person has done so, and then terminates the older sessions.
    """

    def __init__(self, name: str, url: SecretStr) -> None:
        self.name = name
        self._url = url

    @override
    def fencing_obstacle(self) -> str | None:
        with _open_connection(self.name, self._url) as connection:
            return _missing_privileges(connection, _TO_TERMINATE)

    @override
    def weakness(self) -> str | None:
        return f"{_READ_ONLY_DEFAULT}. After a failover, stop the old primary with its provider's tools"

    def is_set(self) -> bool:
        """Return whether new sessions are read-only."""
        with _open_connection(self.name, self._url) as connection:
            return fetch(connection, "SHOW transaction_read_only") == [("on",)]

    @override
    def block_writes(self) -> None:
        if not self.is_set():
            raise HeldError(
                "fence",
                self.name,
                "this server is configured for manual promotion, so you must block its writes yourself",
                "Set default_transaction_read_only = on in the server's parameters.",
            )
        with _open_connection(self.name, self._url) as connection:
            if not fetch(connection, "SELECT pg_is_in_recovery()")[0][0]:
                execute(connection, _END_OLDER_SESSIONS)

    @override
    def allow_writes(self, confirm: Callable[[], None]) -> None:
        with _open_connection(self.name, self._url) as connection:
            if _is_read_only(connection):
                confirm()
                hint = "Set default_transaction_read_only = off in the server's parameters, then run the command again."
                raise HeldError(
                    "lift the fence of",
                    self.name,
                    "this server is configured for manual promotion, so you must allow its writes yourself",
                    hint,
                )


def _missing_privileges(connection: Connection, privileges: dict[str, str]) -> str | None:
    [(user, *flags)] = fetch(connection, f"SELECT quote_ident(current_user), {', '.join(privileges.values())}")
    grants = [f"GRANT {name} TO {user}" for name, is_held in zip(privileges, flags, strict=True) if not is_held]
    return f"{user} may not fence it: {'; '.join(grants)}" if grants else None


@contextmanager
def _open_connection(name: str, url: SecretStr, application_name: str = _FENCER) -> Iterator[Any]:
    with map_errors("fence", name):
        parameters = parse_url(url, name) | {"application_name": application_name, "connect_timeout": TIMEOUT_SECONDS}
        connection = open_past_fence(partial(open_session, settings=_SESSION_SETTINGS), parameters)
        with closing(connection):
            connection.autocommit = True
            yield connection


def _is_read_only(connection: Connection) -> bool:
    return fetch(connection, "SHOW default_transaction_read_only") == [("on",)]


def _await_read_only(connection: Connection, name: str, seconds: float) -> None:
    """Wait until new sessions are read-only; clients terminated before that could reconnect and write.

    The postmaster reloads the setting before it signals this session, so seeing it here is enough.
    """
    if wait_while(lambda: not _is_read_only(connection), seconds, POLL_SECONDS):
        raise StoreUnavailable(
            "fence",
            name,
            "new sessions can still write, although the server was set to read-only",
            _RETRY_HINT,
        )


_RETRY_HINT = "`tiering guard` retries automatically. If you ran another command, run it again."
_SESSION_SETTINGS = {"statement_timeout": f"{TIMEOUT_SECONDS}s"}
_MAY_ALTER = "SELECT current_setting('allow_alter_system', true), current_setting('is_superuser')::boolean"
# Without pg_read_all_stats, other roles' sessions have no type.
_IS_CLIENT = "coalesce(backend_type = 'client backend', datname IS NOT NULL AND usesysid IS NOT NULL)"
# An ordinary role fails at the first superuser's session, so all others are terminated before that.
_END_CLIENT_SESSIONS = f"""
SELECT pg_terminate_backend(pid) FROM pg_stat_activity LEFT JOIN pg_roles r ON r.oid = usesysid
WHERE {_IS_CLIENT} AND pid <> pg_backend_pid() AND application_name <> '{_FENCER}'
      AND coalesce(backend_start < pg_conf_load_time(), true)
      AND (usesysid IS NOT NULL OR current_setting('is_superuser')::boolean)
ORDER BY rolsuper NULLS FIRST"""
# Before PostgreSQL 18, a login shows only in the lock of its transaction. The server allows `authentication_timeout`
# for a connection's first message and again for its login, so later logins began after the fence.
_LOGINS = """
SELECT pid, virtualxid FROM pg_locks LEFT JOIN pg_stat_activity USING (pid)
WHERE locktype = 'virtualxid' AND usesysid IS NULL AND coalesce(backend_type, 'client backend') = 'client backend'
      AND clock_timestamp() < pg_conf_load_time() + 2 * current_setting('authentication_timeout')::interval"""
_IS_RELOAD_RECENT = "SELECT abs(extract(epoch FROM clock_timestamp() - pg_conf_load_time())) < %s"
_SUPERUSER_SESSIONS = """SELECT FROM pg_stat_activity JOIN pg_roles r ON r.oid = usesysid
                         WHERE rolsuper AND backend_type = 'client backend'"""
_TO_TERMINATE = {"pg_signal_backend": "pg_has_role('pg_signal_backend', 'USAGE')"}
_TO_ALTER = {
    "pg_read_all_stats": "pg_has_role('pg_read_all_stats', 'USAGE')",
    "ALTER SYSTEM ON PARAMETER default_transaction_read_only": (
        "has_parameter_privilege('default_transaction_read_only', 'ALTER SYSTEM')"
    ),
    "EXECUTE ON FUNCTION pg_reload_conf": "has_function_privilege('pg_reload_conf()', 'EXECUTE')",
    "EXECUTE ON FUNCTION pg_show_all_file_settings": "has_function_privilege('pg_show_all_file_settings()', 'EXECUTE')",
    "SELECT ON pg_file_settings": "has_table_privilege('pg_file_settings', 'SELECT')",
}
# Without pg_read_all_stats, backend_start is null for other roles' sessions; those are terminated to be safe.
_END_OLDER_SESSIONS = """
SELECT pg_terminate_backend(pid) FROM pg_stat_activity
WHERE datname IS NOT NULL AND pid <> pg_backend_pid() AND coalesce(backend_start < pg_conf_load_time(), true)
      AND usesysid IN (SELECT oid FROM pg_roles WHERE NOT rolsuper)"""
_IN_FILES = "SELECT 1 FROM pg_file_settings WHERE name = 'default_transaction_read_only'"
_HAS_OUR_DEFAULT = f"{_IN_FILES} AND setting = '{_FENCE_VALUE}'"
_AWAITS_RELOAD = f"""SELECT 1 FROM pg_settings WHERE name = 'default_transaction_read_only' AND setting = 'on'
                     AND source = 'configuration file' AND NOT EXISTS ({_IN_FILES})"""
_STATE = f"""SELECT pg_is_in_recovery(),
                    current_setting('default_transaction_read_only') = 'on' AND EXISTS ({_IN_FILES})"""
_PRELOADED = f"""SELECT setting FROM pg_file_settings
                 WHERE name = '{PARAMETER}' AND sourcefile ~ 'postgresql.auto.conf$' ORDER BY seqno"""
_MAY_REFUSE = f"""
SELECT quote_ident(current_user), current_setting('is_superuser')::boolean,
       EXISTS (SELECT FROM pg_parameter_acl WHERE parname = '{PARAMETER}')
           AND has_parameter_privilege('{PARAMETER}', 'SET') AND has_parameter_privilege('{PARAMETER}', 'ALTER SYSTEM'),
       {HAS_STARTUP_MARK}, EXISTS (SELECT FROM pg_settings WHERE name = '{PARAMETER}' AND source = 'command line')"""
_SETS_LIBRARIES = f"EXISTS (SELECT FROM unnest(setconfig) entry WHERE starts_with(entry, '{PARAMETER}='))"
# A role or a database with its own value gets past the fence. That is how a superuser is exempted on purpose.
_OVERRIDES = f"""
SELECT concat('ALTER ROLE ', coalesce(quote_ident(rolname), 'ALL'), ' IN DATABASE ' || quote_ident(datname),
              ' RESET {PARAMETER}')
FROM pg_db_role_setting LEFT JOIN pg_roles r ON r.oid = setrole LEFT JOIN pg_database d ON d.oid = setdatabase
WHERE {_SETS_LIBRARIES} AND (rolsuper IS NOT TRUE OR rolname = session_user) ORDER BY 1"""
# If Patroni could not connect, it would promote another server of the fenced region.
_PATRONI_EXEMPTIONS = f"""
SELECT DISTINCT concat('ALTER ROLE ', quote_ident(usename), ' SET {PARAMETER} FROM CURRENT') FROM pg_stat_activity
WHERE starts_with(application_name, 'Patroni')
      AND NOT EXISTS (SELECT FROM pg_db_role_setting WHERE setrole = usesysid AND {_SETS_LIBRARIES})"""


class RedisFence(WriteFence):
    """Blocks Redis writes with CLIENT PAUSE on every master in this region.

    `is_copy` is for managed services whose replicas report themselves as masters. It asks the service whether this
    Redis is a replica, and if that request fails, writes are blocked anyway. `is_shared` means that the cluster also
    has nodes in another region.
    """

    def __init__(
        self, name: str, url: SecretStr, is_copy: Callable[[], bool] | None = None, is_shared: bool = False
    ) -> None:
        self.name = name
        self._url = url
        self._is_copy = is_copy
        self._is_shared = is_shared

    @override
    def block_writes(self) -> None:
        with suppress(TieringError):
            if self._is_copy and self._is_copy():
                return
        self._send_to_masters("CLIENT", "PAUSE", _PAUSE_MS, "WRITE", only_copied=self._is_shared)

    @override
    def allow_writes(self, confirm: Callable[[], None] = lambda: None) -> None:
        confirm()
        self._send_to_masters("CLIENT", "UNPAUSE")

    def _send_to_masters(self, *command: object, only_copied: bool = False) -> None:
        with closing(RegionRedis(self._url)) as region:
            try:
                region.refresh()
                region.send_to_masters(*command, only_copied=only_copied)
                return
            except Unsupported:
                pass  # a single server
        with map_redis_errors("fence", self.name), closing(connect_redis(self._url, TIMEOUT_SECONDS)) as client:
            client.execute_command(*command)
