"""Fixtures for tests of flows: a real Prefect server on PostgreSQL, and a world that the flows find by environment."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.support.servers.prefect_server import OnDemandPrefectServer, as_client
from tests.support.setups.flow_runs import environment
from tests.support.setups.table_dataset import InstalledTable, open_world
from tiering.settings import Settings


@pytest.fixture(scope="package")
def prefect_environment(session_prefect: OnDemandPrefectServer) -> dict[str, str]:
    """The variables of the Prefect server's clients."""
    return session_prefect.client()


@pytest.fixture
def prefect(prefect_environment: dict[str, str]) -> Iterator[None]:
    """Make this process a client of that Prefect server."""
    with as_client(prefect_environment):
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
