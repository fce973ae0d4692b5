"""Prevent a forked child process from using or closing the client connections that it inherited from its parent.

If the child closed the connections, it would end the parent's database sessions, and unregister the sockets from the
epoll instance that both processes share. Instead, the child points each inherited descriptor at a dead socket, and
never finalizes the objects that own the descriptors.
"""

from __future__ import annotations

import asyncio
import contextlib
import ctypes
import os
import socket
import sys
import threading
from collections.abc import Iterator

from tiering import errors

IMPORT_SECONDS_MAX = 60.0

_sockets: dict[int, os.stat_result] = {}
_importing_threads: list[int] = []
_imports_changed = threading.Condition()


@contextlib.contextmanager
def delay_forks() -> Iterator[None]:
    """Make other threads' forks wait until the `with` block has finished importing modules.

    A child process would wait forever for a module that was half imported at the fork.
    """
    with _imports_changed:
        _importing_threads.append(threading.get_ident())
    try:
        yield
    finally:
        with _imports_changed:
            _importing_threads.remove(threading.get_ident())
            _imports_changed.notify_all()


def _wait_for_imports() -> None:
    _imports_changed.acquire()
    _imports_changed.wait_for(lambda: set(_importing_threads) <= {threading.get_ident()}, IMPORT_SECONDS_MAX)


def disconnect_on_fork(transport: asyncio.BaseTransport) -> None:
    """Make a connection unusable in every process that is forked from this one."""
    if (connection := transport.get_extra_info("socket")) is not None:
        with contextlib.suppress(OSError):  # it has broken already
            _sockets[connection.fileno()] = os.fstat(connection.fileno())


def require_process(pid: int, subject: str) -> None:
    """Raise StoreUnavailable unless the current process is `pid`.

    This stops a parent's background task from reconnecting in a child that runs the inherited event loop.
    """
    if os.getpid() != pid:
        raise errors.StoreUnavailable(
            "connect",
            subject,
            "the connection belongs to the parent process",
            "After a fork, create a new event loop in the child process, or use `open_sync_access`.",
        )


def never_finalize(inherited: object) -> None:
    """Keep an object alive even during interpreter shutdown, which a global variable would not."""
    ctypes.pythonapi.Py_IncRef(ctypes.py_object(inherited))


def _disconnect_inherited() -> None:
    identities = {}
    for descriptor in _sockets:
        with contextlib.suppress(OSError):
            identities[descriptor] = os.fstat(descriptor)
    dead_end, peer = socket.socketpair()
    with dead_end, peer:
        for descriptor, identity in identities.items():
            if os.path.samestat(identity, _sockets[descriptor]):  # otherwise the number has been reused
                os.dup2(dead_end.fileno(), descriptor, inheritable=False)
    _sockets.clear()


def _keep_duckdb_open() -> None:
    """Prevent a forked child from closing DuckDB's default connection.

    Importing DuckDB opens this connection and starts threads. A child would hang or abort when joining them at exit.
    """
    default_connection = getattr(sys.modules.get("duckdb"), "default_connection", None)
    if callable(default_connection):
        never_finalize(default_connection())


os.register_at_fork(after_in_child=_keep_duckdb_open)
os.register_at_fork(after_in_child=_disconnect_inherited)
os.register_at_fork(
    before=_wait_for_imports, after_in_parent=_imports_changed.release, after_in_child=_imports_changed.release
)
