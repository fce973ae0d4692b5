"""Run a deployment on a real worker, and approve it after Prefect would have renewed a concurrency lease twice."""

from __future__ import annotations

from contextlib import ExitStack
from pathlib import Path
from typing import Any

from prefect.client.orchestration import SyncPrefectClient, get_client
from prefect.client.schemas.objects import State

from tests.flows.workers import deploy, run_fork_server, run_worker, undeploy, worker_variables
from tests.support.setups.flow_runs import phrase_of, read_form, submit_form
from tests.support.wait import wait_until

LIMIT_OF_0_3 = {"concurrency_limit": 1, "concurrency_options": {"collision_strategy": "ENQUEUE"}}
# Prefect has no setting for it: a run renews its lease of 300 s after this share of it, here 3 s instead of 225 s.
SHORT_LEASE = """
from prefect.concurrency import _leases
_leases._RENEWAL_FRACTION = 0.01
"""


def approve_late(
    variables: dict[str, str], project: Path, directory: Path, name: str, parameters: dict[str, Any]
) -> State[Any]:
    """Upgrade a deployment that has the limit of 0.3.0, run it, approve it late, and return the run's final state.

    The clock is a second run, which starts later and has that limit again. Prefect kills it when the renewal of its
    lease has failed three times. `variables` name the Prefect server; the worker also gets this process's settings.
    """
    (directory / "sitecustomize.py").write_text(SHORT_LEASE)
    environment = worker_variables(variables, directory)
    with get_client(sync_client=True) as client, ExitStack() as until_end:
        until_end.callback(undeploy, variables)
        deploy(variables, project)
        deployment = client.read_deployment_by_name(name).id
        client.request("PATCH", f"/deployments/{deployment}", json=LIMIT_OF_0_3)
        deploy(variables, project)
        assert client.read_deployment(deployment).global_concurrency_limit is None

        until_end.enter_context(run_fork_server(environment | {"PYTHONPATH": str(directory)}, project))
        until_end.enter_context(run_worker(environment, project, directory / "worker.log"))
        run = client.create_flow_run_from_deployment(deployment, parameters=parameters).id
        form = read_form(run)
        client.request("PATCH", f"/deployments/{deployment}", json=LIMIT_OF_0_3)
        clock = client.create_flow_run_from_deployment(deployment, parameters=parameters).id
        read_form(clock)
        for paused_run in (run, clock):
            _revoke_lease(client, paused_run)
        wait_until(lambda: _has_lost_its_lease(client, clock), "Prefect to kill the run that has a limit")
        client.request("PATCH", f"/deployments/{deployment}", json={"concurrency_limit": None})
        assert read_form(run) == form
        submit_form(run, phrase_of(form))
        return wait_until(lambda: _final_state(client, run), "the approved run to end")


def _revoke_lease(client: SyncPrefectClient, run: Any) -> None:
    """Do what an owner's server before Prefect 3.9 does when a run pauses."""
    if lease_id := client.read_flow_run(run).state.state_details.deployment_concurrency_lease_id:
        client.release_concurrency_slots_with_lease(lease_id)


def _final_state(client: SyncPrefectClient, run: Any) -> State[Any] | None:
    state = client.read_flow_run(run).state
    return state if state and state.is_final() else None


def _has_lost_its_lease(client: SyncPrefectClient, run: Any) -> bool:
    if not (state := _final_state(client, run)):
        return False
    assert state.is_crashed(), state
    logs = client.request("POST", "/logs/filter", json={"logs": {"flow_run_id": {"any_": [str(run)]}}}).json()
    return any("lease renewal failed" in line["message"] for line in logs)
