"""The Prefect flow that adds and removes Redis masters or PostgreSQL replicas as their load changes.

The section `auto_scaling:` in the policy file configures it.
"""

from __future__ import annotations

from typing import Literal

from pydantic import AwareDatetime

import tasks.scaling
from flows.runs import conclude_run, flow, name_run, run_now
from tasks.stages import run_stage
from tiering.model.results import FlowResult


@flow(name="autoscale", flow_run_name=name_run)
def autoscale(at: AwareDatetime | None = None, store: Literal["redis", "postgresql"] = "redis") -> FlowResult:
    """Measure the load of Redis or PostgreSQL, and add or remove a node if the load crosses a threshold.

    Args:
        at: Treat this as the current time. Changes are real and happen now. The time must include a time zone. It does
            not schedule the run.
        store: Choose whether to scale the masters of Redis Cluster or the replicas of PostgreSQL.
    """
    scale = tasks.scaling.scale_redis if store == "redis" else tasks.scaling.scale_postgresql
    scaled = run_stage(scale, run_now(at))
    return conclude_run(FlowResult(scaled.result), str(scaled.state.name))
