"""Give the run of a deployment that deployment's value for each parameter that was left empty.

Prefect lets a null in a schedule or a run replace the deployment's value, and its UI stores such nulls unasked. To a
flow, no data class means every class: `expire/news-data` would purge them all.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import ParamSpec, TypeVar

from prefect import Flow, get_client, runtime
from prefect.context import FlowRunContext

from tiering.config.prefect_api import read_mark
from tiering.context import load_policies
from tiering.policy.classes import ALL, deployment_name
from tiering.policy.parameters import complete_parameters
from tiering.settings import configured_policies

P = ParamSpec("P")
R = TypeVar("R")


def inherits_parameters(flow: Flow[P, R]) -> Flow[P, R]:
    """Make a flow complete its parameters before Prefect validates them. Direct calls and subflows are not affected."""
    validate = flow.validate_parameters

    def complete_and_validate(parameters: dict[str, object]) -> dict[str, object]:
        return validate(_complete_run_parameters(flow, parameters))

    flow.validate_parameters = complete_and_validate  # type: ignore[method-assign]
    return flow


def _complete_run_parameters(flow: Flow[P, R], parameters: dict[str, object]) -> dict[str, object]:
    """Complete the parameters if a worker started this process for a run of this flow, and store them in the run."""
    if FlowRunContext.get() is not None or not runtime.flow_run.id:
        return parameters
    with get_client(sync_client=True) as client:
        run = client.read_flow_run(runtime.flow_run.id)
        if run.deployment_id is None or client.read_flow(run.flow_id).name != flow.name:
            return parameters
        deployment = client.request("GET", "/deployments/{id}", path_params={"id": run.deployment_id}).json()
        sources: list[Mapping[str, object]] = [
            deployment["parameters"] or {},
            (read_mark(deployment) or {}).get("applied", {}).get("parameters", {}),
        ]
        if "data_class" in flow.parameters.properties and not any(source.get("data_class") for source in sources):
            sources.append(_data_class_parameter(deployment["name"]))  # `prefect deploy` leaves no mark
        completed = complete_parameters(parameters, sources, flow.parameters.properties)
        if updates := {name: value for name, value in completed.items() if value != parameters.get(name)}:
            client.update_flow_run(run.id, parameters=run.parameters | updates)
    return completed


def _data_class_parameter(deployment: str) -> dict[str, str]:
    """Return the parameter for the data class after which a deployment is named; empty if there is none."""
    if deployment == ALL:
        return {}
    for policy in load_policies(configured_policies()).classes:
        if deployment_name(policy.name) == deployment:
            return {"data_class": policy.name}
    return {}
