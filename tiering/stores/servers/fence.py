"""Fence a region's servers: nobody writes to them any more, whoever still believes that they are the primary.

Does not: decide when; `ops/regions/guard.py` does. What the fence is laid on stays readable.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager
from typing import Any, Protocol

import psycopg2
from pydantic import SecretStr

from tiering.errors import StoreUnavailable, Unsupported
from tiering.stores.postgres.connection import execute, fetch, mapped
from tiering.stores.redis.errors import connect_redis, redis_mapped
from tiering.stores.servers.redis_region import RegionRedis

ANSWER_SECONDS, AGAIN_SECONDS = 5, 0.02
_OURS = "yes"
"""How we spell `on`: a server that a person made read-only is left so."""

_LIFTER = "tiering lifts a fence"
_PAUSE_MS = 60_000
"""Laid again and again by the guard; a fence that its guard forgot ends by itself, as the cache is no record."""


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
        with self._connected("tiering fence") as connection:
            lifting = "SELECT pg_terminate_backend(pid, %s) FROM pg_stat_activity WHERE application_name = %s"
            execute(connection, lifting, (1000 * ANSWER_SECONDS, _LIFTER))
            [(is_copy, is_shut)] = fetch(connection, _STATE)
            if is_copy or is_shut:
                return
            execute(connection, f"ALTER SYSTEM SET default_transaction_read_only = '{_OURS}'")
            execute(connection, "SELECT pg_reload_conf()")
            # New sessions must be read-only before old ones end: else some would come back as they were. This one
            # hears of it from the process that starts them.
            asked_at = time.monotonic()
            while fetch(connection, "SHOW default_transaction_read_only") != [("on",)]:
                if time.monotonic() - asked_at > ANSWER_SECONDS:
                    raise StoreUnavailable("fence", self.name, "it still lets sessions write", "It is tried again.")
                time.sleep(AGAIN_SECONDS)
            execute(
                connection,
                """SELECT pg_terminate_backend(pid) FROM pg_stat_activity
                   WHERE backend_type = 'client backend' AND pid <> pg_backend_pid()""",
            )

    def lift(self, confirm: Callable[[], None] = lambda: None) -> None:
        """See `Fence.lift`."""
        with self._connected(_LIFTER) as connection:
            if fetch(connection, _IS_OURS):
                confirm()
                execute(connection, "ALTER SYSTEM RESET default_transaction_read_only")
                execute(connection, "SELECT pg_reload_conf()")

    @contextmanager
    def _connected(self, application_name: str) -> Iterator[Any]:
        with mapped("fence", self.name):
            connection = psycopg2.connect(
                self._url.get_secret_value(),
                application_name=application_name,
                connect_timeout=ANSWER_SECONDS,
                options=f"-c statement_timeout={ANSWER_SECONDS}s",
            )
            with closing(connection):
                connection.autocommit = True
                yield connection


_IS_OURS = f"""SELECT 1 FROM pg_file_settings
               WHERE name = 'default_transaction_read_only' AND setting = '{_OURS}'"""
_STATE = """SELECT pg_is_in_recovery(), current_setting('default_transaction_read_only') = 'on'
                    AND EXISTS (SELECT 1 FROM pg_file_settings WHERE name = 'default_transaction_read_only')
                    AND NOT EXISTS (SELECT 1 FROM pg_stat_activity a WHERE backend_type = 'client backend'
                                    AND backend_start < pg_conf_load_time() AND pid <> pg_backend_pid())"""


class RedisFence:
    """Lets the writes of every client wait, on every master that stands in this region."""

    def __init__(self, name: str, url: SecretStr) -> None:
        self.name, self._url = name, url

    def shut(self) -> None:
        """See `Fence.shut`."""
        self._tell_masters("CLIENT", "PAUSE", _PAUSE_MS, "WRITE")

    def lift(self, confirm: Callable[[], None] = lambda: None) -> None:
        """See `Fence.lift`."""
        confirm()
        self._tell_masters("CLIENT", "UNPAUSE")

    def _tell_masters(self, *command: object) -> None:
        with closing(RegionRedis(self._url)) as region:
            try:
                region.learn()
                region.tell_masters(*command)
                return
            except Unsupported:
                pass  # a single server
        with redis_mapped("fence", self.name), closing(connect_redis(self._url, ANSWER_SECONDS)) as client:
            client.execute_command(*command)
