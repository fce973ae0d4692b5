"""Track Tiering's PostgreSQL sessions, ask the server what they are doing, and terminate those that are stuck.

libpq has no read timeout, and a silent connection may be waiting for a long statement or for a hung server. Only the
server can tell which, so it is asked on another connection. A flow run's watchdog asks about all of the run's sessions,
and `stores/stalls.py` asks about each long statement.

Source: https://www.postgresql.org/docs/18/monitoring-stats.html#MONITORING-PG-STAT-ACTIVITY-VIEW
"""

from __future__ import annotations

import os
import socket
import threading
import time
import weakref
from collections.abc import Sequence
from contextlib import closing, suppress
from dataclasses import dataclass
from typing import Any, override

import psycopg2
from psycopg2.extensions import TRANSACTION_STATUS_ACTIVE
from psycopg2.extensions import connection as Connection
from pydantic import SecretStr

from tiering.errors import SettingsError, StoreUnavailable
from tiering.stores import stalls
from tiering.stores.activity import RunActivity, current_activity
from tiering.stores.postgres.liveness import PING
from tiering.stores.postgres.startup import SessionConnection, open_session
from tiering.stores.postgres.urls import parse_url
from tiering.stores.stalls import ANSWER_SECONDS, RequestState, RequestStatus

_PROGRESS_VIEWS = ("copy", "basebackup", "vacuum", "analyze", "cluster", "create_index")
_COUNTERS = ", ".join(f"(SELECT p::text FROM pg_stat_progress_{view} p WHERE pid = a.pid)" for view in _PROGRESS_VIEWS)
_IS_WORKING = """coalesce(a.wait_event_type, '') NOT IN ('Lock', 'BufferPin', 'Client', 'Activity')
    AND a.wait_event IS DISTINCT FROM 'SyncRep'"""
_POSITION = f"concat_ws(' ', CASE WHEN a.query <> '{PING}' THEN a.query_start END, {_COUNTERS})"
_STATUS = f"a.pid, {_POSITION}, {_IS_WORKING}, a.wait_event, pg_blocking_pids(a.pid)"
_INSPECT = f"SELECT {_STATUS} FROM pg_stat_activity a"
_SAMPLE = f"""
    SELECT {_STATUS}, CASE WHEN {_IS_WORKING} THEN (
        SELECT md5(string_agg(concat(
            (SELECT wait_event FROM pg_stat_get_activity(process.pid + 0 * n)), pg_sleep(0.001)), ','))
        FROM pg_stat_activity process, generate_series(1, 50) n WHERE a.pid IN (process.pid, process.leader_pid)) END
    FROM pg_stat_activity a"""
"""A query that tells whether a backend is making progress, by sampling its wait events and those of its workers.

An ordinary query has no progress counter. However, a busy backend alternates between CPU and I/O, whereas a frozen
backend always shows the same event. The `0 * n` makes PostgreSQL read the events again for each sample.
"""
_TERMINATE = "SELECT pg_terminate_backend(a.pid) FROM pg_stat_activity a"
_OWN_SESSIONS = """
    JOIN unnest(%s::int[], %s::float8[]) AS ours (pid, age) ON ours.pid = a.pid
    WHERE a.usename = session_user"""
_NOT_REUSED = " AND a.backend_start < now() - (ours.age - 5) * interval '1 second'"
"""An SQL condition that excludes backends younger than Tiering's connection, which have merely reused its PID."""

_PROBE_SETTINGS = {"statement_timeout": f"{ANSWER_SECONDS}s", "jit": "off"}
AS_LOGIN_ROLE = "SET LOCAL ROLE NONE; "
"""A prefix for a statement about Tiering's own sessions, which a role from `ALTER ROLE … SET role` can neither see nor
terminate.
"""

_lock = threading.Lock()
_watched: weakref.WeakKeyDictionary[Connection, _WatchedSession] = weakref.WeakKeyDictionary()


@dataclass(frozen=True, slots=True)
class ReachedServer:
    """The host and port that a connection actually reached, out of the servers listed in its URL."""

    url: SecretStr
    host: str
    port: int

    def __str__(self) -> str:
        return f"PostgreSQL at {self.host}:{self.port}"


@dataclass(frozen=True, slots=True)
class OpenSession:
    """The server, backend PID and socket of an open PostgreSQL connection.

    The inode identifies the socket, because a file descriptor is reused once it is closed.
    """

    server: ReachedServer
    pid: int
    descriptor: int
    inode: int
    known_since: float


@dataclass(frozen=True, slots=True)
class BackendStatus:
    """What PostgreSQL reports about one of Tiering's sessions, for deciding whether the session is stuck.

    Attributes:
        position: A string that changes when a new statement starts, or when a statement with a progress view advances.
        is_working: Whether the session is running a statement without waiting for a lock, a standby or the client.
        obstacle: What the session is waiting for, if that is something an operator can fix.
    """

    server: ReachedServer
    pid: int
    position: str
    is_working: bool
    obstacle: str


@dataclass(frozen=True, slots=True)
class _ServerAnswer:
    """A server's response to a status query. `rows` is None if the server did not answer, or refused the query."""

    rows: list[Any] | None = None
    is_refused: bool = False


class _WatchedSession(stalls.WatchedRequest):
    def __init__(self, connection: Connection, url: SecretStr) -> None:
        self._setting_seconds = stalls.read_limit_seconds()
        super().__init__(self._setting_seconds)
        self._connection = weakref.ref(connection)
        self._process_id = os.getpid()
        self._is_server_silent = False
        self.session = _describe_session(connection, url)

    def set_limit(self, *, is_in_run: bool) -> None:
        """Set how long the connection's next statements may stall. The limit is longer within a flow run."""
        self.limit_seconds = self._setting_seconds + (stalls.RUN_EXTRA_SECONDS if is_in_run else 0)
        self.poll_seconds = stalls.poll_interval(self.limit_seconds)

    @override
    def is_waiting(self) -> bool:
        if self._setting_seconds and (connection := self._connection()) is not None:
            with suppress(psycopg2.InterfaceError):  # it is closed
                return connection.get_transaction_status() == TRANSACTION_STATUS_ACTIVE
        return False

    @override
    def inspect(self) -> RequestStatus:
        server = self.session.server
        answer = _query_servers([self.session], _SAMPLE + _OWN_SESSIONS)[server]
        self._is_server_silent = answer.rows is None and not answer.is_refused
        if answer.is_refused:
            return RequestStatus(RequestState.UNOBSERVABLE, obstacle=f"{server} does not show its sessions")
        if answer.rows is None:
            return RequestStatus(RequestState.BLOCKED, obstacle=f"{server} does not answer")
        return _summarize_samples(server, answer.rows)

    @override
    def end(self) -> None:
        sessions = [self.session]
        if self._is_server_silent:  # or the caller's cleanup would wait as long again for each pooled connection
            with _lock:
                sessions = [
                    other.session
                    for connection, other in _watched.items()
                    if not connection.closed
                    and other._process_id == self._process_id
                    and other.session.server == self.session.server
                ]
        _end_sessions(sessions)


def track_session[AnyConnection: Connection](
    connection: AnyConnection, url: SecretStr, owner: RunActivity | None = None
) -> AnyConnection:
    """Watch a connection for stalled statements, register it with the current flow run, and return it.

    If this thread has no current flow run, the connection is registered with `owner`.
    """
    activity = current_activity.get() or owner
    if isinstance(connection, SessionConnection):  # not a WAL stream, which never ends
        watch_statements(connection, url, activity)
    if activity is None:
        return connection
    session = activity.sessions.get(connection)
    if session is None or session.pid != connection.get_backend_pid():
        with _lock:
            activity.sessions[connection] = _describe_session(connection, url)
    return connection


def track_session_like(connection: Connection, like: Connection) -> None:
    """Watch a connection for stalled statements, if the connection `like` to the same server is being watched."""
    if watched := _watched.get(like):
        track_session(connection, watched.session.server.url)


def watch_statements(connection: Connection, url: SecretStr, owner: RunActivity | None = None) -> None:
    """Start watching a connection, so that it is terminated if one of its statements stops making progress."""
    watched = _watched.get(connection)
    if watched is None or watched.session.pid != connection.get_backend_pid():
        watched = _WatchedSession(connection, url)
        with _lock:
            _watched[connection] = watched
        stalls.request_watcher.add(watched)
    watched.set_limit(is_in_run=bool(owner or current_activity.get()))


def find_stall_cause(connection: Connection) -> str:
    """Return why a connection was ended for lack of progress; empty if it was not."""
    watched = _watched.get(connection)
    return watched.stall_cause if watched else ""


def inspect_program(connection: Connection, url: SecretStr, application_name: str) -> RequestStatus:
    """Return whether the sessions of a child program, such as pg_dump, are making progress.

    The sessions are found by their `application_name`. `connection` must be in autocommit mode.
    """
    with connection.cursor() as cursor:
        statement = f"{AS_LOGIN_ROLE}{_SAMPLE} WHERE a.application_name = %s AND a.leader_pid IS NULL"
        cursor.execute(statement, (application_name,))
        return _summarize_samples(_describe_session(connection, url).server, cursor.fetchall())


def _describe_session(connection: Connection, url: SecretStr) -> OpenSession:
    server = ReachedServer(url, connection.info.host, connection.info.port)
    descriptor = connection.fileno()
    return OpenSession(server, connection.get_backend_pid(), descriptor, os.fstat(descriptor).st_ino, time.monotonic())


def _summarize_samples(server: ReachedServer, rows: Sequence[Any]) -> RequestStatus:
    """Combine the sampled activity of several PostgreSQL backends into one status for the request that they work on."""
    state = RequestState.BLOCKED
    markers = []
    obstacle = f"{server} shows no activity"
    for pid, position, is_working, event, blockers, samples in sorted(rows):
        markers.append(f"{position} {samples}")
        obstacle = _describe_wait(server, pid, event, blockers) or obstacle
        if is_working:
            state = RequestState.RUNNING
    return RequestStatus(state, " ".join(markers), obstacle)


def refuse_if_stopped(name: str) -> None:
    """Raise StoreUnavailable if the watchdog has stopped this flow run, so that its cleanup does not connect and hang
    again.
    """
    if (activity := current_activity.get()) is not None and activity.is_stopped:
        raise StoreUnavailable(
            "connect",
            name,
            "the run was stopped because it made no progress",
            "Check that the servers respond, and run the command again. See docs/reference/operation.md#timeouts.",
        )


def inspect_sessions(activity: RunActivity) -> tuple[list[BackendStatus], list[ReachedServer]]:
    """Return the status of each of a flow run's PostgreSQL sessions, and the servers that did not answer."""
    results = _query_servers(_open_sessions(activity), _INSPECT + _OWN_SESSIONS)
    backends = [
        BackendStatus(server, pid, position, is_working, _describe_wait(server, pid, event, blockers))
        for server, answer in results.items()
        for pid, position, is_working, event, blockers in answer.rows or ()
    ]
    return backends, [server for server, answer in results.items() if answer.rows is None]


def end_sessions(activity: RunActivity) -> None:
    """End a run's sessions. A thread that waits for one of them gets the error of a lost connection."""
    _end_sessions(_open_sessions(activity))


def _end_sessions(sessions: Sequence[OpenSession]) -> None:
    # A backend that waits for a lock does not notice that its client is gone, and would keep its own locks.
    _query_servers(sessions, _TERMINATE + _OWN_SESSIONS + _NOT_REUSED)
    for session in sessions:
        with suppress(OSError), socket.fromfd(session.descriptor, socket.AF_INET, socket.SOCK_STREAM) as sock:
            if os.fstat(sock.fileno()).st_ino == session.inode:
                sock.shutdown(socket.SHUT_RDWR)


def _open_sessions(activity: RunActivity) -> list[OpenSession]:
    with _lock:
        return [session for connection, session in activity.sessions.items() if not connection.closed]


def _query_servers(sessions: Sequence[OpenSession], statement: str) -> dict[ReachedServer, _ServerAnswer]:
    """Run a statement about these sessions on each of their servers, in threads because any server may hang."""
    results = {session.server: _ServerAnswer() for session in sessions}

    def query_server(server: ReachedServer) -> None:
        own_sessions = [session for session in sessions if session.server == server]
        options = {"host": server.host, "port": server.port, "connect_timeout": ANSWER_SECONDS}
        try:
            dsn = parse_url(server.url, str(server)) | options | {"application_name": "tiering watchdog"}
            if "," in str(dsn.get("hostaddr", "")):  # one address for each of the URL's hosts
                del dsn["hostaddr"]
            with closing(open_session(dsn, _PROBE_SETTINGS)) as connection, connection.cursor() as cursor:
                ages = [time.monotonic() - session.known_since for session in own_sessions]
                cursor.execute(AS_LOGIN_ROLE + statement, ([session.pid for session in own_sessions], ages))
                results[server] = _ServerAnswer(cursor.fetchall())
        except (psycopg2.Error, SettingsError) as exc:
            # A refused login, such as one too many for the role, has no SQLSTATE.
            results[server] = _ServerAnswer(is_refused=bool(getattr(exc, "pgcode", None)) or "FATAL" in str(exc))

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
