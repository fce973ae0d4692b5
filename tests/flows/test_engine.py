"""Flow runs as forks of the fork server: how a worker starts them, and how they end when any process dies."""

from __future__ import annotations

import json
import os
import select
import shutil
import signal
import socket
from collections.abc import Iterator
from contextlib import contextmanager
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any
from uuid import UUID

import psutil
import pytest
from prefect.client.orchestration import SyncPrefectClient
from prefect.client.schemas.objects import StateType
from prefect.states import Cancelling, Crashed

from deployments.runtime.engine import SLOW_START, SOCKET, connect, has_fork_server
from deployments.runtime.forks import listen
from deployments.runtime.lateness import skip_if_superseded
from tests.flows.workers import (
    ENDS,
    WorkerProcesses,
    applied,
    client,
    forks_of,
    launched,
    processes,
    resting,
    state_type,
)
from tests.support.setups.flow_runs import PROJECT, environment
from tests.support.setups.table_dataset import InstalledTable, days_ago
from tests.support.wait import wait_until
from tiering.embedded import Stack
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

pytestmark = pytest.mark.slow

__all__ = ["processes", "applied", "client", "resting"]


@contextmanager
def blocked(world: InstalledTable) -> Iterator[None]:
    """Block any run on market bars with a table lock, for the duration of the `with` block."""
    with world.stores.hot.transaction("hold up", "bars") as connection, connection.cursor() as cursor:
        cursor.execute("LOCK TABLE hot.market_bars IN ACCESS EXCLUSIVE MODE")
        yield


def test_runs_complete_cancel_and_crash_without_leaving_processes(
    world: InstalledTable, processes: WorkerProcesses
) -> None:
    """Several scenarios in one test, because each process takes seconds to start."""
    world.insert_day(days_ago(30))
    with processes.worker() as worker:
        starts_without_fork_server(processes)
        with processes.fork_server() as fork_server:
            assert processes.wait(processes.submit(), *ENDS) is StateType.COMPLETED
            with blocked(world):
                ends_when_cancelled(processes, fork_server)
                for victim in ("run", "keeper", "worker"):
                    leaves_nothing(processes, fork_server, worker, victim)


def starts_without_fork_server(processes: WorkerProcesses) -> None:
    """Without a fork server, runs start as plain processes, and the worker's log has one warning."""
    for _ in range(2):
        assert processes.wait(processes.submit(dry_run=True), *ENDS) is StateType.COMPLETED
    assert processes.log.count(SLOW_START.split(",")[0]) == 1


def ends_when_cancelled(processes: WorkerProcesses, fork_server: ProcessIdentity) -> None:
    run = processes.submit()
    processes.wait(run, StateType.RUNNING)
    assert len(forks_of(fork_server)) == 2, "a keeper and its run"
    processes.client.set_flow_run_state(run, Cancelling())
    processes.wait(run, StateType.CANCELLED)
    wait_until(lambda: not forks_of(fork_server), "the end of the cancelled run's process")


def leaves_nothing(
    processes: WorkerProcesses, fork_server: ProcessIdentity, worker: ProcessIdentity, victim: str
) -> None:
    """Whichever process is killed, none of the run's processes survives, and a live worker marks it as Crashed."""
    run = processes.submit()
    processes.wait(run, StateType.RUNNING)
    keeper, child = forks_of(fork_server)
    os.kill({"worker": worker, "run": child, "keeper": keeper}[victim].pid, signal.SIGKILL)
    wait_until(lambda: not forks_of(fork_server), "the end of both processes")
    if victim == "worker":  # marked by the missing heartbeat, or at the next `make up`
        processes.client.set_flow_run_state(run, Crashed(), force=True)
    processes.wait(run, StateType.CRASHED)


def test_container_entry_point_supervises_worker_and_fork_server(
    world: InstalledTable, processes: WorkerProcesses
) -> None:
    """It moves a unit, restarts a killed fork server, and leaves no process behind after SIGTERM."""
    world.insert_day(days_ago(30))
    with processes.start("worker", "deployments.worker") as program:
        assert processes.wait(processes.submit(), *ENDS) is StateType.COMPLETED
        first = fork_server_of(program)
        os.kill(first, signal.SIGKILL)
        wait_until(lambda: not psutil.pid_exists(first), "its end")
        wait_until(lambda: answers(processes.variables["PREFECT_HOME"]), "another fork server")
        assert processes.wait(processes.submit(dry_run=True), *ENDS) is StateType.COMPLETED
        family = find_descendants(program.pid)
        os.kill(program.pid, signal.SIGTERM)
        wait_until(lambda: not any(map(is_running, [program, *family])), "the end of all")
    assert SLOW_START.split(",")[0] not in processes.log


def test_container_keeps_a_place_for_backups(world: InstalledTable, processes: WorkerProcesses) -> None:
    """A blocked move takes the only place. The second worker runs a backup flow, also after it was killed."""
    world.insert_day(days_ago(30))
    client = processes.client
    retention = client.read_deployment_by_name("backup-retention/all").id

    def second_worker() -> ProcessIdentity | None:
        children = psutil.Process(program.pid).children()
        pids = [child.pid for child in children if child.status() != "zombie" and "--work-queue" in child.cmdline()]
        return next((process for process in find_descendants(program.pid) if process.pid in pids), None)

    with processes.start("worker", "deployments.worker", "--limit", "1") as program:
        with blocked(world):
            move = processes.submit()
            processes.wait(move, StateType.RUNNING)
            os.kill(wait_until(second_worker, "the second worker").pid, signal.SIGKILL)
            backup = client.create_flow_run_from_deployment(retention, parameters={"dry_run": True}).id
            assert processes.wait(backup, *ENDS) is StateType.COMPLETED
            assert state_type(client, move) is StateType.RUNNING
        assert processes.wait(move, *ENDS) is StateType.COMPLETED
        family = find_descendants(program.pid)
        os.kill(program.pid, signal.SIGTERM)
        wait_until(lambda: not any(map(is_running, [program, *family])), "the end of all")


def answers(home: str) -> bool:
    with socket.socket(socket.AF_UNIX, socket.SOCK_STREAM) as connection:
        return connect(connection, home)


def fork_server_of(program: ProcessIdentity) -> int:
    """Return the fork server's pid, or 0. Its forks come later in the process tree, but may have lower pids."""
    commands = {one.pid: psutil.Process(one.pid).cmdline() for one in forks_of(program)}
    return next((pid for pid, words in commands.items() if "deployments.resident" in words), 0)


def test_without_the_fork_server_runs_are_plain_processes(world: InstalledTable, processes: WorkerProcesses) -> None:
    """A run completes without connecting to the fork server's socket, and a run dies with its worker."""
    world.insert_day(days_ago(30))
    home = Path(processes.variables["PREFECT_HOME"])
    processes.variables["TIERING_FORK_SERVER"] = "false"
    with listen(home) as unasked, processes.start("worker", "deployments.worker", "--pool", "local") as program:
        with blocked(world):
            run = processes.submit()
            processes.wait(run, StateType.RUNNING)
            assert not fork_server_of(program)
            assert not select.select([unasked], [], [], 0)[0]
        assert processes.wait(run, *ENDS) is StateType.COMPLETED
        wait_until(lambda: len(forks_of(program)) == 1, "the end of the run's process")
        with blocked(world):
            run = processes.submit()
            processes.wait(run, StateType.RUNNING)
            worker, plain = forks_of(program)
            os.kill(worker.pid, signal.SIGKILL)
            wait_until(lambda: not is_running(plain), "the run to end with its worker")
        processes.client.set_flow_run_state(run, Crashed(), force=True)
    (home / SOCKET).unlink()
    assert SLOW_START.split(",")[0] not in processes.log


def test_without_the_fork_server_the_services_still_run(
    world: InstalledTable, fresh_settings: Settings, tmp_path: Path
) -> None:
    """They are restarted when they die, and exit with their supervisor."""
    variables = inherited_environment() | environment(fresh_settings) | {"TIERING_FORK_SERVER": "false"}
    arguments = launched(PROJECT, "deployments.resident", "heartbeat", "--home", str(tmp_path))
    log = tmp_path / "resident.log"
    fork_server = spawn(ServerCommand("resident", arguments, log, variables, tmp_path))
    try:
        (first,) = wait_until(lambda: forks_of(fork_server), "the process of the services")
        os.kill(first.pid, signal.SIGKILL)
        wait_until(lambda: "heartbeat: writing heartbeats to" in log.read_text(), "the heartbeat")
        (second,) = forks_of(fork_server)
        assert f"--services-of={fork_server.pid}" in psutil.Process(second.pid).cmdline()
        assert not (tmp_path / SOCKET).exists()
        os.kill(fork_server.pid, signal.SIGKILL)
        wait_until(lambda: not is_running(second), "the services to exit with their supervisor")
    finally:
        stop_process(fork_server, signal.SIGTERM, 15.0)


def test_non_boolean_fork_server_setting_is_refused(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("TIERING_FORK_SERVER", "flase")
    with pytest.raises(SystemExit, match="TIERING_FORK_SERVER='flase'.*true or false"):
        has_fork_server()


def test_changed_code_is_reloaded_and_broken_code_is_reported(
    applied: dict[str, str], world: InstalledTable, processes: WorkerProcesses, tmp_path: Path
) -> None:
    """After a code change the fork server restarts without losing the request; a run reports an import error."""
    project = tmp_path / "project"
    for package in ("tiering", "tasks", "flows", "deployments"):
        shutil.copytree(PROJECT / package, project / package)  # including the caches, to avoid recompiling
    with processes.fork_server(project):
        assert run_dry(processes, project) == 0
        flow = project / "flows" / "lifecycle.py"
        flow.write_text(flow.read_text() + "\nraise ImportError\n")
        assert run_dry(processes, project) == 1


def run_dry(processes: WorkerProcesses, project: Path) -> int:
    """Run a dry run as the worker would start it; return the exit code of the pool's command."""
    run = processes.submit(dry_run=True)
    variables = processes.variables | {"PREFECT__FLOW_RUN_ID": str(run)}
    command = ServerCommand(
        "run", launched(project, "deployments.engine"), processes.directory / "run.log", variables, project
    )
    process = spawn(command)
    return os.waitstatus_to_exitcode(os.waitpid(process.pid, 0)[1])


def test_only_the_newest_late_run_executes(applied: dict[str, str], client: SyncPrefectClient, stack: Stack) -> None:
    deployment = client.request("GET", "/deployments/name/hot-to-warm/social-data").json()["id"]
    body = {"flow_runs": {"deployment_id": {"any_": [deployment]}, "state": {"type": {"any_": ["SCHEDULED"]}}}}

    def scheduled() -> list[dict[str, Any]]:
        runs = client.request("POST", "/flow_runs/filter", json=body | {"sort": "EXPECTED_START_TIME_ASC"}).json()
        return [run for run in runs if run["auto_scheduled"]]

    wait_until(lambda: len(scheduled()) >= 3, "three scheduled runs")
    runs = scheduled()
    last = datetime.fromisoformat(runs[2]["expected_start_time"])
    now = last + timedelta(minutes=5)  # as if the machine had slept until then
    first, second, third, *later = [UUID(run["id"]) for run in runs]
    assert skip_if_superseded(first, now)
    assert not skip_if_superseded(third, now)
    names = {run: json.loads(client.read_flow_run(run).model_dump_json())["state"]["name"] for run in (first, second)}
    assert set(names.values()) == {"Skipped"}
    assert client.read_flow_run(third).state_type is StateType.SCHEDULED
    assert all(client.read_flow_run(run).state_type is StateType.SCHEDULED for run in later)
    message = client.read_flow_run(first).state.message  # type: ignore[union-attr]
    assert f"{last.astimezone(UTC):%F %H:%M}Z" in str(message)
    due_at = datetime.fromisoformat(runs[1]["expected_start_time"])
    assert client.read_flow_run(second).name == f"hot-to-warm/social-data {due_at:%F %H:%M}Z: overdue, skipped"
