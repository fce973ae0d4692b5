"""Fixtures for tests of flows: a real Prefect server on PostgreSQL, and a world that the flows find by environment."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest
from prefect.settings import (
    PREFECT_API_SSL_CERT_FILE,
    PREFECT_API_URL,
    PREFECT_FLOWS_HEARTBEAT_FREQUENCY,
    PREFECT_HOME,
    PREFECT_LOGGING_TO_API_WHEN_MISSING_FLOW,
    temporary_settings,
)

from tests.support.servers.prefect_server import serve
from tests.support.setups.flow_runs import environment
from tests.support.setups.table_dataset import InstalledTable, open_world
from tiering.embedded import Stack
from tiering.settings import Settings


@pytest.fixture(scope="package")
def prefect_environment(stack: Stack) -> Iterator[dict[str, str]]:
    """A Prefect server, stopped after these tests because it polls while idle; yields its clients' variables."""
    with serve(stack) as server:
        yield server.client


@pytest.fixture
def prefect(prefect_environment: dict[str, str]) -> Iterator[None]:
    """Make this process a client of that Prefect server."""
    with temporary_settings(
        {
            PREFECT_API_URL: prefect_environment["PREFECT_API_URL"],
            PREFECT_HOME: Path(prefect_environment["PREFECT_HOME"]),
            PREFECT_API_SSL_CERT_FILE: prefect_environment["PREFECT_API_SSL_CERT_FILE"],
            # It makes a run's end wait for its next second, and only matters where processes die.
            PREFECT_FLOWS_HEARTBEAT_FREQUENCY: None,
            PREFECT_LOGGING_TO_API_WHEN_MISSING_FLOW: "ignore",
        }
    ):
        yield


@pytest.fixture
def world(
    prefect: None, fresh_settings: Settings, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> Iterator[InstalledTable]:
    """Market data in an empty database, which the tasks find by the environment as they always do."""
    monkeypatch.chdir(tmp_path)  # where no .env of a developer's own stack is
    for name, value in environment(fresh_settings).items():
        monkeypatch.setenv(name, value)
    with open_world(fresh_settings) as opened:
        yield opened
