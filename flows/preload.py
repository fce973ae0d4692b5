"""The flows of learned preloading: one stores the read log, the other trains the model that cache warming uses."""

from __future__ import annotations

from typing import Literal

from prefect import State, flow
from prefect.states import Completed
from pydantic import AwareDatetime

from flows.lifecycle import run_now
from tasks import preload as tasks
from tiering.model.text import plural


@flow(name="train-preload")
def train_preload(market: Literal["CN", "HK", "US"] = "CN", at: AwareDatetime | None = None) -> State[None]:
    """Train on the reads of the last six weeks. A model that is no better than simple rules is not deployed.

    Args:
        market: the market whose trading hours and holidays the users follow.
        at: the run's time, with time zone; default: when the run was scheduled.
    """
    trained = tasks.train(run_now(at), market)
    tasks.show_trained(trained)
    return Completed(message=str(trained))


@flow(name="collect-reads")
def collect_reads() -> State[None]:
    """Move the read log from its capped Redis stream to S3."""
    return Completed(message=f"{plural(tasks.collect(), 'client minute')} of reads stored")
