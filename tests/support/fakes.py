"""Wrappers around real stores that count calls and inject a fault at a chosen one.

Every call goes through to the real store. The tripwire is notified before and after each call's effect, so a kill
there loses either the request or the reply.
"""

from __future__ import annotations

import os
import signal
import sys
import threading
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, nullcontext
from dataclasses import replace
from typing import Any

from psycopg2.extensions import connection as Connection
from psycopg2.extensions import cursor as Cursor

from tiering.stores.ledger.units import Ledger
from tiering.stores.opening import Stores
from tiering.stores.postgres.pool import _IS_WRITABLE

PURE = {"location", "key", "bucket", "metadata_prefix", "close", "with_timeout"}
"""Attributes of stores that reach no server."""

BEFORE = "before"
AFTER = "after"


def kill_self() -> None:
    """Kill this process like a power cut: no handler or finally block runs, and no connection is closed cleanly."""
    os.kill(os.getpid(), signal.SIGKILL)


class Tripwire:
    """Counts store calls once armed, and injects a fault at call number `at`, before or after its effect.

    Args:
        strike: the fault to inject.
        statements: also count every SQL statement as a call.
        also_at: given the work, name and phase of each call, returns whether to inject the fault there too.

    Attributes:
        work: the caller's label for the current calls.
        calls: work and name of every call.
        struck: work, name and phase of the call at which the fault was injected.
    """

    def __init__(
        self,
        strike: Callable[[], None] = kill_self,
        *,
        statements: bool = False,
        also_at: Callable[[str, str, str], bool] = lambda *_: False,
    ) -> None:
        self.statements = statements
        self.work = ""
        self.calls: list[tuple[str, str]] = []
        self.struck: tuple[str, str, str] | None = None
        self._strike = strike
        self._also_at = also_at
        self._at: int | None = None
        self._after = False
        self._name: tuple[str, str] | None = None
        self._counts: Counter[tuple[str, str]] = Counter()
        self._is_armed = False
        self._lock = threading.Lock()

    @property
    def names(self) -> list[str]:
        """The names of all calls so far."""
        return [name for _, name in self.calls]

    def arm(self, at: int | None, *, after: bool = False, name: tuple[str, str] | None = None) -> None:
        """Start counting; with `at` None, inject nothing. With `name` (work and name), count only those calls."""
        self._at = at
        self._after = after
        self._name = name
        self._is_armed = True

    def enter(self, name: str) -> Callable[[], None]:
        """Register a call before its effect; call the returned function after it."""
        with self._lock:
            if not self._is_armed:
                return _nothing
            call = (self.work, name)
            self.calls.append(call)
            self._counts[call] += 1
            if self._name is None:
                strikes = len(self.calls) == self._at
            else:
                strikes = call == self._name and self._counts[call] == self._at
        if (strikes and not self._after) or self._also_at(*call, BEFORE):
            self._strike_at(*call, BEFORE)
        elif strikes or self._also_at(*call, AFTER):
            return lambda: self._strike_at(*call, AFTER)
        return _nothing

    @contextmanager
    def call(self, name: str) -> Iterator[None]:
        """Surround one store call."""
        leave = self.enter(name)
        yield
        leave()

    def _strike_at(self, work: str, name: str, phase: str) -> None:
        self.struck = (work, name, phase)
        self._strike()


def _nothing() -> None:
    """Run after a call that gets no fault."""


class Wired:
    """Wraps any store: each method call passes the tripwire."""

    def __init__(self, inner: Any, name: str, wire: Tripwire) -> None:
        self._inner = inner
        self._name = name
        self._wire = wire

    def __getattr__(self, attribute: str) -> Any:
        found = getattr(self._inner, attribute)
        if attribute in PURE or not callable(found):
            return found

        def through(*args: Any, **kwargs: Any) -> Any:
            with self._wire.call(f"{self._name}.{attribute}"):
                return found(*args, **kwargs)

        return through


class WiredPostgres(Wired):
    """Wraps a database: connect, begin and commit count as calls, and with `statements` so does each statement."""

    def connect(self, operation: str = "connect") -> Connection:
        # The operation includes its subject, which differs each time; the kind of call is the same.
        with self._wire.call(f"{self._name}.connect {operation.split()[0]}"):
            return self._listening(self._inner.connect(operation))

    @contextmanager
    def transaction(self, operation: str, subject: str, **options: Any) -> Iterator[Connection]:
        manager = self._inner.transaction(operation, subject, **options)
        with self._wire.call(f"{self._name}.begin {operation}"):
            connection = manager.__enter__()
        try:
            yield self._listening(connection)
        except BaseException:
            if not manager.__exit__(*sys.exc_info()):
                raise
        else:
            with self._wire.call(f"{self._name}.commit {operation}"):
                manager.__exit__(None, None, None)

    @contextmanager
    def session(self, operation: str, subject: str) -> Iterator[Connection]:
        with ExitStack() as lease:
            with self._wire.call(f"{self._name}.connect {operation.split()[0]}"):
                connection = lease.enter_context(self._inner.session(operation, subject))
            yield self._listening(connection)

    @contextmanager
    def snapshot(self, operation: str, subject: str) -> Iterator[Connection]:
        with self._inner.snapshot(operation, subject) as connection:
            yield self._listening(connection)

    def _listening(self, connection: Connection) -> Connection:
        if self._wire.statements:
            wire = self._wire
            name = self._name

            class Listening(Cursor):
                def execute(self, query: Any, vars: Any = None) -> None:
                    # The clock decides whether the pool sends these on a connection that is listening already.
                    is_ping = query in ("SELECT true", _IS_WRITABLE, "SET idle_session_timeout = %s")
                    with nullcontext() if is_ping else wire.call(f"{name}.execute"):
                        super().execute(query, vars)

                def copy_expert(self, *args: Any, **kwargs: Any) -> None:
                    with wire.call(f"{name}.copy"):
                        super().copy_expert(*args, **kwargs)

            connection.cursor_factory = Listening
        return connection


def wired(stores: Stores, wire: Tripwire) -> Stores:
    """Put all stores on one tripwire."""
    return replace(
        wired_databases(stores, wire),
        open_lake=lambda: Wired(stores.lake, "lake", wire),
        objects=Wired(stores.objects, "objects", wire),
    )


def wired_databases(stores: Stores, wire: Tripwire) -> Stores:
    """Put only the databases on the tripwire, for callers that observe the other stores' requests themselves."""
    warm = WiredPostgres(stores.warm, "warm", wire)
    hot = warm if stores.hot is stores.warm else WiredPostgres(stores.hot, "hot", wire)
    return replace(stores, hot=hot, warm=warm, ledger=Ledger(warm))  # type: ignore[arg-type]
