"""Tie an access client to the event loop that opened it, and rebuild the client after a fork."""

from __future__ import annotations

import asyncio
import os
import threading
from abc import ABC, abstractmethod
from weakref import WeakSet

from tiering import errors
from tiering.access.forks import never_finalize
from tiering.access.threads import ExitSafeExecutor

_HINT = (
    "A client works only while it is open, and only in the event loop that opened it. Open the client in "
    "FastAPI's lifespan, for example, or use `open_sync_access`, which runs its own event loop."
)


class LoopBound(ABC):
    """Base class for a client that works only in the event loop that created it.

    On first use in a forked process, the client rebuilds its connections and binds to that process's loop.
    """

    def __init__(self) -> None:
        self._loop = asyncio.get_running_loop()
        # The same loop while calls need no preparation, so that a cache hit pays for one comparison.
        self._ready_loop: asyncio.AbstractEventLoop | None = self._loop
        self._is_inherited = self._is_closed = False
        self._restart: asyncio.Task[None] | None = None
        _clients.add(self)

    @abstractmethod
    def _build(self) -> None:
        """Create every part of the client that owns a connection, a thread, a task or a file."""

    @abstractmethod
    async def start(self) -> None:
        """Start the background tasks."""

    async def _enter(self) -> None:
        """Check the event loop before a call and, after a fork, wait until the client has restarted.

        Raises PermanentError if the client belongs to another event loop.
        """
        if asyncio.get_running_loop() is self._ready_loop and threading.main_thread().is_alive():
            return
        self._bind()
        if self._restart is not None:
            await asyncio.shield(self._restart)
        self._ready_loop = self._loop

    def _bind(self) -> None:
        """Check that the client is used from its own event loop.

        After a fork, rebuild the client for the new process, without waiting for it to connect.
        """
        loop = asyncio.get_running_loop()
        if not self._is_inherited:
            if loop is not self._loop:
                raise errors.PermanentError("use", "the client", "the client belongs to another event loop", _HINT)
        elif self._is_closed:
            raise errors.PermanentError("use", "the client", "the client is closed", _HINT)
        elif loop is self._loop:
            cause = (
                "the client's event loop was created before a fork, and asyncio cannot share a loop between processes"
            )
            hint = (
                "Create a new event loop in the worker process, or use `open_sync_access`, which creates its own loop."
            )
            raise errors.PermanentError("use", "the client", cause, hint)
        else:
            self._build()
            self._loop = loop
            self._is_inherited = False
            self._restart = loop.create_task(self.start())
        if not threading.main_thread().is_alive():  # in an exit handler
            loop.set_default_executor(ExitSafeExecutor())


_clients: WeakSet[LoopBound] = WeakSet()


def _mark_inherited() -> None:
    for client in _clients:
        never_finalize(dict(vars(client)))
        client._is_inherited = True
        client._ready_loop = None


os.register_at_fork(after_in_child=_mark_inherited)
