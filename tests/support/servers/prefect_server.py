"""A Prefect server on a stack's PostgreSQL, as `make up` starts it, without pool, deployments and worker."""

from __future__ import annotations

import contextlib
import signal
import urllib.error
import urllib.request
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

from prefect.events.worker import EventsWorker
from prefect.logging.handlers import APILogWorker
from prefect.settings import (
    PREFECT_API_SSL_CERT_FILE,
    PREFECT_API_URL,
    PREFECT_CLIENT_CSRF_SUPPORT_ENABLED,
    PREFECT_FLOWS_HEARTBEAT_FREQUENCY,
    PREFECT_HOME,
    PREFECT_LOGGING_TO_API_WHEN_MISSING_FLOW,
    temporary_settings,
)

from deployments.runtime.prefect_settings import QUIET, SERVER_LOOPS, SERVER_TUNING, minimal_ca_bundle
from tiering.embedded import Stack
from tiering.embedded.ports import choose_port
from tiering.embedded.processes import ServerCommand, inherited_environment, spawn, stop_process, wait_ready
from tiering.launch import command_of

API_ONLY = SERVER_LOOPS | {
    "PREFECT_SERVER_SERVICES_SCHEDULER_ENABLED": "false",
    "PREFECT_SERVER_UI_ENABLED": "false",
    "PREFECT_SERVER_REGISTER_BLOCKS_ON_START": "false",
    "PREFECT_SERVER_EVENTS_PROACTIVE_GRANULARITY": "PT5S",
}
"""The settings of a server without UI, block types and scheduler. The time of day starts no run there."""


@dataclass(frozen=True)
class RunningPrefectServer:
    """A running server: its process, and the variables that a process needs to be its client."""

    pid: int
    client: dict[str, str]


@contextlib.contextmanager
def serve(stack: Stack, database: str = "prefect", **settings: str) -> Iterator[RunningPrefectServer]:
    """Start a server on an existing database, with further Prefect settings, and stop it at the end."""
    port = choose_port(set())
    home = stack.directory / "prefect-test"
    client = {"PREFECT_API_URL": f"http://127.0.0.1:{port}/api", "PREFECT_HOME": str(home), **QUIET}
    client |= minimal_ca_bundle(home)
    url = stack.postgres.url(database).replace("postgresql://", "postgresql+asyncpg://", 1)
    server = {"PREFECT_SERVER_DATABASE_CONNECTION_URL": url, **SERVER_TUNING, **settings}
    arguments = command_of("prefect", "server", "start", "--host", "127.0.0.1", "--port", str(port))
    log = stack.directory / "logs" / "prefect-server.log"
    process = spawn(ServerCommand("prefect-server", arguments, log, inherited_environment() | client | server))
    try:
        wait_ready("prefect-server", process, log, lambda: _is_healthy(port))
        yield RunningPrefectServer(process.pid, client)
    finally:
        # Flush this process's queued events before the server stops, or they are retried for a minute at exit.
        APILogWorker.drain_all(timeout=10)
        EventsWorker.drain_all(timeout=10)
        stop_process(process, signal.SIGTERM, 15.0)


class OnDemandPrefectServer:
    """A server that starts when a client needs it, also after `close`."""

    def __init__(self, stack: Stack) -> None:
        self._stack = stack
        self._exit_stack = contextlib.ExitStack()
        self._server: RunningPrefectServer | None = None

    def client(self) -> dict[str, str]:
        """Return the variables of its clients."""
        if self._server is None:
            self._server = self._exit_stack.enter_context(serve(self._stack, **API_ONLY))
        return self._server.client

    def close(self) -> None:
        self._server = None
        self._exit_stack.close()


@contextlib.contextmanager
def as_client(variables: dict[str, str]) -> Iterator[None]:
    """Make this process a client of the server with these variables."""
    with temporary_settings(
        {
            PREFECT_API_URL: variables["PREFECT_API_URL"],
            PREFECT_HOME: Path(variables["PREFECT_HOME"]),
            PREFECT_API_SSL_CERT_FILE: variables["PREFECT_API_SSL_CERT_FILE"],
            PREFECT_CLIENT_CSRF_SUPPORT_ENABLED: False,  # or each new client first asks for a token
            # It makes a run's end wait for its next second, and only matters where processes die.
            PREFECT_FLOWS_HEARTBEAT_FREQUENCY: None,
            PREFECT_LOGGING_TO_API_WHEN_MISSING_FLOW: "ignore",
        }
    ):
        yield


def _is_healthy(port: int) -> bool:
    url = f"http://127.0.0.1:{port}/api/health"
    with contextlib.suppress(urllib.error.URLError, OSError), urllib.request.urlopen(url, timeout=2) as answer:
        return bool(answer.status == 200)
    return False
