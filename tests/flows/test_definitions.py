"""`deployments.apply` gives the same result as `prefect deploy --all`, and applies nothing twice."""

from __future__ import annotations

import subprocess
from collections.abc import Iterator
from typing import Any

import pytest
from prefect.client.orchestration import SyncPrefectClient, get_client

from deployments.runtime import backup_queue
from tests.deployments.shipped import DEPLOYMENTS
from tests.support.setups.flow_runs import PROJECT
from tiering.embedded.processes import inherited_environment
from tiering.launch import command_of

pytestmark = pytest.mark.slow

NAME = "hot-to-warm/market-data"
# Fields that are generated for each deployment, or that depend on other activity on the server.
VOLATILE = {"id", "created", "updated", "flow_id", "deployment_id", "labels", "last_polled", "status"}


@pytest.fixture
def client(prefect: None) -> Iterator[SyncPrefectClient]:
    with get_client(sync_client=True) as opened:
        yield opened


def run(variables: dict[str, str], *command: str) -> str:
    """Run one of our modules in the project's directory, as `make up` does; return the last line it printed."""
    environment = inherited_environment() | variables
    done = subprocess.run(
        command_of(*command), env=environment, cwd=PROJECT, capture_output=True, text=True, check=False
    )
    assert done.returncode == 0, done.stdout + done.stderr
    return (done.stdout.strip().splitlines() or [""])[-1]


def plain(value: Any) -> Any:
    if isinstance(value, dict):
        return {key: plain(item) for key, item in value.items() if key not in VOLATILE}
    return [plain(item) for item in value] if isinstance(value, list) else value


def read_deployments(client: SyncPrefectClient) -> dict[str, Any]:
    """Read all fields of every deployment, keyed by flow and name."""
    flows = {flow["id"]: flow["name"] for flow in client.request("POST", "/flows/filter", json={}).json()}
    found = client.request("POST", "/deployments/filter", json={}).json()
    for one in found:
        (one["global_concurrency_limit"] or {}).pop("name", None)  # it holds the deployment's id
        one["job_variables"].pop("tiering", None)  # our mark
        for described in one["parameter_openapi_schema"]["properties"].values():
            if described["title"] in ("data_class", "dataset"):  # the choices, which only the policy file knows
                described.get("anyOf", [described])[0].pop("enum", None)
        if one["entrypoint"].startswith(backup_queue.FLOWS):  # only our own pool has their queue, and the file does not
            del one["work_queue_name"], one["work_queue_id"]
        one["schedules"].sort(key=lambda schedule: schedule["slug"])  # those created together have no defined order
    return {f"{flows[one['flow_id']]}/{one['name']}": plain(one) for one in found}


def test_apply_matches_prefect_deploy(prefect_environment: dict[str, str], client: SyncPrefectClient) -> None:
    for one in client.request("POST", "/deployments/filter", json={}).json():
        client.request("DELETE", f"/deployments/{one['id']}")
    every = len(DEPLOYMENTS)
    assert run(prefect_environment, "deployments.apply", str(PROJECT)) == f"{every} of {every} changed"
    ours = read_deployments(client)
    assert len(ours) == every
    run(prefect_environment, "prefect", "--no-prompt", "deploy", "--all")
    assert read_deployments(client) == ours
    for count in (every, 0):  # they are recognised without their mark, and get it back
        assert run(prefect_environment, "deployments.apply", str(PROJECT)) == f"{count} of {every} changed"

    # Removed tags are restored, in that deployment only; a paused schedule stays paused.
    there = client.request("GET", f"/deployments/name/{NAME}").json()
    (schedule,) = there["schedules"]
    path = f"/deployments/{there['id']}"
    client.request("PATCH", f"{path}/schedules/{schedule['id']}", json={"active": False})
    assert run(prefect_environment, "deployments.apply", str(PROJECT)) == f"0 of {every} changed"
    client.request("PATCH", path, json={"tags": []})
    assert read_deployments(client) != ours
    assert run(prefect_environment, "deployments.apply", str(PROJECT)) == f"1 of {every} changed"
    ours[NAME]["schedules"][0]["active"] = False
    assert read_deployments(client) == ours
    client.request("PATCH", f"{path}/schedules/{schedule['id']}", json={"active": True})
