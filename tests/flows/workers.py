"""Applied deployments, and a real worker and fork server to run them."""

from __future__ import annotations

import signal
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any
from uuid import UUID

import pytest
from prefect.client.orchestration import SyncPrefectClient, get_client
from prefect.client.schemas.objects import StateType

from deployments.runtime.bringup import PRELOAD_VARIABLES
from tests.support.setups.flow_runs import PROJECT, environment
from tests.support.setups.table_dataset import NOW
from tests.support.wait import wait_until
from tiering.embedded.processes import (
    ProcessIdentity,
    ServerCommand,
    find_descendants,
    inherited_environment,
    is_running,
    spawn,
    stop_process,
)
from tiering.settings import Settings

DEPLOYMENT = "hot-to-warm/market-data"
ENDS = (StateType.COMPLETED, StateType.FAILED, StateType.CRASHED)


@pytest.fixture
def client(prefect: None) -> Iterator[SyncPrefectClient]:
    with get_client(sync_client=True) as opened:
        yield opened


@pytest.fixture(scope="module")
def applied(prefect_environment: dict[str, str]) -> dict[str, str]:
    """Apply prefect.yaml and the automations, as `make up` does; yields a client's variables."""
    variables = inherited_environment() | prefect_environment | {"PREFECT_WORKER_QUERY_SECONDS": "1"}
    command = [sys.executable, "-m", "deployments.apply", str(PROJECT)]
    done = subprocess.run(command, env=variables, cwd=PROJECT, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout + done.stderr
    return variables


@pytest.fixture
def resting(applied: dict[str, str], client: SyncPrefectClient) -> Iterator[None]:
    """Pause all schedules, so that scheduled runs do not occupy the test's worker."""
    found = [one["id"] for one in client.request("POST", "/deployments/filter", json={}).json() if one["schedules"]]
    for deployment in found:
        client.request("POST", f"/deployments/{deployment}/pause_deployment")
    yield
    for deployment in found:
        client.request("POST", f"/deployments/{deployment}/resume_deployment")


def state_type(client: SyncPrefectClient, run: Any) -> StateType | None:
    state = client.read_flow_run(run).state
    return state.type if state else None


def launched(project: Path, *module: str) -> list[str | Path]:
    """Build the command that runs a module of a checkout, as `tiering.launch.command_of` does for its own."""
    return [sys.executable, "-P", project / "tiering" / "launch.py", *module]


@dataclass
class WorkerProcesses:
    """A worker, its log and, for most tests, a fork server."""

    variables: dict[str, str]
    directory: Path
    client: SyncPrefectClient

    @property
    def log(self) -> str:
        return (self.directory / "worker.log").read_text()

    @contextmanager
    def start(self, name: str, *module: str, project: Path = PROJECT) -> Iterator[ProcessIdentity]:
        process = spawn(
            ServerCommand(name, launched(project, *module), self.directory / f"{name}.log", self.variables, project)
        )
        try:
            yield process
        finally:
            stop_process(process, signal.SIGTERM, 15.0)

    def worker(self) -> Any:
        return self.start("worker", "prefect", "worker", "start", "--pool", "local", "--type", "process")

    def fork_server(self, project: Path = PROJECT) -> Any:
        home = self.variables["PREFECT_HOME"]
        return self.start(
            "resident", "deployments.resident", "--home", home, "--logs", str(self.directory), project=project
        )

    def submit(self, **parameters: Any) -> UUID:
        deployment = self.client.request("GET", f"/deployments/name/{DEPLOYMENT}").json()
        given = deployment["parameters"] | {"at": NOW.isoformat(), "dataset": "market_bars"} | parameters
        answer = self.client.request(
            "POST", f"/deployments/{deployment['id']}/create_flow_run", json={"parameters": given}
        )
        return UUID(answer.json()["id"])

    def wait(self, run: UUID, *states: StateType) -> StateType:
        wait_until(lambda: state_type(self.client, run) in states, f"{run} to be {states}")
        found = state_type(self.client, run)
        assert found is not None
        return found


@pytest.fixture
def processes(
    applied: dict[str, str], resting: None, client: SyncPrefectClient, fresh_settings: Settings, tmp_path: Path
) -> WorkerProcesses:
    variables = applied | environment(fresh_settings) | PRELOAD_VARIABLES
    return WorkerProcesses(variables, tmp_path, client)


def forks_of(process: ProcessIdentity) -> list[ProcessIdentity]:
    return [found for found in find_descendants(process.pid) if is_running(found)]
