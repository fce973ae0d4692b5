"""Let a flow that has work left queue another run of its Prefect deployment to continue that work."""

from __future__ import annotations

from datetime import UTC, datetime

from prefect import get_client, runtime, task

from .options import BOUNDED


def can_hand_over() -> bool:
    """Return whether the current flow run can queue a follow-up run to finish its work.

    That is possible if the run belongs to a deployment and has no parent flow.
    """
    return bool(runtime.deployment.id) and not runtime.flow_run.parent_flow_run_id


@task(name="continue backlog", **BOUNDED)
def continue_backlog() -> str:
    """Queue a run with the same parameters, unless one is waiting or the deployment is paused. Return a message."""
    with get_client(sync_client=True) as client:
        run = client.read_flow_run(runtime.flow_run.id)
        path_params = {"id": run.deployment_id}
        deployment = client.request("GET", "/deployments/{id}", path_params=path_params).json()
        schedules = deployment["schedules"]
        if deployment["paused"] or (schedules and not any(schedule["active"] for schedule in schedules)):
            return "no run follows while the deployment or its schedule is paused"
        # A run that is already waiting takes over. Otherwise each scheduled run would start a chain of its own.
        filters = {
            "deployment_id": {"any_": [deployment["id"]]},
            "state": {"type": {"any_": ["SCHEDULED"]}},
            "expected_start_time": {"before_": datetime.now(UTC).isoformat()},
        }
        waiting_runs = client.request("POST", "/flow_runs/filter", json={"flow_runs": filters}).json()
        if all(waiting["parameters"] != run.parameters for waiting in waiting_runs):
            body = {
                "state": {"type": "SCHEDULED", "message": f"Continues {run.name}."},
                "parameters": run.parameters,
                "job_variables": run.job_variables,
                "work_queue_name": run.work_queue_name,
            }
            client.request("POST", "/deployments/{id}/create_flow_run", path_params=path_params, json=body)
    return "that run is queued"
