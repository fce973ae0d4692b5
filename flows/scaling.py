"""The flow that adds and removes a store's nodes, according to `auto_scaling:` in the policy file."""

from __future__ import annotations

from typing import Literal

from prefect import flow
from pydantic import AwareDatetime

import tasks.scaling
from flows.runs import conclude_run, inherits_parameters, name_run, run_now
from tasks.outcomes import result_of
from tiering.model.results import FlowResult


@inherits_parameters
@flow(name="autoscale", flow_run_name=name_run)
def autoscale(at: AwareDatetime | None = None, store: Literal["redis", "postgresql"] = "redis") -> FlowResult:
    """Measure a store's utilisation, and add or remove a node if a threshold is crossed.

    Args:
        at: pretend it is this time. It needs a time zone, and does not schedule the run.
        store: the Redis Cluster, whose nodes are masters, or PostgreSQL, whose nodes are replicas.
    """
    scale = tasks.scaling.scale_redis if store == "redis" else tasks.scaling.scale_postgresql
    state = scale(run_now(at), return_state=True)
    return conclude_run(FlowResult(result_of(state)), str(state.name))
