"""Flow runs as forks of the fork server: how a worker starts them, and how they end when any process dies."""

from __future__ import annotations

import json
import os
import select
import shutil
import signal
import socket
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from datetime import UTC, datetime, timedelta
from pathlib import Path
from uuid import UUID

import psutil
import pytest
from prefect.client.orchestration import SyncPrefectClient
from prefect.client.schemas.objects import StateType
from prefect.states import Cancelling, Crashed

from deployments.runtime.engine import SLOW_START, SOCKET, connect, has_fork_server, open_pidfd, warn_slow_start_once
from deployments.runtime.forks import listen
from deployments.runtime.lateness import skip_if_superseded
from tests.flows.workers import (
    DEPLOYMENT,
    ENDS,
    WorkerProcesses,
    forked_runs,
    forked_worker,
    forks_of,
    launched,
    run_fork_server,
    state_type,
)
from tests.support.setups.flow_runs import PROJECT, environment
from tests.support.setups.table_dataset import InstalledTable, days_ago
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


@contextmanager
def blocked(world: InstalledTable) -> Iterator[None]:
    """Block any run on market bars with a table lock, for the duration of the `with` block."""
    with world.stores.hot.transaction("hold up", "bars") as connection, connection.cursor() as cursor:
        cursor.execute("LOCK TABLE hot.market_bars IN ACCESS EXCLUSIVE MODE")
        yield


@pytest.mark.slow
def test_runs_complete_cancel_and_crash_without_leaving_processes(
    world: InstalledTable, processes: WorkerProcesses, fork_server: ProcessIdentity
) -> None:
    """Several scenarios in one test, because a worker takes seconds to start."""
    world.insert_day(days_ago(30))
    with processes.worker():
        assert processes.wait(processes.submit(), *ENDS) is StateType.COMPLETED
        worker = forked_worker(fork_server)
        starts_without_fork_server(processes)
        wait_until(lambda: not forked_runs(fork_server, worker), "the end of the completed run's process")
        with blocked(world):
            ends_when_cancelled(processes, fork_server, worker)
            for victim in ("run", "keeper", "worker"):
                leaves_nothing(processes, fork_server, worker, victim)


def starts_without_fork_server(processes: WorkerProcesses) -> None:
    """A run that finds no fork server starts as a plain process, and the worker's log has a warning."""
    socket_file = Path(processes.variables["PREFECT_HOME"], SOCKET)
    hidden = socket_file.rename(socket_file.with_suffix(".hidden"))
    try:
        assert processes.wait(processes.submit(dry_run=True), *ENDS) is StateType.COMPLETED
    finally:
        hidden.rename(socket_file)
    assert processes.log.count(SLOW_START.split(",")[0]) == 1


def ends_when_cancelled(processes: WorkerProcesses, fork_server: ProcessIdentity, worker: ProcessIdentity) -> None:
    run = processes.submit()
    processes.wait(run, StateType.RUNNING)
    assert len(forked_runs(fork_server, worker)) == 2, "a keeper and its run"
    processes.client.set_flow_run_state(run, Cancelling())
    processes.wait(run, StateType.CANCELLED)
    wait_until(lambda: not forked_runs(fork_server, worker), "the end of the cancelled run's process")


def leaves_nothing(
    processes: WorkerProcesses, fork_server: ProcessIdentity, worker: ProcessIdentity, victim: str
) -> None:
    """Whichever process is killed, none of the run's processes survives, and a live worker marks it as Crashed."""
    run = processes.submit()
    processes.wait(run, StateType.RUNNING)
    keeper, child = forked_runs(fork_server, worker)
    os.kill({"worker": worker, "run": child, "keeper": keeper}[victim].pid, signal.SIGKILL)
    wait_until(lambda: not is_running(keeper) and not is_running(child), "the end of both processes")
    if victim == "worker":  # marked by the missing heartbeat, or at the next `make up`
        processes.client.set_flow_run_state(run, Crashed(), force=True)
    processes.wait(run, StateType.CRASHED)


def test_a_slow_start_is_reported_once_for_each_worker(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    for _ in range(2):
        warn_slow_start_once(str(tmp_path))
    assert capsys.readouterr().err == f"{SLOW_START}\n"


@pytest.mark.slow
def test_container_entry_point_supervises_workers_and_fork_server(
    world: InstalledTable, processes: WorkerProcesses
) -> None:
    """It restarts what is killed, and leaves no process behind after SIGTERM."""
    world.insert_day(days_ago(30))
    with processes.container("--limit", "1") as program:
        keeps_a_place_for_backups(world, processes, program)
        family = find_descendants(program.pid)  # the forks of a killed fork server leave the tree
        restarts_the_fork_server(processes, program)
        family += find_descendants(program.pid)
        os.kill(program.pid, signal.SIGTERM)
        wait_until(lambda: not any(map(is_running, [program, *family])), "the end of all")
    assert SLOW_START.split(",")[0] not in processes.log


def restarts_the_fork_server(processes: WorkerProcesses, program: ProcessIdentity) -> None:
    first = fork_server_of(program)
    assert first
    os.kill(first, signal.SIGKILL)
    wait_until(lambda: not psutil.pid_exists(first), "its end")
    wait_until(lambda: answers(processes.variables["PREFECT_HOME"]), "another fork server")
    assert processes.wait(processes.submit(dry_run=True), *ENDS) is StateType.COMPLETED


def keeps_a_place_for_backups(world: InstalledTable, processes: WorkerProcesses, program: ProcessIdentity) -> None:
    """A blocked move takes the only place. The second worker runs a backup flow, also after it was killed."""
    client = processes.client
    retention = client.read_deployment_by_name("backup-retention/all").id

    def second_worker() -> ProcessIdentity | None:
        children = psutil.Process(program.pid).children()
        pids = [child.pid for child in children if child.status() != "zombie" and "--work-queue" in child.cmdline()]
        return next((process for process in find_descendants(program.pid) if process.pid in pids), None)

    with blocked(world):
        move = processes.submit()
        processes.wait(move, StateType.RUNNING)
        os.kill(wait_until(second_worker, "the second worker").pid, signal.SIGKILL)
        backup = client.create_flow_run_from_deployment(retention, parameters={"dry_run": True}).id
        assert processes.wait(backup, *ENDS) is StateType.COMPLETED
        assert state_type(client, move) is StateType.RUNNING
    assert processes.wait(move, *ENDS) is StateType.COMPLETED


def answers(home: str) -> bool:
    with socket.socket(socket.AF_UNIX, socket.SOCK_STREAM) as connection:
        return connect(connection, home)


def fork_server_of(program: ProcessIdentity) -> int:
    """Return the fork server's pid, or 0."""
    children = psutil.Process(program.pid).children()
    return next((child.pid for child in children if "deployments.resident" in child.cmdline()), 0)


@pytest.mark.slow
def test_without_the_fork_server_runs_are_plain_processes(world: InstalledTable, processes: WorkerProcesses) -> None:
    """A run does not connect to the fork server's socket, and dies with its worker."""
    world.insert_day(days_ago(30))
    processes.variables["TIERING_FORK_SERVER"] = "false"
    with listen(processes.directory) as unasked, processes.container("--pool", "local") as program, blocked(world):
        run = processes.submit()
        processes.wait(run, StateType.RUNNING)
        assert not fork_server_of(program)
        assert not select.select([unasked], [], [], 0)[0]
        worker, plain = forks_of(program)
        os.kill(worker.pid, signal.SIGKILL)
        wait_until(lambda: not is_running(plain), "the run to end with its worker")
        processes.client.set_flow_run_state(run, Crashed(), force=True)
    assert SLOW_START.split(",")[0] not in processes.log


@pytest.mark.slow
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


@pytest.mark.skipif(sys.platform != "linux", reason="the fork server needs pidfds, which only Linux has")
def test_a_python_without_pidfd_open_sees_a_process_exit(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delattr(os, "pidfd_open", raising=False)
    assert has_fork_server()
    with subprocess.Popen(["cat"], stdin=subprocess.PIPE) as child, open(open_pidfd(child.pid), "rb", 0) as pidfd:
        assert select.select([pidfd], [], [], 0)[0] == []
        child.stdin.close()
        assert select.select([pidfd], [], [])[0] == [pidfd]
    with pytest.raises(ProcessLookupError):
        open_pidfd(child.pid)


def test_non_boolean_fork_server_setting_is_refused(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("TIERING_FORK_SERVER", "flase")
    with pytest.raises(SystemExit, match="TIERING_FORK_SERVER='flase'.*true or false"):
        has_fork_server()


@pytest.mark.slow
def test_changed_code_is_reloaded_and_broken_code_is_reported(
    world: InstalledTable, processes: WorkerProcesses, tmp_path: Path
) -> None:
    """After a code change the fork server restarts without losing the request; a run reports an import error."""
    project = tmp_path / "project"
    for package in ("tiering", "tasks", "flows", "deployments"):
        shutil.copytree(PROJECT / package, project / package)  # including the caches, to avoid recompiling
    processes.leave_shared_fork_server()
    with run_fork_server(processes.variables, project, checkout=project):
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


@pytest.mark.slow
def test_only_the_newest_late_run_executes(applied: None, client: SyncPrefectClient) -> None:
    definition = client.request("GET", f"/deployments/name/{DEPLOYMENT}").json()
    deployment = definition["id"]
    tomorrow = datetime.now(UTC) + timedelta(days=1)
    client.request(
        "POST", f"/deployments/{deployment}/schedule", json={"start_time": tomorrow.isoformat(), "min_runs": 4}
    )
    body = {"flow_runs": {"deployment_id": {"any_": [deployment]}, "tags": {"all_": ["auto-scheduled"]}}}
    runs = client.request("POST", "/flow_runs/filter", json=body | {"sort": "EXPECTED_START_TIME_ASC"}).json()
    last = datetime.fromisoformat(runs[2]["expected_start_time"])
    now = last + timedelta(minutes=5)  # as if the machine had slept until then
    first, second, third, *later = [UUID(run["id"]) for run in runs]
    assert skip_if_superseded(client, client.read_flow_run(first), definition, now)
    assert not skip_if_superseded(client, client.read_flow_run(third), definition, now)
    names = {run: json.loads(client.read_flow_run(run).model_dump_json())["state"]["name"] for run in (first, second)}
    assert set(names.values()) == {"Skipped"}
    assert client.read_flow_run(third).state_type is StateType.SCHEDULED
    assert all(client.read_flow_run(run).state_type is StateType.SCHEDULED for run in later)
    message = client.read_flow_run(first).state.message  # type: ignore[union-attr]
    assert f"{last.astimezone(UTC):%F %H:%M}Z" in str(message)
    due_at = datetime.fromisoformat(runs[1]["expected_start_time"])
    assert client.read_flow_run(second).name == f"{DEPLOYMENT} {due_at:%F %H:%M}Z: overdue, skipped"
