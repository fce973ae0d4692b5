"""Scaling as a Prefect task."""

from __future__ import annotations

from datetime import datetime

from prefect import task

from tasks.options import EFFECT
from tiering.settings import load_settings


@task(name="scale redis", **EFFECT)
def scale_redis(now: datetime) -> str:
    """Do what is due; return it in words."""
    from tiering.scaling import redis as scaling

    settings = load_settings()
    if not scaling.read_policy(settings)[1]:
        return "the policy file has no auto_scaling.redis_cluster: nothing scales by itself"
    decision = scaling.step(settings, now).decision
    return f"{decision.action}, {decision.nodes} nodes: {decision.reason}"


@task(name="scale postgresql", **EFFECT)
def scale_postgresql(now: datetime) -> str:
    """Do what is due; return it in words."""
    from tiering.scaling import postgres as scaling

    settings = load_settings()
    if not scaling.read_policy(settings)[1]:
        return "the policy file has no auto_scaling.postgresql_replicas: nothing scales by itself"
    decision = scaling.step(settings, now).decision
    return f"{decision.action}, {decision.nodes} replicas: {decision.reason}"
