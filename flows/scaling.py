"""The flow that adds and removes a store's nodes, according to `auto_scaling:` in the policy file."""

from __future__ import annotations

from typing import Literal

from prefect import State, flow
from prefect.states import Completed
from pydantic import AwareDatetime

from flows.lifecycle import run_now
from tasks import scaling as tasks


@flow(name="autoscale")
def autoscale(at: AwareDatetime | None = None, store: Literal["redis", "postgresql"] = "redis") -> State[None]:
    """Measure a store's utilisation, and add or remove a node if a threshold is crossed.

    Args:
        at: the run's time, with time zone; default: when the run was scheduled.
        store: the Redis Cluster, whose nodes are masters, or PostgreSQL, whose nodes are replicas.
    """
    scale = tasks.scale_redis if store == "redis" else tasks.scale_postgresql
    return Completed(message=scale(run_now(at)))
