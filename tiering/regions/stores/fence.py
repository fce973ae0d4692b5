"""Fence a region's servers: nobody writes to them any more, whoever still believes that they are the primary.

Does not: decide when; `regions/guard.py` does. What the fence is laid on stays readable.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager, suppress
from typing import Any, Protocol

import psycopg2
from pydantic import SecretStr

from tiering.errors import StoreUnavailable, TieringError, Unsupported
from tiering.regions.stores.redis import RegionRedis
from tiering.stores.operators.port import PostgresOperator
from tiering.stores.postgres.connection import execute, fetch, mapped
from tiering.stores.redis.errors import connect_redis, redis_mapped

ANSWER_SECONDS, AGAIN_SECONDS = 5, 0.02
_OURS = "yes"
"""How we spell `on`: a server that a person made read-only is left so."""

_LIFTER = "tiering lifts a fence"
_PAUSE_MS = 60_000
"""Laid again and again by the guard; a fence that its guard forgot ends by itself, as the cache is no record."""

OPERATOR_SECONDS = 45
"""So long an operator is waited for at a time: less than that pause, which the same guard has to lay again."""


class Fence(Protocol):
    """What stops writes to one store. Both may be called at any time, and twice."""

    name: str

    def shut(self) -> None:
        """Let nobody write. Copies that write nothing anyway are left alone.

        Raises:
            TieringError: it is not known to be shut; call again.
        """

    def lift(self, confirm: Callable[[], None]) -> None:
        """Let them write again, if it was we who did not. `confirm` comes last before, and may raise."""


class PostgresFence:
    """Makes a server read-only, and ends every session that began before.

    Why ALTER SYSTEM: it survives a restart, and is not copied to standbys, one of which is to become the primary. A
    session that asks for READ WRITE by name still gets it; neither our clients nor the usual drivers do.

    A process that lifts it connects before it confirms, and `shut` ends that session: wherever it is paused,
    it lifts no fence that was laid since.
    """

    def __init__(self, name: str, url: SecretStr) -> None:
        self.name, self._url = name, url

    def shut(self) -> None:
        """See `Fence.shut`."""
        with _connected(self.name, self._url) as connection:
            lifting = "SELECT pg_terminate_backend(pid, %s) FROM pg_stat_activity WHERE application_name = %s"
            execute(connection, lifting, (1000 * ANSWER_SECONDS, _LIFTER))
            [(is_copy, is_shut)] = fetch(connection, _STATE)
            if is_copy or is_shut:
                return
            execute(connection, f"ALTER SYSTEM SET default_transaction_read_only = '{_OURS}'")
            execute(connection, "SELECT pg_reload_conf()")
            _await_read_only(connection, self.name, ANSWER_SECONDS)
            execute(
                connection,
                """SELECT pg_terminate_backend(pid) FROM pg_stat_activity
                   WHERE backend_type = 'client backend' AND pid <> pg_backend_pid()""",
            )

    def lift(self, confirm: Callable[[], None] = lambda: None) -> None:
        """See `Fence.lift`."""
        with _connected(self.name, self._url, _LIFTER) as connection:
            if fetch(connection, _IS_OURS):
                confirm()
                execute(connection, "ALTER SYSTEM RESET default_transaction_read_only")
                execute(connection, "SELECT pg_reload_conf()")


class OperatedFence:
    """The same where ALTER SYSTEM is not to be had: the operator is asked. Superusers' sessions, its own, stay."""

    def __init__(self, name: str, url: SecretStr, operator: PostgresOperator) -> None:
        self.name, self._url, self._operator = name, url, operator

    def shut(self) -> None:
        """See `Fence.shut`."""
        with _connected(self.name, self._url) as connection:
            if fetch(connection, "SELECT pg_is_in_recovery()")[0][0]:
                return
            if not _is_read_only(connection):
                self._operator.set_fenced(True)
                _await_read_only(connection, self.name, OPERATOR_SECONDS)
            execute(connection, _END_OLDER_SESSIONS)

    def lift(self, confirm: Callable[[], None]) -> None:
        """See `Fence.lift`."""
        if self._operator.is_fenced():
            confirm()
            self._operator.set_fenced(False)


@contextmanager
def _connected(name: str, url: SecretStr, application_name: str = "tiering fence") -> Iterator[Any]:
    with mapped("fence", name):
        connection = psycopg2.connect(
            url.get_secret_value(),
            application_name=application_name,
            connect_timeout=ANSWER_SECONDS,
            options=f"-c statement_timeout={ANSWER_SECONDS}s",
        )
        with closing(connection):
            connection.autocommit = True
            yield connection


def _is_read_only(connection: Any) -> bool:
    return fetch(connection, "SHOW default_transaction_read_only") == [("on",)]


def _await_read_only(connection: Any, name: str, seconds: float) -> None:
    """Wait until new sessions are read-only, before old ones are ended: else some would come back as they were.

    This session hears of it from the process that starts them.
    """
    asked_at = time.monotonic()
    while not _is_read_only(connection):
        if time.monotonic() - asked_at > seconds:
            raise StoreUnavailable("fence", name, "it still lets sessions write", "It is tried again.")
        time.sleep(AGAIN_SECONDS)


# Without pg_read_all_stats the begin of another role's session is hidden: then it is ended to be sure.
_END_OLDER_SESSIONS = """
SELECT pg_terminate_backend(pid) FROM pg_stat_activity
WHERE datname IS NOT NULL AND pid <> pg_backend_pid() AND coalesce(backend_start < pg_conf_load_time(), true)
      AND usesysid IN (SELECT oid FROM pg_roles WHERE NOT rolsuper)"""
_IS_OURS = f"""SELECT 1 FROM pg_file_settings
               WHERE name = 'default_transaction_read_only' AND setting = '{_OURS}'"""
_STATE = """SELECT pg_is_in_recovery(), current_setting('default_transaction_read_only') = 'on'
                    AND EXISTS (SELECT 1 FROM pg_file_settings WHERE name = 'default_transaction_read_only')
                    AND NOT EXISTS (SELECT 1 FROM pg_stat_activity a WHERE backend_type = 'client backend'
                                    AND backend_start < pg_conf_load_time() AND pid <> pg_backend_pid())"""


class RedisFence:
    """Lets the writes of every client wait, on every master that stands in this region.

    `is_copy` asks a service whose copies call themselves masters. Where it does not answer, they are fenced.
    `is_shared`: the cluster has nodes in another region, too.
    """

    def __init__(
        self, name: str, url: SecretStr, is_copy: Callable[[], bool] | None = None, is_shared: bool = False
    ) -> None:
        self.name, self._url, self._is_copy, self._is_shared = name, url, is_copy, is_shared

    def shut(self) -> None:
        """See `Fence.shut`."""
        with suppress(TieringError):
            if self._is_copy and self._is_copy():
                return
        self._tell_masters("CLIENT", "PAUSE", _PAUSE_MS, "WRITE", only_copied=self._is_shared)

    def lift(self, confirm: Callable[[], None] = lambda: None) -> None:
        """See `Fence.lift`."""
        confirm()
        self._tell_masters("CLIENT", "UNPAUSE")

    def _tell_masters(self, *command: object, only_copied: bool = False) -> None:
        with closing(RegionRedis(self._url)) as region:
            try:
                region.learn()
                region.tell_masters(*command, only_copied=only_copied)
                return
            except Unsupported:
                pass  # a single server
        with redis_mapped("fence", self.name), closing(connect_redis(self._url, ANSWER_SECONDS)) as client:
            client.execute_command(*command)
