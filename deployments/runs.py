"""Find, start and end flow runs of our deployments, on a server that other projects may use too."""

from __future__ import annotations

from collections.abc import Collection
from contextlib import closing

from prefect.settings import get_current_settings

from tiering.errors import SettingsError
from tiering.prefect_api import UNFINISHED, URL, VARIABLES, Entry, Server, read_mark


def current_server() -> Server:
    """Return the server that Prefect's own clients in this process use.

    Raises:
        SettingsError: there is none.
    """
    variables = get_current_settings().to_environment_variables(exclude_unset=True)
    if not variables.get(URL):
        raise SettingsError("read settings", URL, "not set", "Set it to the address of the Prefect server.")
    return Server({name: variables[name] for name in VARIABLES if variables.get(name)})


def read_runs(server: Server, deployments: Collection[Entry], types: Collection[str]) -> list[Entry]:
    """Read the runs of these deployments whose state has one of the types."""
    ids = [deployment["id"] for deployment in deployments]
    chosen = {"deployment_id": {"any_": ids}, "state": {"type": {"any_": list(types)}}}
    return server.read_all("flow_runs", flow_runs=chosen) if ids else []


def reconcile(server: Server, pool: str) -> int:
    """Mark our unfinished flow runs in a pool, and their subflows, as Crashed; return how many there were.

    Call it only while the pool has no worker, so that none of these runs can still be alive.
    """
    todo = [run for run in read_runs(server, server.read_ours(), UNFINISHED) if run["work_pool_name"] == pool]
    crashed = {"type": "CRASHED", "message": "The worker exited before the run finished; detected at startup."}
    count = 0
    while todo:
        for run in todo:
            server.request("POST", f"/flow_runs/{run['id']}/set_state", {"state": crashed, "force": True})
        count += len(todo)
        chosen = {"parent_flow_run_id": {"any_": [run["id"] for run in todo]}, "state": {"type": {"any_": UNFINISHED}}}
        # A child that has a deployment runs in a process of its own.
        todo = [run for run in server.read_all("flow_runs", flow_runs=chosen) if not run["deployment_id"]]
    return count


def start_run(name: str) -> bool:
    """Start a run of our deployment `flow/name`; return False if there is none, or if it is another project's."""
    with closing(current_server()) as server:
        found = server.find("/deployments/name", name)
        if found is None or not read_mark(found):
            return False
        server.request("POST", f"/deployments/{found['id']}/create_flow_run", {"state": {"type": "SCHEDULED"}})
    return True
