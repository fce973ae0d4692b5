"""Fixtures for tests of flows: a real Prefect server on PostgreSQL, and a world that the flows find by environment."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest
import yaml
from prefect.client.orchestration import SyncPrefectClient, get_client

from tests.flows.workers import POLICY, WorkerProcesses, deploy, run_fork_server, undeploy, worker_variables
from tests.support.servers.prefect_server import OnDemandPrefectServer, as_client
from tests.support.setups.flow_runs import environment
from tests.support.setups.table_dataset import POLICIES, InstalledTable, open_world
from tiering.embedded.processes import ProcessIdentity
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


@pytest.fixture
def bars_only(world: InstalledTable, monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    """A policy without the other shipped datasets, for flows that would visit each of them."""
    shipped = yaml.load(POLICIES.read_text(encoding="utf-8"), yaml.CSafeLoader)
    policy = {name: shipped[name] for name in ("market_data", "sweep")}
    policy["datasets"] = {"market_bars": shipped["datasets"]["market_bars"]}
    (tmp_path / "bars.yaml").write_text(yaml.safe_dump(policy))
    monkeypatch.setenv("TIERING_POLICIES", str(tmp_path / "bars.yaml"))


@pytest.fixture
def not_installed(prefect: None, module_settings: Settings, monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    """Empty stores that a module shares, for runs that end before they need an installation."""
    monkeypatch.chdir(tmp_path)
    for name, value in environment(module_settings).items():
        monkeypatch.setenv(name, value)


@pytest.fixture
def client(prefect: None) -> Iterator[SyncPrefectClient]:
    with get_client(sync_client=True) as opened:
        yield opened


@pytest.fixture(scope="package")
def worker_project(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """The directory in which workers run."""
    directory = tmp_path_factory.mktemp("project")
    (directory / "deployments").mkdir()
    (directory / "deployments" / "policies.yaml").write_text(POLICY)
    return directory


@pytest.fixture(scope="package")
def fork_server(prefect_environment: dict[str, str], worker_project: Path) -> Iterator[ProcessIdentity]:
    """One fork server for all tests: a fork gets its settings from the worker that asks for it."""
    with run_fork_server(worker_variables(prefect_environment, worker_project), worker_project) as process:
        yield process


@pytest.fixture(scope="module")
def applied(prefect_environment: dict[str, str], worker_project: Path) -> Iterator[None]:
    """The pool, deployments and automations of that project."""
    deploy(prefect_environment, worker_project)
    yield
    undeploy(prefect_environment)


@pytest.fixture
def processes(
    applied: None,
    client: SyncPrefectClient,
    prefect_environment: dict[str, str],
    worker_project: Path,
    fresh_settings: Settings,
    tmp_path: Path,
) -> WorkerProcesses:
    variables = worker_variables(prefect_environment, worker_project) | environment(fresh_settings)
    return WorkerProcesses(variables, worker_project, tmp_path, client)
