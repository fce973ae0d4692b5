"""Applied deployments, and a real worker and fork server to run them."""

from __future__ import annotations

import signal
import sys
import zoneinfo
from collections.abc import Iterator
from contextlib import AbstractContextManager, closing, contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any
from uuid import UUID

import psutil
import pytest
from prefect.client.orchestration import SyncPrefectClient
from prefect.client.schemas.objects import StateType

from deployments import apply
from deployments.runtime.bringup import PRELOAD_VARIABLES
from deployments.runtime.engine import SOCKET, has_fork_server
from deployments.runtime.prefect_settings import CLIENT_TUNING, QUERY_SECONDS
from tests.support.setups.flow_runs import PROJECT
from tests.support.setups.installation import Installation
from tests.support.setups.table_dataset import NOW
from tests.support.wait import wait_until
from tiering.config.prefect_api import PrefectServer
from tiering.embedded.processes import (
    ProcessIdentity,
    ServerCommand,
    find_descendants,
    inherited_environment,
    is_running,
    spawn,
    stop_process,
)

DEPLOYMENT = "hot-to-warm/market-data"
ENDS = (StateType.COMPLETED, StateType.FAILED, StateType.CRASHED)


POLICY = """\
market_data: {hot_to_warm: 7d, warm_to_cold: 2y, retention: 10y}
datasets:
  market_bars: {class: market_data, time_column: ts, key: [symbol, ts], unit: 1d, storage: {GLACIER_IR: 3y}}
backup_strategy:
  lake: {full: every 6h, retention: 30d}
regions: {primary: us-east-1, backups: [us-west-2], witness: eu-west-1}
"""
"""It has the few shipped deployments that the tests run. Their runs get the shipped policy."""


def deploy(variables: dict[str, str], project: Path) -> int:
    """Deploy a project from this process, whatever the test's settings are; return how many deployments changed."""
    with Installation(project).entered(), closing(PrefectServer(variables)) as server:
        try:
            changes = apply.deploy(server).changes
        finally:
            zoneinfo.reset_tzpath()  # a deploy empties it for its process
    return sum(change.kind == "deployment" and change.action not in ("unchanged", "left") for change in changes)


def undeploy(variables: dict[str, str]) -> None:
    """Leave the server to the next project."""
    with closing(PrefectServer(variables)) as server:
        for kind in ("automations", "deployments"):
            for entry in server.read_all(kind):
                server.request("DELETE", f"/{kind}/{entry['id']}")


def worker_variables(client_variables: dict[str, str], home: Path) -> dict[str, str]:
    """Build the environment of a worker or a fork server. `home` has the socket that connects the two."""
    own = {"PREFECT_HOME": str(home), QUERY_SECONDS: "1"}
    return inherited_environment() | client_variables | CLIENT_TUNING | PRELOAD_VARIABLES | own


def state_type(client: SyncPrefectClient, run: Any) -> StateType | None:
    state = client.read_flow_run(run).state
    return state.type if state else None


def launched(project: Path, *module: str) -> list[str | Path]:
    """Build the command that runs a module of a checkout, as `tiering.launch.command_of` does for its own."""
    return [sys.executable, "-P", project / "tiering" / "launch.py", *module]


@contextmanager
def running(command: ServerCommand) -> Iterator[ProcessIdentity]:
    process = spawn(command)
    try:
        yield process
    finally:
        stop_process(process, signal.SIGTERM, 15.0)


@contextmanager
def run_fork_server(variables: dict[str, str], project: Path, checkout: Path = PROJECT) -> Iterator[ProcessIdentity]:
    """Run a fork server for the workers and runs in a project's directory."""
    if not has_fork_server():
        pytest.skip("the fork server needs pidfds, which only Linux has")
    home = Path(variables["PREFECT_HOME"])
    arguments = launched(checkout, "deployments.resident", "--home", str(home))
    with running(ServerCommand("resident", arguments, home / "resident.log", variables, project)) as process:
        wait_until((home / SOCKET).exists, "the fork server's socket")
        yield process


@contextmanager
def run_worker(variables: dict[str, str], project: Path, log: Path) -> Iterator[None]:
    """Run a worker as `tiering up` does: as a fork of the fork server."""
    arguments = launched(PROJECT, "deployments.engine", "worker", "start", "--pool", "local", "--type", "process")
    with running(ServerCommand("worker", arguments, log, variables, project)):
        yield


@dataclass
class WorkerProcesses:
    """Starts a test's workers in `project`, and submits runs to them. Logs go to the test's own `directory`."""

    variables: dict[str, str]
    project: Path
    directory: Path
    client: SyncPrefectClient

    @property
    def log(self) -> str:
        return (self.directory / "worker.log").read_text()

    def leave_shared_fork_server(self) -> None:
        self.variables["PREFECT_HOME"] = str(self.directory)

    def worker(self) -> AbstractContextManager[None]:
        return run_worker(self.variables, self.project, self.directory / "worker.log")

    def container(self, *options: str) -> AbstractContextManager[ProcessIdentity]:
        """Run a container's entry point, which has its own fork server."""
        self.leave_shared_fork_server()
        arguments = launched(PROJECT, "deployments.worker", *options)
        return running(ServerCommand("worker", arguments, self.directory / "worker.log", self.variables, self.project))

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


def forks_of(process: ProcessIdentity) -> list[ProcessIdentity]:
    return [found for found in find_descendants(process.pid) if is_running(found)]


def forked_worker(fork_server: ProcessIdentity) -> ProcessIdentity:
    """Return the worker among the forks of a fork server: the child of its oldest keeper."""
    keeper = min(psutil.Process(fork_server.pid).children(), key=psutil.Process.create_time)
    return find_descendants(keeper.pid)[0]


def forked_runs(fork_server: ProcessIdentity, worker: ProcessIdentity) -> list[ProcessIdentity]:
    """List the keepers and processes of a worker's runs."""
    keeper = psutil.Process(worker.pid).ppid()
    forks = forks_of(fork_server)
    of_worker = find_descendants(keeper)
    return [process for process in forks if process.pid != keeper and process not in of_worker]
