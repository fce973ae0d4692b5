"""The deployments as operators use them: applied to a server, run by a worker, watched from the command line."""

from __future__ import annotations

import json
import subprocess
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from contextvars import copy_context
from typing import Any
from uuid import uuid4

import pytest
import yaml
from prefect.client.orchestration import SyncPrefectClient
from prefect.client.schemas.objects import FlowRun, State, StateType
from prefect.events import emit_event
from prefect.events.schemas.automations import AutomationCore
from prefect.states import Completed, Pending, Running

from tests.flows.workers import WorkerProcesses, launched, state_type
from tests.support.setups.flow_runs import PROJECT, refuse_unit, states
from tests.support.setups.table_dataset import NOW, InstalledTable, days_ago
from tests.support.wait import wait_until
from tiering.embedded.processes import ProcessIdentity

pytestmark = pytest.mark.slow


@pytest.fixture
def watch(
    processes: WorkerProcesses, fork_server: ProcessIdentity
) -> Iterator[Callable[..., subprocess.CompletedProcess[str]]]:
    """Start a worker whose flows find the test's databases; yields `prefect deployment run … --watch`."""

    def run(deployment: str, **parameters: Any) -> subprocess.CompletedProcess[str]:
        given = [word for item in parameters.items() for word in ("--param", "{}={}".format(*item))]
        words = ["deployment", "run", deployment, *given, "--watch", "--watch-interval", "1"]
        command = launched(PROJECT, "deployments.engine", *words)
        return subprocess.run(
            command, cwd=processes.project, env=processes.variables, capture_output=True, text=True, check=False
        )

    with processes.worker():
        yield run


def test_manual_run_reports_its_result_by_exit_code(
    world: InstalledTable, watch: Callable[..., subprocess.CompletedProcess[str]], client: SyncPrefectClient
) -> None:
    for days in (800, 0):
        world.insert_day(days_ago(days))
    done = watch("hot-to-warm/market-data", dataset="market_bars", at=NOW.isoformat())
    assert done.returncode == 0, done.stdout + done.stderr
    assert [state for _, _, state in states(world)] == ["COMMITTED"]

    refuse_unit(world, days_ago(800), "XX001")
    failed = watch("warm-to-cold/market-data", dataset="market_bars", at=NOW.isoformat())
    assert failed.returncode == 1, failed.stdout + failed.stderr
    (run,) = runs_of(client, "warm-to-cold/market-data")
    assert run.state
    assert run.state.message
    assert "refused by the test" in run.state.message


def test_a_deployment_of_one_class_never_runs_for_all(
    world: InstalledTable, watch: Callable[..., subprocess.CompletedProcess[str]], client: SyncPrefectClient
) -> None:
    found = client.request("GET", "/deployments/name/expire/market-data").json()
    path = f"/deployments/{found['id']}"
    for days in (3660, 0):
        world.insert_day(days_ago(days))  # market data past its retention

    def run(deployment: str, **parameters: Any) -> FlowRun:
        body = {"parameters": parameters | {"at": NOW.isoformat()}, "enforce_parameter_schema": False}  # as a schedule
        run_id = client.request("POST", f"{deployment}/create_flow_run", json=body).json()["id"]
        wait_until(lambda: (state := client.read_flow_run(run_id).state) and state.is_final(), "the run to end")
        return client.read_flow_run(run_id)

    try:
        client.request("PATCH", path, json={"parameters": found["parameters"] | {"dry_run": True}})
        nulls = run(path, data_class=None, dataset=None, dry_run=None)
        client.request("PATCH", path, json={"parameters": {"dry_run": True}})
        missing = run(path)
        client.request("PATCH", path, json={"job_variables": {"env": {}}})  # no mark, as after `prefect deploy`
        empty = run(path, data_class="")
    finally:
        client.request("PATCH", path, json={key: found[key] for key in ("parameters", "job_variables")})
    for ended in (nulls, missing, empty):
        assert ended.name.startswith("expire market_data pretending it is 2024-06-20 12:00Z (dry run): ")
        assert ended.parameters["data_class"] == "market_data"
    assert states(world) == []
    # Only market_bars is installed, so the runs have failed for the other datasets of the class, and say so plainly.
    logs = client.request("POST", "/logs/filter", json={"logs": {"flow_run_id": {"any_": [str(nulls.id)]}}}).text
    assert ("tiering install" in logs, "Traceback" in logs) == (True, False)
    archive = client.request("GET", "/deployments/name/archive/all").json()["id"]
    archived = run(f"/deployments/{archive}", data_class=None, dry_run=True)
    assert archived.name.startswith("archive everything pretending it is 2024-06-20 12:00Z (dry run): ")


def runs_of(client: SyncPrefectClient, deployment: str) -> list[FlowRun]:
    body = {"deployments": {"id": {"any_": [str(client.read_deployment_by_name(deployment).id)]}}}
    return [FlowRun.model_validate(run) for run in client.request("POST", "/flow_runs/filter", json=body).json()]


@contextmanager
def automated(client: SyncPrefectClient, name: str, seconds: int) -> Iterator[None]:
    """Shorten the time window of one of our automations."""
    document = yaml.safe_load((PROJECT / "deployments" / "automations.yaml").read_text())
    (entry,) = (one for one in document["automations"] if one["name"] == name)
    entry["name"] += f"-{uuid4()}"
    entry["trigger"]["within"] = seconds
    automation = AutomationCore.model_validate(entry)
    created = client.request("POST", "/automations/", json=json.loads(automation.model_dump_json())).json()
    try:
        yield
    finally:
        client.request("DELETE", f"/automations/{created['id']}")


def wait_for_state(client: SyncPrefectClient, run: Any, wanted: StateType, begin: Callable[[Any], object]) -> None:
    """Trigger an automation repeatedly until the run has the wanted state: the server may not have loaded it yet."""
    began_at = 0.0

    def is_so() -> bool:
        nonlocal began_at
        if state_type(client, run) is wanted:
            return True
        if time.monotonic() - began_at > 30:
            begin(run)
            began_at = time.monotonic()
        return False

    wait_until(is_so, f"the run to be {wanted}")


def test_a_run_without_heartbeat_is_crashed_and_a_finished_one_is_not(client: SyncPrefectClient) -> None:
    flow_id = client.create_flow_from_name("dies")
    dead, done = (begin_run(client, flow_id) for _ in range(2))
    with automated(client, "crash-runs-without-heartbeat", 10):
        beat(done)
        client.set_flow_run_state(done, Completed(name="Quarantined"), force=True)
        emit_event("prefect.flow-run.Quarantined", {"prefect.resource.id": f"prefect.flow-run.{done}"})
        wait_for_state(client, dead, StateType.CRASHED, beat)
        assert state_type(client, done) is StateType.COMPLETED


def test_run_that_dies_at_startup_is_rescheduled_or_crashed(applied: None, client: SyncPrefectClient) -> None:
    """The outcome depends on when its worker died; a healthy run is not affected."""
    deployment = client.read_deployment_by_name("hot-to-warm/market-data")
    lost, well, *silent = (client.create_flow_run_from_deployment(deployment.id).id for _ in range(4))

    def set_state(state: Callable[[], State[Any]]) -> Callable[[Any], object]:
        return lambda run: client.set_flow_run_state(run, state(), force=True)

    with automated(client, "start-abandoned-runs-again", 10):
        for run, state in ((lost, Pending), (well, Pending), (well, Running)):
            set_state(state)(run)
        wait_for_state(client, lost, StateType.SCHEDULED, set_state(Pending))
        assert state_type(client, well) is StateType.RUNNING
    flow = {"prefect.resource.id": f"prefect.flow.{deployment.flow_id}", "prefect.resource.name": "hot-to-warm"}
    of = [
        flow | {"prefect.resource.role": "flow"},
        {"prefect.resource.id": f"prefect.deployment.{deployment.id}", "prefect.resource.role": "deployment"},
    ]
    with automated(client, "crash-runs-that-never-beat", 10), beating(well, of):
        for run in silent:  # by the second one, the server has certainly loaded the automation
            set_state(Running)(well)
            wait_for_state(client, run, StateType.CRASHED, set_state(Running))
        assert state_type(client, well) is StateType.RUNNING
    for run in (lost, well, *silent):
        client.delete_flow_run(run)


def beat(run: Any, related: list[dict[str, str]] | None = None) -> None:
    emit_event("prefect.flow-run.heartbeat", {"prefect.resource.id": f"prefect.flow-run.{run}"}, related=related)


@contextmanager
def beating(run: Any, related: list[dict[str, str]]) -> Iterator[None]:
    """Send heartbeats for a run repeatedly: a single one could reach the server before the run's start."""
    ended = threading.Event()

    def go_on() -> None:
        while not ended.wait(1):
            beat(run, related)

    heart = threading.Thread(target=copy_context().run, args=[go_on])  # the context has the server's settings
    heart.start()
    try:
        yield
    finally:
        ended.set()
        heart.join()


def begin_run(client: SyncPrefectClient, flow_id: Any) -> Any:
    body = {"flow_id": str(flow_id), "state": {"type": "RUNNING", "name": "Running"}}
    run = client.request("POST", "/flow_runs/", json=body).json()["id"]
    client.set_flow_run_state(run, Running(), force=True)
    return run
