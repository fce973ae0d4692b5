"""`deployments.apply` gives the same result as `prefect deploy`, and applies nothing twice."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
import yaml
from prefect.client.orchestration import SyncPrefectClient

from deployments.runtime import backup_queue
from tests.deployments.shipped import DEPLOYMENTS, DOCUMENT, flow_of
from tests.flows.workers import deploy, undeploy
from tests.support.setups.flow_runs import PROJECT
from tests.support.wait import run_program
from tiering.embedded.processes import inherited_environment
from tiering.launch import command_of

pytestmark = pytest.mark.slow

NAME = "hot-to-warm/market-data"
# Fields that are generated for each deployment, or that depend on other activity on the server.
FORM_KEYS = {
    "at": ("title", "position"),
    **dict.fromkeys(("data_class", "dataset", "store", "kind"), ("anyOf", "$ref", "enum", "type")),
}
"""What only we put into a form; test_forms.py has it."""
VOLATILE = {"id", "created", "updated", "flow_id", "deployment_id", "labels", "last_polled", "status"}


@pytest.fixture(scope="module", autouse=True)
def shipped(prefect_environment: dict[str, str]) -> Iterator[None]:
    assert deploy(prefect_environment, PROJECT) == len(DEPLOYMENTS)
    yield
    undeploy(prefect_environment)


def name_of(entry: dict[str, Any]) -> str:
    return f"{flow_of(entry).name}/{entry['name']}"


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
        for name, described in one["parameter_openapi_schema"]["properties"].items():
            for key in FORM_KEYS.get(name, ()):
                described.pop(key, None)
        if one["entrypoint"].startswith(backup_queue.FLOWS):  # only our own pool has their queue, and the file does not
            del one["work_queue_name"], one["work_queue_id"]
        one["schedules"].sort(key=lambda schedule: schedule["slug"])  # those created together have no defined order
    return {f"{flows[one['flow_id']]}/{one['name']}": plain(one) for one in found}


def test_each_deployment_gets_scheduled_runs(client: SyncPrefectClient) -> None:
    assert sorted(read_deployments(client)) == sorted(map(name_of, DEPLOYMENTS))
    found = client.request("POST", "/deployments/filter", json={}).json()
    for deployment in found:
        assert not deployment["paused"]
        client.request("POST", f"/deployments/{deployment['id']}/schedule", json={"min_runs": 1, "max_runs": 1})
    with_runs = {"flow_runs": {"state": {"type": {"any_": ["SCHEDULED"]}}}}
    scheduled = client.request("POST", "/deployments/filter", json=with_runs).json()
    assert {entry["id"] for entry in scheduled} == {entry["id"] for entry in found if entry["schedules"]}


def test_apply_matches_prefect_deploy(
    prefect_environment: dict[str, str], client: SyncPrefectClient, tmp_path: Path
) -> None:
    """Prefect deploys one deployment of each flow: that with the most schedules."""
    ours = read_deployments(client)
    by_flow = {entry["entrypoint"]: entry for entry in sorted(DEPLOYMENTS, key=lambda entry: len(entry["schedules"]))}
    file = tmp_path / "prefect.yaml"
    file.write_text(yaml.safe_dump(DOCUMENT | {"deployments": list(by_flow.values())}))
    command = command_of("prefect", "--no-prompt", "deploy", "--all", "--prefect-file", str(file))
    done = run_program(command, PROJECT, inherited_environment() | prefect_environment)
    assert done.returncode == 0, done.stdout + done.stderr
    assert read_deployments(client) == ours
    assert deploy(prefect_environment, PROJECT) == len(by_flow), "recognised without their mark, they get it back"


def test_removed_tags_are_restored_and_a_paused_schedule_stays_paused(
    prefect_environment: dict[str, str], client: SyncPrefectClient
) -> None:
    ours = read_deployments(client)
    there = client.request("GET", f"/deployments/name/{NAME}").json()
    (schedule,) = there["schedules"]
    path = f"/deployments/{there['id']}"
    client.request("PATCH", f"{path}/schedules/{schedule['id']}", json={"active": False})
    assert deploy(prefect_environment, PROJECT) == 0
    client.request("PATCH", path, json={"tags": []})
    assert read_deployments(client) != ours
    assert deploy(prefect_environment, PROJECT) == 1
    ours[NAME]["schedules"][0]["active"] = False
    assert read_deployments(client) == ours
    client.request("PATCH", f"{path}/schedules/{schedule['id']}", json={"active": True})
