"""Prefect tasks for autoscaling."""

from __future__ import annotations

from datetime import datetime

from prefect import task

from tasks.options import EFFECT
from tasks.outcomes import mark_skipped
from tasks.watchdog import watch_progress
from tiering.model.scaling import Scaled
from tiering.model.text import plural
from tiering.settings import load_settings


@task(name="scale redis", **EFFECT)
@watch_progress()
def scale_redis(now: datetime) -> str:
    """Take one autoscaling step and describe the decision."""
    from tiering.scaling import api as scaling
    from tiering.scaling.redis import RedisStore
    from tiering.scaling.store import read_policy

    settings = load_settings()
    if not read_policy(settings, Scaled.REDIS)[1]:
        return _skip_as_disabled("redis_cluster")
    decision = scaling.autoscale_once(RedisStore(settings), now).decision
    return f"{decision.action}, {plural(decision.nodes, 'node')}: {decision.reason}"


@task(name="scale postgresql", **EFFECT)
@watch_progress()
def scale_postgresql(now: datetime) -> str:
    """Take one autoscaling step and describe the decision."""
    from tiering.scaling import api as scaling
    from tiering.scaling.postgres import PostgresStore
    from tiering.scaling.store import read_policy

    settings = load_settings()
    if not read_policy(settings, Scaled.POSTGRESQL)[1]:
        return _skip_as_disabled("postgresql_replicas")
    decision = scaling.autoscale_once(PostgresStore(settings), now).decision
    return f"{decision.action}, {plural(decision.nodes, 'replica')}: {decision.reason}"


def _skip_as_disabled(section: str) -> str:
    reason = f"the policy file has no auto_scaling.{section}: autoscaling is off"
    return mark_skipped(reason, reason)
