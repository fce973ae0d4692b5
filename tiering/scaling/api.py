"""Measure the load on Redis or PostgreSQL, decide how many nodes it needs, and add or remove nodes.

The functions raise StoreUnavailable if the server does not respond.
"""

from __future__ import annotations

from collections.abc import Callable
from datetime import datetime

from tiering import errors
from tiering.model.scaling import Action, Scaled
from tiering.model.text import plural
from tiering.scaling.postgres import PostgresStore
from tiering.scaling.redis import RedisStore
from tiering.scaling.store import NodeScaler, ScaledStore, ScalingHistory, ScalingStatus, read_policy
from tiering.settings import Settings

Report = Callable[[str], None]
NOT_SCALABLE = (errors.SettingsError, errors.Unsupported)


def open_scaled_store(settings: Settings, scaled: Scaled) -> ScaledStore:
    """Open Redis Cluster or PostgreSQL for scaling."""
    return RedisStore(settings) if scaled is Scaled.REDIS else PostgresStore(settings)


def autoscale_if_enabled(settings: Settings, scaled: Scaled, now: datetime) -> ScalingStatus | None:
    """Run one autoscaling step for Redis or PostgreSQL; return None if the policy file does not enable that."""
    _, is_enabled = read_policy(settings, scaled)
    return autoscale_once(open_scaled_store(settings, scaled), now) if is_enabled else None


def inspect_store(store: ScaledStore, now: datetime) -> ScalingStatus:
    """Measure the load and return the scaling decision, without adding or removing any node."""
    return store.evaluate(now)[0]


def autoscale_once(store: ScaledStore, now: datetime, report: Report = lambda _: None) -> ScalingStatus:
    """Measure the load, add or remove nodes if the policy calls for it, and save the measurement."""
    if store.nodes.blocking_reason() and not store.samples_while_blocked:
        return inspect_store(store, now)
    with store.nodes.lock():
        _finish_interrupted_resize(store.nodes, report)
        status, history = store.evaluate(now)
        decision = status.decision
        try:
            if decision.action is not Action.STAY and _resize(
                store.nodes, decision.nodes, report, f": {decision.reason}"
            ):
                history = ScalingHistory(now)
        except errors.StoreFull:
            store.save(ScalingHistory(now))  # the cooldown keeps the next run from failing in the same way
            raise
        store.save(history)
    return status


def scale_to(store: ScaledStore, count: int, now: datetime, report: Report = lambda _: None) -> int:
    """Set the number of Redis masters or PostgreSQL replicas manually, and return the previous number.

    Raises:
        BadArgument: The count is outside the policy's limits.
        Unsupported: The database is replicated to another region, or the operator that manages it is busy.
        StoreFull: That many nodes cannot hold the data.
    """
    if not store.nodes_min <= count <= store.policy.nodes_max:
        cause = f"the policy allows {store.nodes_min} to {store.policy.nodes_max} nodes"
        hint = "Choose a number in that range, or change auto_scaling in the policy file."
        raise errors.BadArgument("scale", f"{store.name} to {plural(count, store.noun)}", cause, hint)
    if cause := store.nodes.blocking_reason():
        hint = "Nothing was changed. See the limits in docs/optional/scaling.md."
        raise errors.Unsupported("scale", store.name, cause, hint)
    with store.nodes.lock():
        old_count = store.nodes.count()
        try:
            _finish_interrupted_resize(store.nodes, report)
        except errors.StoreFull:
            if count <= old_count:  # otherwise, this is the remedy
                raise
        if count < old_count:
            store.require_capacity(count)
        if _resize(store.nodes, count, report):
            store.save(ScalingHistory(now))
    return old_count


def run_on_both_stores(
    settings: Settings, operation: Callable[[ScaledStore], ScalingStatus], report: Report
) -> tuple[ScalingStatus | None, ScalingStatus | None]:
    """Run a scaling operation on Redis and on PostgreSQL, and return both results.

    The result is None for a database that cannot be scaled from this machine.

    Raises:
        TieringError: Neither database can be scaled, or Redis cannot and the policy file does not scale PostgreSQL. It
            is also raised if the operation fails on Redis, or on a PostgreSQL that the policy file scales.
    """
    _, scales_postgres = read_policy(settings, Scaled.POSTGRESQL)
    try:
        redis = operation(RedisStore(settings))
    except NOT_SCALABLE as exc:
        if not scales_postgres:
            raise
        report(str(exc))
        redis = None
    try:
        return redis, operation(PostgresStore(settings))
    except NOT_SCALABLE as exc:
        if redis is None:
            raise
        if scales_postgres:
            report(str(exc))
    except errors.TieringError as exc:
        if scales_postgres:
            raise
        report(str(exc))
    return redis, None


def _finish_interrupted_resize(nodes: NodeScaler, report: Report) -> None:
    if not (nodes.blocking_reason() or nodes.is_settled()):
        report("completing an interrupted change")
        nodes.settle()


def _resize(nodes: NodeScaler, count: int, report: Report, reason: str = "") -> bool:
    """Change the number of nodes to `count`, and return whether it was different before."""
    old_count = nodes.count()
    if count != old_count:
        report(f"{old_count} → {plural(count, 'node')}{reason}")
        nodes.resize(count)
    return count != old_count
