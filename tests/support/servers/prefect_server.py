"""A Prefect server on a stack's PostgreSQL, as `make up` starts it, without pool, deployments and worker."""

from __future__ import annotations

import contextlib
import signal
import sys
import urllib.error
import urllib.request
from collections.abc import Iterator
from dataclasses import dataclass

from prefect.events.worker import EventsWorker
from prefect.logging.handlers import APILogWorker

from deployments.runtime.prefect_settings import QUIET, SERVER_TUNING, minimal_ca_bundle
from tiering.embedded import Stack
from tiering.embedded.ports import choose_port
from tiering.embedded.processes import ServerCommand, inherited_environment, spawn, stop_process, wait_ready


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
    arguments = [sys.executable, "-m", "prefect", "server", "start", "--host", "127.0.0.1", "--port", str(port)]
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


def _is_healthy(port: int) -> bool:
    url = f"http://127.0.0.1:{port}/api/health"
    with contextlib.suppress(urllib.error.URLError, OSError), urllib.request.urlopen(url, timeout=2) as answer:
        return bool(answer.status == 200)
    return False
