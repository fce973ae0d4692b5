"""The flow that adds and removes a store's nodes, according to `auto_scaling:` in the policy file."""

from __future__ import annotations

from typing import Literal

from pydantic import AwareDatetime

import tasks.scaling
from flows.runs import conclude_run, flow, name_run, run_now
from tasks.stages import run_stage
from tiering.model.results import FlowResult


@flow(name="autoscale", flow_run_name=name_run)
def autoscale(at: AwareDatetime | None = None, store: Literal["redis", "postgresql"] = "redis") -> FlowResult:
    """Measure a store's utilisation, and add or remove a node if a threshold is crossed.

    Args:
        at: pretend it is this time. It needs a time zone, and does not schedule the run.
        store: the Redis Cluster, whose nodes are masters, or PostgreSQL, whose nodes are replicas.
    """
    scale = tasks.scaling.scale_redis if store == "redis" else tasks.scaling.scale_postgresql
    scaled = run_stage(scale, run_now(at))
    return conclude_run(FlowResult(scaled.result), str(scaled.state.name))
