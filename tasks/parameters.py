"""Fill in a flow run's empty parameters with the values from its Prefect deployment.

In Prefect, a null parameter in a schedule or a run overrides the deployment's value, and the UI stores such nulls
without being asked. That is dangerous, because Tiering's flows treat a missing data class as all classes. For example,
the deployment `expire/news-data` would delete the expired data of every class instead of only the news.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from prefect import Flow, get_client, runtime
from prefect.context import FlowRunContext

from tasks.logs import prepare_logging
from tiering.config.prefect_api import read_mark
from tiering.context import load_policies
from tiering.policy.classes import ALL, deployment_name
from tiering.policy.parameters import complete_parameters
from tiering.settings import configured_policies


class TieringFlow[**P, R](Flow[P, R]):
    """A Prefect flow that fills in empty parameters from its deployment, except in direct calls and subflows."""

    def validate_parameters(self, parameters: dict[str, Any]) -> dict[str, Any]:
        """Fill in empty parameters from the deployment, and then validate them.

        The order matters, because a null would fail the validation of a parameter such as `dry_run`. This method also
        sets up logging, because every flow run starts by calling it.
        """
        prepare_logging()
        is_started_by_worker = FlowRunContext.get() is None and runtime.flow_run.id
        if is_started_by_worker:
            parameters = _complete_run_parameters(self, parameters)
        return super().validate_parameters(parameters)


def run_scope(data_class: str | None, dataset: str | None) -> tuple[str | None, str | None]:
    """Return the data class and dataset for the current run, using its deployment's values if neither is given.

    Flows call this in their bodies, so that what a run deletes does not depend on how Prefect validates parameters.
    """
    context = FlowRunContext.get()
    if data_class or dataset or context is None or context.flow is None or not runtime.deployment.id:
        return data_class, dataset
    parameters = _complete_run_parameters(context.flow, dict(context.parameters or {}))
    return parameters.get("data_class"), parameters.get("dataset")


def _complete_run_parameters(flow: Flow[..., Any], parameters: dict[str, Any]) -> dict[str, Any]:
    """Fill in empty parameters from this flow's deployment, if the run has one, and save them to the run."""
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
