"""Prefect tasks that train the model that predicts reads for cache preloading.

An artifact compares the model with simple baselines.
"""

from __future__ import annotations

from dataclasses import asdict
from datetime import datetime
from typing import TYPE_CHECKING

from prefect import task

from tasks.artifacts import artifact_key, publish_table
from tasks.options import EFFECT
from tasks.stores import open_task_stores
from tiering import access

if TYPE_CHECKING:
    from tiering.access import TrainingResult


@task(name="train preload", **EFFECT)
def train(now: datetime, market: str) -> TrainingResult:
    """Train the model that predicts cache reads, using the log of past reads. It is deployed only if it beats simple
    baselines.
    """
    with open_task_stores() as stores:
        return access.train_model(stores, now, market=market)


@task(name="collect reads", **EFFECT)
def collect_reads() -> int:
    """Store the reads that clients have logged since the last run."""
    with open_task_stores() as stores:
        return access.collect_reads(stores)


def show_training(training: TrainingResult) -> None:
    """Publish the precision of the model and of the frequency and recency baselines."""
    rules = asdict(training.scores) if training.scores else {}
    rows = [{"rule": name, "read": f"{share:.1%}"} for name, share in rules.items() if name != "loads"]
    publish_table(rows, artifact_key("train-preload", training.market), str(training))
