"""The containers' entry points and probes, as plain processes: when they are ready, and what a stop leaves."""

from __future__ import annotations

import os
import signal
from contextlib import closing
from datetime import UTC, datetime
from pathlib import Path

import pytest
from prefect.client.schemas.objects import StateType

from deployments.runs import WORKER_LABEL, read_runs
from deployments.runtime.abandoned import REPEAT_DELAY
from deployments.runtime.health import NOT_READY
from tests.flows.workers import WorkerProcesses, launched, running, state_type
from tests.support.setups.flow_runs import PROJECT, environment
from tests.support.setups.table_dataset import InstalledTable, days_ago
from tests.support.wait import run_program, wait_until
from tiering.config.prefect_api import PrefectServer
from tiering.embedded.ports import choose_port
from tiering.embedded.processes import ServerCommand, inherited_environment, is_running
from tiering.settings import Settings

pytestmark = pytest.mark.slow


def probe(subject: str, directory: Path, variables: dict[str, str]) -> str:
    """Return why the container is not ready, or ""."""
    done = run_program(launched(PROJECT, "deployments.health", subject), directory, variables)
    assert done.returncode == (NOT_READY if done.stderr else 0), done.stderr
    return done.stderr


def test_a_worker_is_ready_only_if_it_can_work_and_ends_its_runs_when_stopped(
    world: InstalledTable, processes: WorkerProcesses
) -> None:
    def probe_worker(**changes: str) -> str:
        return probe("worker", processes.project, processes.variables | changes)

    world.insert_day(days_ago(30))
    processes.leave_shared_fork_server()
    assert "is waiting for Prefect" in probe_worker()
    with (
        processes.container("--limit", "1", "--check-settings") as program,
        world.stores.hot.transaction("hold up", "bars") as connection,
    ):
        connection.cursor().execute("LOCK TABLE hot.market_bars IN ACCESS EXCLUSIVE MODE")
        run = processes.submit()
        processes.wait(run, StateType.RUNNING)
        assert "mistyped.yaml" in probe_worker(TIERING_POLICIES="mistyped.yaml")
        assert "no-such-bucket" in probe_worker(TIERING_LAKE_BUCKET="no-such-bucket")
        assert "no_such_database" in probe_worker(
            TIERING_HOT_PG_URL=f"{processes.variables['TIERING_HOT_PG_URL'].rpartition('/')[0]}/no_such_database"
        )
        assert probe_worker() == ""

        os.kill(program.pid, signal.SIGTERM)
        wait_until(lambda: not is_running(program), "the worker to exit")
    assert state_type(processes.client, run) is StateType.CRASHED
    assert processes.client.read_flow_run(run).state.message == "The worker exited before the run finished."


def test_a_stopped_workers_scheduled_backup_is_repeated_after_the_rollout(
    processes: WorkerProcesses, prefect_environment: dict[str, str]
) -> None:
    with closing(PrefectServer(prefect_environment)) as server:
        backup = server.request("GET", "/deployments/name/backup/lake-full")
        server.request("POST", f"/deployments/{backup['id']}/schedule", {"min_runs": 1, "max_runs": 1})
        lost = f"/flow_runs/{read_runs(server, [backup], ['SCHEDULED'])[0]['id']}"
        server.request("PATCH", f"{lost}/labels", {WORKER_LABEL: "stopped"})
        server.request("POST", f"{lost}/set_state", {"state": {"type": "PENDING"}, "force": True})

        stopped_at = datetime.now(UTC)
        command = launched(PROJECT, "deployments.runtime.abandoned", "stopped")
        assert run_program(command, processes.project, processes.variables).returncode == 0
        assert server.request("GET", lost)["state_type"] == "CRASHED"
        [repeat] = [run for run in read_runs(server, [backup], ["SCHEDULED"]) if not run["auto_scheduled"]]
        server.request("DELETE", f"/flow_runs/{repeat['id']}")  # the other tests' workers must not take it
    assert stopped_at <= datetime.fromisoformat(repeat["expected_start_time"]) - REPEAT_DELAY <= datetime.now(UTC)


def test_a_worker_without_its_policy_exits_before_it_polls(processes: WorkerProcesses) -> None:
    processes.leave_shared_fork_server()
    command = launched(PROJECT, "deployments.worker", "--check-settings")
    done = run_program(command, processes.project, processes.variables | {"TIERING_POLICIES": "mistyped.yaml"})
    assert (done.returncode, "mistyped.yaml" in done.stderr) == (NOT_READY, True)


def test_a_worker_waits_for_the_prefect_server(processes: WorkerProcesses) -> None:
    processes.variables["PREFECT_API_URL"] = f"http://127.0.0.1:{choose_port(set())}/api"
    with processes.container() as program:
        wait_until(lambda: "waiting for Prefect at" in processes.log or not is_running(program), "its first attempt")
        assert is_running(program), processes.log


def test_services_are_ready_only_while_each_of_them_works(
    world: InstalledTable, fresh_settings: Settings, tmp_path: Path
) -> None:
    variables = inherited_environment() | environment(fresh_settings) | {"PREFECT_HOME": str(tmp_path)}
    variables["TIERING_MONITOR_LISTEN"] = "nowhere"
    variables["TIERING_MONITOR_LOGIN"] = "me:secret"

    def container(*names: str) -> ServerCommand:
        arguments = launched(PROJECT, "deployments.resident", "--home", str(tmp_path), *names)
        return ServerCommand("services", arguments, tmp_path / "services.log", variables, tmp_path)

    with running(container("heartbeat")):
        wait_until(lambda: not probe("services", tmp_path, variables), "the services to be ready")
    assert "have not started" in probe("services", tmp_path, variables)
    with running(container("heartbeat", "monitor")):
        wait_until(lambda: "nowhere" in probe("services", tmp_path, variables), "the monitor's failure")
