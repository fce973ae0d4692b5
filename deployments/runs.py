"""Find, start and end the flow runs of Tiering's deployments, on a Prefect server that other projects may share."""

from __future__ import annotations

from collections.abc import Collection
from contextlib import closing
from datetime import datetime

from tiering.config.prefect_api import UNFINISHED, URL, VARIABLES, Entry, PrefectServer, read_mark
from tiering.errors import SettingsError

RETRY = "AwaitingRetry"
WORKER_LABEL = "prefect.worker.name"
REPEATED_FLOWS = ("flows.backup.backup", "flows.verification.test_restore")
IS_UNFINISHED = {"state": {"type": {"any_": UNFINISHED}}}
IS_OPEN_TASK = {"state": {"type": {"any_": [*UNFINISHED, "SCHEDULED"]}}}
"""A filter for unfinished task runs. It includes SCHEDULED, the state of a task run that awaits a retry."""


def current_server() -> PrefectServer:
    """Return the server that Prefect's own clients in this process use.

    Raises:
        SettingsError: there is none.
    """
    # Not at the top: importing Prefect takes seconds, and a stopping container has few left to end its runs.
    from prefect.settings import get_current_settings

    variables = get_current_settings().to_environment_variables(exclude_unset=True)
    if not variables.get(URL):
        raise SettingsError(
            "read settings", URL, "this variable is not set", "Set it to the address of the Prefect server."
        )
    return PrefectServer({name: variables[name] for name in VARIABLES if variables.get(name)})


def read_runs(server: PrefectServer, deployments: Collection[Entry], types: Collection[str]) -> list[Entry]:
    """Read the runs of these deployments whose state has one of the types."""
    ids = [deployment["id"] for deployment in deployments]
    filters = {"deployment_id": {"any_": ids}, "state": {"type": {"any_": list(types)}}}
    return server.read_all("flow_runs", flow_runs=filters) if ids else []


def reconcile(server: PrefectServer, pool: str) -> int:
    """Mark Tiering's unfinished flow runs in a work pool as Crashed, and return how many were marked.

    The concurrency slots of the pool's deployments are freed too.

    Call it only while the pool has no worker, so that none of these runs can still be alive.
    """
    deployments = server.read_own_deployments()
    runs = [run for run in read_runs(server, deployments, [*UNFINISHED, "PAUSED"]) if run["work_pool_name"] == pool]
    count = _end_abandoned(server, deployments, runs)
    for deployment in find_leaked_slots(server, deployments):
        if deployment["work_pool_name"] == pool:
            free_slots(server, deployment)
    return count


def reconcile_worker(server: PrefectServer, worker: str, repeat_at: datetime | None = None) -> int:
    """Mark the unfinished flow runs of one dead worker as Crashed, and return their number.

    Its interrupted backups start again at `repeat_at`, or at once if that is None.
    """
    deployments = server.read_own_deployments()
    runs = read_runs(server, deployments, [*UNFINISHED, "PAUSED"])
    own_runs = [run for run in runs if run["labels"].get(WORKER_LABEL) == worker]
    return _end_abandoned(server, deployments, own_runs, repeat_at)


def _end_abandoned(
    server: PrefectServer, deployments: Collection[Entry], runs: list[Entry], repeat_at: datetime | None = None
) -> int:
    """Mark the flow runs of dead workers as Crashed, and return how many were marked.

    Interrupted backups and test restores are started again, because their next scheduled run may be days away.
    """
    # A paused run waits in its process, so nothing would act on its approval. A suspended one gets a new process.
    runs = [run for run in runs if not run["state"]["state_details"].get("pause_reschedule")]
    count = mark_crashed(server, runs, "The worker exited before the run finished.")
    backup_ids = {entry["id"] for entry in deployments if entry["entrypoint"] in REPEATED_FLOWS and not entry["paused"]}
    for run in runs:
        # The new run is not `auto_scheduled`, so a backup that kills its worker is repeated only once.
        if run["deployment_id"] in backup_ids and run["auto_scheduled"] and run["state_type"] != "CANCELLING":
            state: Entry = {"type": "SCHEDULED", "message": f"Repeats {run['name']}, whose worker exited."}
            if repeat_at:
                state["state_details"] = {"scheduled_time": repeat_at.isoformat()}
            path = f"/deployments/{run['deployment_id']}/create_flow_run"
            server.request("POST", path, {"state": state, "parameters": run["parameters"]})
    return count


def mark_crashed(server: PrefectServer, runs: list[Entry], message: str) -> int:
    """Mark flow runs, and their unfinished subflows and tasks, as Crashed. Return the number of flow runs.

    This frees their concurrency slots.
    """
    for run in runs:
        _set_crashed(server, f"/flow_runs/{run['id']}", message)
    return len(runs) + crash_children(server, runs, message)


def crash_children(server: PrefectServer, runs: list[Entry], message: str) -> int:
    """Mark the unfinished subflows and task runs of dead flow runs as Crashed; return the number of subflows."""
    if not runs:
        return 0
    ids = {"any_": [run["id"] for run in runs]}
    subflows = server.read_all("flow_runs", flow_runs={"parent_flow_run_id": ids, **IS_UNFINISHED})
    # A child that has a deployment runs in a process of its own.
    count = mark_crashed(server, [run for run in subflows if not run["deployment_id"]], message)
    for task_run in server.read_all("task_runs", task_runs={"flow_run_id": ids, **IS_OPEN_TASK}):
        _set_crashed(server, f"/task_runs/{task_run['id']}", message)
    return count


def find_crashed_with_open_tasks(server: PrefectServer, deployments: Collection[Entry]) -> list[Entry]:
    """Find crashed flow runs that still have unfinished task runs.

    Prefect ends task runs by itself only when their flow run is cancelled.
    """
    ids = [deployment["id"] for deployment in deployments]
    filters = {"deployment_id": {"any_": ids}, "state": {"type": {"any_": ["CRASHED"]}}}
    return server.read_all("flow_runs", flow_runs=filters, task_runs=IS_OPEN_TASK) if ids else []


def _set_crashed(server: PrefectServer, path: str, message: str) -> None:
    server.request("POST", f"{path}/set_state", {"state": {"type": "CRASHED", "message": message}, "force": True})


def find_leaked_slots(server: PrefectServer, deployments: Collection[Entry]) -> list[Entry]:
    """Return the deployments that have an occupied concurrency slot but no run in progress.

    Slots leak because the Prefect server keeps the slot count in its database, but the slot's lease only in memory.
    After a server restart, deleting a run therefore no longer frees its slot.
    """
    with_slots = [entry for entry in deployments if (entry["global_concurrency_limit"] or {}).get("active_slots")]
    # A run that waits for a retry is Scheduled, and keeps its slot.
    runs = read_runs(server, with_slots, [*UNFINISHED, "SCHEDULED"])
    busy_ids = {run["deployment_id"] for run in runs if run["state_type"] in UNFINISHED or run["state_name"] == RETRY}
    return [deployment for deployment in with_slots if deployment["id"] not in busy_ids]


def free_slots(server: PrefectServer, deployment: Entry) -> None:
    """Reset the count of a deployment's concurrency limit."""
    limit_id = deployment["global_concurrency_limit"]["id"]
    server.request("PATCH", f"/v2/concurrency_limits/{limit_id}", {"active_slots": 0})


def start_run(name: str, **parameters: object) -> bool:
    """Start a run of the deployment `name`, given as `flow/deployment`, and return whether a run was started.

    Return False if the deployment does not exist, or belongs to another project.
    """
    with closing(current_server()) as server:
        deployment = server.find("/deployments/name", name)
        if deployment is None or not read_mark(deployment):
            return False
        run = {"state": {"type": "SCHEDULED"}, "parameters": parameters}
        server.request("POST", f"/deployments/{deployment['id']}/create_flow_run", run)
    return True
