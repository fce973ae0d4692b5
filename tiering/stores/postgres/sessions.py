"""The PostgreSQL sessions of a flow run: record them, ask their servers what they are doing, and end them.

libpq has no read timeout, and a silent connection may be waiting for a long statement or for a hung server. Only the
server can tell which, on another connection.

Source: https://www.postgresql.org/docs/18/monitoring-stats.html#MONITORING-PG-STAT-ACTIVITY-VIEW
"""

from __future__ import annotations

import os
import socket
import threading
import time
from collections.abc import Sequence
from contextlib import closing, suppress
from dataclasses import dataclass
from typing import Any, TypeVar

import psycopg2
from psycopg2.extensions import connection as Connection
from pydantic import SecretStr

from tiering.errors import SettingsError, StoreUnavailable
from tiering.stores.activity import RunActivity, current_activity
from tiering.stores.postgres.startup import open_session
from tiering.stores.postgres.urls import parse_url

ANSWER_SECONDS = 10
STATEMENT_HOURS_MAX = 2
"""The `statement_timeout` of our sessions. A backend that seems to work on one statement for longer is frozen."""

_INSPECT = f"""
    SELECT a.pid, concat_ws(' ', a.query_start, c.bytes_processed, b.backup_streamed),
           coalesce(a.wait_event_type, '') NOT IN ('Lock', 'BufferPin', 'Client', 'Activity')
               AND a.wait_event IS DISTINCT FROM 'SyncRep'
               AND (a.query_start < now() - interval '{STATEMENT_HOURS_MAX} hours') IS NOT TRUE,
           a.wait_event, pg_blocking_pids(a.pid)
    FROM pg_stat_activity a
    LEFT JOIN pg_stat_progress_copy c USING (pid) LEFT JOIN pg_stat_progress_basebackup b USING (pid)"""
_TERMINATE = "SELECT pg_terminate_backend(a.pid) FROM pg_stat_activity a"
_OWN_SESSIONS = """
    JOIN unnest(%s::int[], %s::float8[]) AS ours (pid, age) ON ours.pid = a.pid
    WHERE a.usename = session_user"""
_NOT_REUSED = " AND a.backend_start < now() - (ours.age - 5) * interval '1 second'"
"""A backend that is younger than our connection has only inherited its pid."""

_lock = threading.Lock()
AnyConnection = TypeVar("AnyConnection", bound=Connection)


@dataclass(frozen=True, slots=True)
class ReachedServer:
    """The server that a connection has reached, of those in its URL."""

    url: SecretStr
    host: str
    port: int

    def __str__(self) -> str:
        return f"PostgreSQL at {self.host}:{self.port}"


@dataclass(frozen=True, slots=True)
class OpenSession:
    """An open connection. The inode identifies its socket, whose descriptor is reused once it is closed."""

    server: ReachedServer
    pid: int
    descriptor: int
    inode: int
    known_since: float


@dataclass(frozen=True, slots=True)
class BackendStatus:
    """What the server says about a session.

    Attributes:
        position: changes when a statement starts, and as a COPY or a base backup advances.
        is_working: it is running a statement, and waits neither for a lock, nor for a standby, nor for us.
        obstacle: what it waits for, if an operator can remove that.
    """

    server: ReachedServer
    pid: int
    position: str
    is_working: bool
    obstacle: str


def track_session(connection: AnyConnection, url: SecretStr, owner: RunActivity | None = None) -> AnyConnection:
    """Record a connection as a session of the current run, or else of `owner`, and return it."""
    activity = current_activity.get() or owner
    if activity is None:
        return connection
    session = activity.sessions.get(connection)
    if session is None or session.pid != connection.get_backend_pid():
        server, descriptor = ReachedServer(url, connection.info.host, connection.info.port), connection.fileno()
        pid, inode = connection.get_backend_pid(), os.fstat(descriptor).st_ino
        with _lock:
            activity.sessions[connection] = OpenSession(server, pid, descriptor, inode, time.monotonic())
    return connection


def refuse_if_stopped(name: str) -> None:
    """Raise StoreUnavailable if the current run has been stopped, so that it does not hang again on its way out."""
    if (activity := current_activity.get()) is not None and activity.is_stopped:
        raise StoreUnavailable("connect", name, "the run was stopped because it made no progress")


def inspect_sessions(activity: RunActivity) -> tuple[list[BackendStatus], list[ReachedServer]]:
    """Return the backends of a run's sessions, and the servers that did not answer."""
    results = _query_servers(_open_sessions(activity), _INSPECT + _OWN_SESSIONS)
    backends = [
        BackendStatus(server, pid, position, is_working, _describe_wait(server, pid, event, blockers))
        for server, rows in results.items()
        for pid, position, is_working, event, blockers in rows or ()
    ]
    return backends, [server for server, rows in results.items() if rows is None]


def end_sessions(activity: RunActivity) -> None:
    """End a run's sessions. A thread that waits for one of them gets the error of a lost connection."""
    sessions = _open_sessions(activity)
    # A backend that waits for a lock does not notice that its client is gone, and would keep its own locks.
    _query_servers(sessions, _TERMINATE + _OWN_SESSIONS + _NOT_REUSED)
    for session in sessions:
        with suppress(OSError), socket.fromfd(session.descriptor, socket.AF_INET, socket.SOCK_STREAM) as sock:
            if os.fstat(sock.fileno()).st_ino == session.inode:
                sock.shutdown(socket.SHUT_RDWR)


def _open_sessions(activity: RunActivity) -> list[OpenSession]:
    with _lock:
        return [session for connection, session in activity.sessions.items() if not connection.closed]


def _query_servers(sessions: Sequence[OpenSession], statement: str) -> dict[ReachedServer, list[Any] | None]:
    """Run a statement about the sessions on each of their servers. Threads do it, because any of them may hang."""
    results: dict[ReachedServer, list[Any] | None] = {session.server: None for session in sessions}

    def query_server(server: ReachedServer) -> None:
        own_sessions = [session for session in sessions if session.server == server]
        options = {"host": server.host, "port": server.port, "connect_timeout": ANSWER_SECONDS}
        with suppress(psycopg2.Error, SettingsError):
            dsn = parse_url(server.url, str(server)) | options | {"application_name": "tiering watchdog"}
            if "," in dsn.get("hostaddr", ""):  # one address for each of the URL's hosts
                del dsn["hostaddr"]
            with closing(open_session(dsn, {})) as connection, connection.cursor() as cursor:
                ages = [time.monotonic() - session.known_since for session in own_sessions]
                cursor.execute(statement, ([session.pid for session in own_sessions], ages))
                results[server] = cursor.fetchall()

    threads = [
        threading.Thread(target=query_server, args=(server,), name="watchdog probe", daemon=True) for server in results
    ]
    deadline = time.monotonic() + ANSWER_SECONDS
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join(max(0.0, deadline - time.monotonic()))
    return dict(results)


def _describe_wait(server: ReachedServer, pid: int, event: str | None, blockers: Sequence[int]) -> str:
    if blockers:
        return f"on {server}, backend {pid} waits for a lock of backend {blockers[0]}"
    return f"on {server}, backend {pid} waits for a synchronous standby" if event == "SyncRep" else ""
