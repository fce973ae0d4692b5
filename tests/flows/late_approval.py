"""Run a deployment on a real worker, and approve it after Prefect would have renewed a concurrency lease twice."""

from __future__ import annotations

import signal
import subprocess
import sys
from pathlib import Path
from typing import Any

from prefect.client.orchestration import SyncPrefectClient, get_client
from prefect.client.schemas.objects import State

from tests.support.setups.flow_runs import PROJECT, phrase_of, read_form, submit_form
from tests.support.wait import wait_until
from tiering.embedded.processes import ServerCommand, inherited_environment, spawn, stop_process

QUEUE = "approvals"
LIMIT_OF_0_3 = {"concurrency_limit": 1, "concurrency_options": {"collision_strategy": "ENQUEUE"}}
# Prefect has no setting for it: a run renews its lease of 300 s after this share of it, here 3 s instead of 225 s.
SHORT_LEASE = """
import os
if "PREFECT__FLOW_RUN_ID" in os.environ:
    from prefect.concurrency import _leases
    _leases._RENEWAL_FRACTION = 0.01
"""


def approve_late(variables: dict[str, str], directory: Path, name: str, parameters: dict[str, Any]) -> State[Any]:
    """Upgrade a deployment that has the limit of 0.3.0, run it, approve it late, and return the run's final state.

    The clock is a second run, which starts later and has that limit again. Prefect kills it when the renewal of its
    lease has failed three times. `variables` name the Prefect server; the worker also gets this process's settings.
    """
    (directory / "sitecustomize.py").write_text(SHORT_LEASE)
    environment = inherited_environment() | variables | {"PYTHONPATH": str(directory), "TIERING_FORK_SERVER": "false"}
    with get_client(sync_client=True) as client:
        _deploy(variables)
        deployment = client.read_deployment_by_name(name).id
        client.request("PATCH", f"/deployments/{deployment}", json=LIMIT_OF_0_3)
        _deploy(variables)
        assert client.read_deployment(deployment).global_concurrency_limit is None

        def start() -> Any:
            return client.create_flow_run_from_deployment(deployment, parameters=parameters, work_queue_name=QUEUE).id

        run = start()
        command = [sys.executable, "-m", "prefect", "worker", "start", "--pool", "local", "--work-queue", QUEUE]
        environment["PREFECT_WORKER_QUERY_SECONDS"] = "1"
        worker = spawn(ServerCommand("prefect-worker", command, directory / "worker.log", environment, PROJECT))
        try:
            form = read_form(run)
            client.request("PATCH", f"/deployments/{deployment}", json=LIMIT_OF_0_3)
            clock = start()
            wait_until(lambda: _has_lost_its_lease(client, clock), "Prefect to kill the run that has a limit")
            client.request("PATCH", f"/deployments/{deployment}", json={"concurrency_limit": None})
            assert read_form(run) == form
            submit_form(run, phrase_of(form))
            return wait_until(lambda: _final_state(client, run), "the approved run to end")
        finally:
            stop_process(worker, signal.SIGTERM, 15.0)
            for deployed in client.request("POST", "/deployments/filter", json={}).json():
                client.request("DELETE", f"/deployments/{deployed['id']}")


def _deploy(variables: dict[str, str]) -> None:
    """Deploy the shipped policy, whatever the test's settings are."""
    environment = {name: value for name, value in inherited_environment().items() if not name.startswith("TIERING_")}
    command = [sys.executable, "-m", "deployments.apply", str(PROJECT)]
    done = subprocess.run(
        command, env=environment | variables, cwd=PROJECT, capture_output=True, text=True, check=False
    )
    assert done.returncode == 0, done.stdout + done.stderr


def _final_state(client: SyncPrefectClient, run: Any) -> State[Any] | None:
    state = client.read_flow_run(run).state
    return state if state and state.is_final() else None


def _has_lost_its_lease(client: SyncPrefectClient, run: Any) -> bool:
    if not (state := _final_state(client, run)):
        return False
    assert state.is_crashed(), state
    logs = client.request("POST", "/logs/filter", json={"logs": {"flow_run_id": {"any_": [str(run)]}}}).json()
    return any("lease renewal failed" in line["message"] for line in logs)
