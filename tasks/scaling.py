"""Prefect tasks that add or remove Redis masters and PostgreSQL read replicas, depending on their load."""

from __future__ import annotations

from datetime import datetime

from prefect import task

from tasks.options import EFFECT
from tasks.outcomes import mark_skipped
from tasks.watchdog import watch_progress
from tiering import scaling
from tiering.model.scaling import Scaled
from tiering.model.text import plural
from tiering.settings import load_settings


@task(name="scale redis", **EFFECT)
@watch_progress()
def scale_redis(now: datetime) -> str:
    """Add or remove Redis masters if the load calls for it, and return a description of the decision."""
    return _autoscale(Scaled.REDIS, now, "redis_cluster", "node")


@task(name="scale postgresql", **EFFECT)
@watch_progress()
def scale_postgresql(now: datetime) -> str:
    """Add or remove PostgreSQL read replicas if the load calls for it, and return a description of the decision."""
    return _autoscale(Scaled.POSTGRESQL, now, "postgresql_replicas", "replica")


def _autoscale(scaled: Scaled, now: datetime, section: str, noun: str) -> str:
    status = scaling.api.autoscale_if_enabled(load_settings(), scaled, now)
    if status is None:
        reason = f"the policy file has no auto_scaling.{section}: autoscaling is off"
        return mark_skipped(reason, reason)
    decision = status.decision
    return f"{decision.action}, {plural(decision.nodes, noun)}: {decision.reason}"
