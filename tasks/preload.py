"""Learned pre-loading as Prefect tasks, and the artifact that says how the model did beside simple rules."""

from __future__ import annotations

from dataclasses import asdict
from datetime import datetime
from typing import TYPE_CHECKING

from prefect import task

from tasks.artifacts import artifact_key, publish_table
from tasks.options import EFFECT
from tasks.stores import opened

if TYPE_CHECKING:
    from tiering.access.preload.model import Trained


@task(name="train preload", **EFFECT)
def train(now: datetime, market: str) -> Trained:
    """Learn from the log of reads; deploy the model only if it is better than simple rules."""
    from tiering.access.preload import model as preload

    with opened() as stores:
        return preload.train(stores, now, market=market)


@task(name="collect reads", **EFFECT)
def collect() -> int:
    """Keep what clients have read since the last time."""
    from tiering.access.preload import reads as preload_log

    with opened() as stores:
        return preload_log.collect(stores)


def show_trained(trained: Trained) -> None:
    """Publish what share of the keys was read that the model, frequency and recency would have loaded."""
    rules = asdict(trained.scores) if trained.scores else {}
    rows = [{"rule": name, "read": f"{share:.1%}"} for name, share in rules.items() if name != "loads"]
    publish_table(rows, artifact_key("train-preload", trained.market), str(trained))
