"""Asynchronous PostgreSQL access: an asyncpg pool with the standard session settings, timeouts and a circuit breaker.

Callers quote identifiers with `quote_name` and pass values as $1, $2 …. For why asyncpg is used in addition to
psycopg2, see this package's docstring.
"""

from __future__ import annotations

import asyncio
import contextlib
import json
import logging
import math
import os
import time
from collections.abc import AsyncIterator, Awaitable, Callable
from functools import lru_cache
from typing import Any
from weakref import WeakValueDictionary

import asyncpg
from pydantic import SecretStr

from tiering import errors
from tiering.access.forks import disconnect_on_fork, require_process
from tiering.access.stores.breaker import CircuitBreaker
from tiering.access.stores.fair_timeout import FairTimeout
from tiering.access.stores.postgres_login import connection_arguments, open_session
from tiering.lifecycle import CLIENT_NAME
from tiering.stores.hints import SERVER_DOWN_HINT
from tiering.stores.login import log_in_async
from tiering.stores.postgres.connection import READ_ONLY, classify_sqlstate
from tiering.stores.postgres.urls import member_urls

type AsyncConnection = asyncpg.Connection

log = logging.getLogger(__name__)

POOL_MAX = 16
PROBE_SECONDS = 2.0
_TIMEOUT_SECONDS_MAX = 2_000_000  # the server keeps milliseconds in 32 bits
_HINT = SERVER_DOWN_HINT
_CONNECTION_ERRORS = (
    OSError, asyncpg.InterfaceError, asyncpg.PostgresConnectionError, ConnectionError,
    asyncpg.InternalClientError,  # the connection broke during an operation
)  # fmt: skip


@lru_cache(maxsize=4096)
def quote_name(*names: str) -> str:
    """Quote an identifier, or the parts of a qualified one."""
    return ".".join('"' + name.replace('"', '""') + '"' for name in names)


class _UnsharedConnection(asyncpg.Connection):  # type: ignore[misc]
    """A connection that a forked process cannot use."""

    def __init__(self, protocol: Any, transport: asyncio.BaseTransport, *arguments: Any, **options: Any) -> None:
        super().__init__(protocol, transport, *arguments, **options)
        disconnect_on_fork(transport)
        self._statement_seconds: float | None = None

    async def limit_statements(self, seconds: float, at_login: float) -> None:
        """Set the session's `statement_timeout`, skipping the round trip if it already has that value."""
        if seconds != (self._statement_seconds or at_login):
            await self.execute("SELECT set_config('statement_timeout', $1, false)", f"{seconds * 1000:.0f}")
            self._statement_seconds = seconds


class AsyncPostgres:
    """An asyncpg connection pool for one PostgreSQL database. Connects lazily, and is bound to one event loop.

    Args:
        name: The database's name in messages.
        size: The most connections that calls about one subject, such as a table, may use. The pool has a quarter more,
            so that a locked table cannot take them all. Waiting for a connection counts towards a call's timeout.
        statement_seconds: The server-side `statement_timeout`, or None for the standard session setting. A read with a
            longer timeout raises it. A write never does, because it must end before its markers in the cache expire.
        took: A function that is called after each call, even a failed one, with `name` and the latency including the
            wait for a connection.
    """

    def __init__(
        self,
        url: SecretStr,
        name: str,
        size: int = POOL_MAX,
        statement_seconds: float | None = None,
        took: Callable[[str, float], None] = lambda name, seconds: None,
    ) -> None:
        self.name = name
        self._took = took
        self.breaker = CircuitBreaker()
        self._url = url
        self._size = size
        self._statement_seconds = statement_seconds
        self._pool: asyncpg.Pool[Any] | None = None
        self._releasing: set[asyncio.Future[None]] = set()
        self._shares: WeakValueDictionary[str, asyncio.Semaphore] = WeakValueDictionary()
        self._probe: asyncio.Task[None] | None = None
        self._timeout_count = 0
        self._pid = os.getpid()

    def __repr__(self) -> str:
        return f"AsyncPostgres({self.name})"

    async def fetch(self, statement: str, *arguments: Any, seconds: float, subject: str = "") -> list[Any]:
        """Run a query and return its rows.

        Raises:
            TimedOut: no reply within `seconds`. The connection is closed, and the server stops once it notices.
            StoreUnavailable: the server is down, or its circuit breaker is open.
            TieringError: the server's error, translated.
        """
        return await self.run(lambda connection: fetch_rows(connection, statement, arguments), seconds, "read", subject)

    async def execute(self, statement: str, *arguments: Any, seconds: float, subject: str = "") -> str:
        """Run a statement and return its command tag. Raises like `fetch`."""
        return str(
            await self.run(lambda connection: connection.execute(statement, *arguments), seconds, "write", subject)
        )

    async def run[Result](
        self, action: Callable[[Any], Awaitable[Result]], seconds: float, operation: str, subject: str = ""
    ) -> Result:
        """Run `action` on a pooled connection, with a timeout. Raises like `fetch`."""
        subject = subject or self.name
        now = time.monotonic()
        if self.breaker.is_tripped and not self.breaker.allows(now):
            raise errors.StoreUnavailable(
                operation, subject, f"the circuit breaker of {self.name} is open after repeated failures", _HINT
            )
        connection = None
        share = self._shares.get(subject) or self._shares.setdefault(subject, asyncio.Semaphore(self._size))
        try:
            async with FairTimeout(seconds), share:
                pool = self._pool or await self._ensure_pool()
                connection = await pool.acquire()
                if limit := self._statement_seconds:
                    needed = math.ceil(min(seconds, _TIMEOUT_SECONDS_MAX)) if operation == "read" else 0
                    await connection.limit_statements(max(limit, needed), limit)
                try:
                    result = await action(connection)
                except asyncpg.InvalidCachedStatementError:
                    # A migration has changed a result's type. asyncpg has dropped its prepared statements, but does
                    # not repeat one in a transaction, which is now rolled back.
                    result = await action(connection)
        except TimeoutError:
            self._note_timeout()
            self._terminate(connection)
            raise errors.TimedOut(
                operation, subject, f"{self.name} did not respond within {seconds:g} s", _HINT
            ) from None
        except asyncpg.PostgresError as exc:
            if exc.sqlstate == READ_ONLY and self._pool is not None:
                await self._pool.expire_connections()  # another server is now the primary
            raise self._translate_error(exc, operation, subject) from exc
        except _CONNECTION_ERRORS as exc:
            self.breaker.record_failure(time.monotonic())
            self._terminate(connection)
            raise errors.StoreUnavailable(operation, subject, str(exc) or type(exc).__name__, _HINT) from exc
        except asyncio.CancelledError:
            self._terminate(connection)
            raise
        except (ValueError, TypeError, OverflowError) as exc:  # asyncpg cannot encode or decode a value
            is_decoding = operation == "read" and type(exc) in (ValueError, OverflowError)
            hint = "Python's types cannot hold a stored value. Omit its column, or use `tiering query SQL`."
            cause = " ".join(str(exc).split())
            raise errors.PermanentError(operation, subject, cause, hint if is_decoding else "") from exc
        finally:
            self._took(self.name, time.monotonic() - now)
            if connection is not None and self._pool is not None:
                if operation == "write":  # the pool takes two loop iterations, which can overlap the next fence
                    release_task = asyncio.ensure_future(self._pool.release(connection))
                    self._releasing.add(release_task)
                    release_task.add_done_callback(self._on_released)
                else:
                    await self._pool.release(connection)
        self.breaker.record_success()
        return result

    def _note_timeout(self) -> None:
        self._timeout_count += 1
        if self._probe is None:
            self._probe = asyncio.create_task(self._probe_server())

    async def _probe_server(self) -> None:
        """Open a test connection after a timeout, and report the outcome to the circuit breaker.

        Timeouts count as failures only if this connection fails too. A lock or a slow query is not an outage.
        """
        try:
            async with FairTimeout(PROBE_SECONDS):
                connection = await self._connect(**connection_arguments(self._url, self.name))
            connection.terminate()
        except asyncpg.TooManyConnectionsError:
            self.breaker.record_success()
        except (errors.TieringError, asyncpg.PostgresError, *_CONNECTION_ERRORS):
            for _ in range(self._timeout_count):
                self.breaker.record_failure(time.monotonic())
        else:
            self.breaker.record_success()
        finally:
            self._probe = None
            self._timeout_count = 0

    def _on_released(self, release_task: asyncio.Future[None]) -> None:
        self._releasing.discard(release_task)
        if not release_task.cancelled():
            release_task.exception()  # the pool has closed a connection that it could not take back

    @staticmethod
    def _terminate(connection: AsyncConnection) -> None:
        """Close a connection whose state is unknown, without sending a cancel request, which could hang as well."""
        if connection is not None:
            with contextlib.suppress(asyncpg.InterfaceError):
                connection.terminate()

    def _translate_error(self, exc: asyncpg.PostgresError, operation: str, subject: str) -> errors.TieringError:
        family, hint = classify_sqlstate(exc.sqlstate or "")
        is_slow = isinstance(exc, asyncpg.QueryCanceledError)
        if is_slow:
            family = errors.TimedOut
        if issubclass(family, errors.StoreUnavailable) and not is_slow:
            self.breaker.record_failure(time.monotonic())
        else:
            self.breaker.record_success()
        return family(operation, subject, " ".join(str(exc).split()), hint)

    async def _ensure_pool(self) -> asyncpg.Pool[Any]:
        if self._pool is None:
            arguments = connection_arguments(self._url, self.name)
            if self._statement_seconds is not None:
                arguments["server_settings"]["statement_timeout"] = f"{self._statement_seconds * 1000:.0f}"
            pool = asyncpg.create_pool(
                **arguments,
                connect=self._connect,
                min_size=0,
                max_size=self._size + self._size // 4,
                init=_set_json_codecs,
                # No action leaves session state behind, and the default reset costs a round trip.
                reset=_nothing_to_reset,
            )
            self._pool = pool
        await self._pool  # concurrent callers wait for the same initialization
        return self._pool

    async def _connect(self, *arguments: Any, **options: Any) -> Any:
        require_process(self._pid, self.name)
        options["connection_class"] = _UnsharedConnection
        return await log_in_async(
            self._url,
            lambda: open_session(self._url, self.name, *arguments, **options),
            lambda exc: isinstance(exc, asyncpg.InvalidPasswordError),
        )

    @contextlib.asynccontextmanager
    async def open_listener(self, *channels: str, on_notify: Callable[[str], None]) -> AsyncIterator[Any]:
        """Open a dedicated connection that LISTENs on `channels`. `on_notify` is called with the channel name.

        Raises:
            StoreUnavailable: the server is down.
        """
        arguments = connection_arguments(self._url, self.name)
        arguments["server_settings"]["application_name"] = CLIENT_NAME  # whatever the URL says
        attempts_max = 2 * len(member_urls(self._url))  # with prefer-standby, a host may be tried twice
        try:
            async with asyncio.timeout(arguments["timeout"] and arguments["timeout"] * attempts_max):
                connection = await self._connect(**arguments)
        except (TimeoutError, asyncpg.PostgresError, *_CONNECTION_ERRORS) as exc:
            raise errors.StoreUnavailable("listen to", self.name, str(exc) or type(exc).__name__, _HINT) from exc
        try:
            for channel in channels:
                await connection.add_listener(channel, lambda _c, _pid, name, _text: on_notify(name))
            yield connection
        except (TimeoutError, asyncpg.PostgresError, *_CONNECTION_ERRORS) as exc:
            raise errors.StoreUnavailable("listen to", self.name, str(exc) or type(exc).__name__, _HINT) from exc
        finally:
            connection.terminate()

    async def close(self) -> None:
        """Close the connections immediately."""
        if self._probe is not None:
            self._probe.cancel()
        pool = self._pool
        self._pool = None
        if pool is not None:
            pool.terminate()


async def fetch_rows(connection: AsyncConnection, statement: str, arguments: tuple[Any, ...]) -> list[Any]:
    """Run a query, and log the server's warnings."""
    connection.add_log_listener(_log_warning)  # a pool does not keep listeners
    try:
        rows: list[Any] = await connection.fetch(statement, *arguments)
        return rows
    finally:
        with contextlib.suppress(asyncpg.InterfaceError):  # a broken connection has left the pool
            connection.remove_log_listener(_log_warning)


def _log_warning(_connection: AsyncConnection, message: Any) -> None:
    """Log a PostgreSQL warning, for example from a `live` view about a column whose older values are unknown."""
    if message.severity_en == "WARNING":
        log.warning("%s. %s", message.message, message.hint or "")


async def _set_json_codecs(connection: AsyncConnection) -> None:
    for kind in ("json", "jsonb"):
        await connection.set_type_codec(kind, schema="pg_catalog", encoder=_to_json, decoder=json.loads)


def _to_json(value: Any) -> str:
    return value if isinstance(value, str) else json.dumps(value, default=str)


async def _nothing_to_reset(_connection: AsyncConnection) -> None:
    pass
