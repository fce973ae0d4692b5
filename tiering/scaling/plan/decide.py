"""The scaling rules: decide from utilization samples whether to add or remove one node, and give the reason."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from datetime import datetime, timedelta

from tiering.model.scaling import Action, Decision, Sample, ScalingPolicy, ScalingState
from tiering.model.text import plural

MINUTE = timedelta(minutes=1)
SPACING = timedelta(seconds=45)
"""Samples closer together than this count as the same minute."""

GAP_MAX = timedelta(seconds=150)
"""A longer gap between samples restarts the count of consecutive minutes."""

HEADROOM = 0.75
"""A node is removed only if utilization then stays below this fraction of the scale-out threshold."""


def decide_scaling(samples: Sequence[Sample], policy: ScalingPolicy, state: ScalingState, now: datetime) -> Decision:
    """Decide whether to add one node, remove one node, or change nothing.

    `samples` are utilization measurements, oldest first. Those from before the last resize are ignored.
    """
    since = state.changed_at
    usable_samples = [
        sample for sample in samples if sample.nodes == state.nodes and (since or sample.at) <= sample.at <= now
    ]
    decision = _decide_by_load(usable_samples, policy, state.nodes, now)
    if decision.action is Action.STAY:
        return decision
    if decision.action is Action.IN and not state.may_scale_in:
        reason = f"{decision.reason}; but this store is scaled in only by `tiering scale apply` with --to or --replicas"
        return Decision(Action.STAY, state.nodes, reason)
    if state.busy:
        return Decision(Action.STAY, state.nodes, f"{decision.reason}; but {state.busy}", now + MINUTE)
    cooldown = policy.out_rest if decision.action is Action.OUT else policy.in_rest
    if since is not None and now < since + cooldown:
        reason = f"{decision.reason}; but the last change was less than {cooldown // MINUTE} minutes ago"
        return Decision(Action.STAY, state.nodes, reason, since + cooldown)
    return decision


def _decide_by_load(samples: Sequence[Sample], policy: ScalingPolicy, nodes: int, now: datetime) -> Decision:
    """Decide from load and limits, ignoring the cooldown."""
    if nodes < policy.nodes_min:
        return Decision(Action.OUT, nodes + 1, f"{plural(nodes, 'node')}, below the minimum of {policy.nodes_min}")
    if not samples or now - samples[-1].at > GAP_MAX:
        return Decision(Action.STAY, nodes, "no recent samples", now + MINUTE)
    use = f"{samples[-1].use:.0%} in use"
    if nodes > policy.nodes_max:
        return _scale_in(samples[-1:], policy, nodes, f"{nodes} nodes, above the maximum of {policy.nodes_max}")
    if high := _consecutive_minutes(samples, now, lambda share: share >= policy.scale_out):
        if nodes == policy.nodes_max:
            return Decision(Action.STAY, nodes, f"{use}, but already at the maximum of {plural(nodes, 'node')}")
        if high < policy.out_after:
            return _wait_decision(
                nodes, f"{use}, high for {high} of {policy.out_after} minutes", now, policy.out_after - high
            )
        return Decision(Action.OUT, nodes + 1, f"{use}, at least {policy.scale_out:.0%} for {plural(high, 'minute')}")
    if low := _consecutive_minutes(samples, now, lambda share: share < policy.scale_in):
        if nodes == policy.nodes_min:
            return Decision(Action.STAY, nodes, f"{use}, but already at the minimum of {plural(nodes, 'node')}")
        if low < policy.in_after:
            return _wait_decision(
                nodes, f"{use}, low for {low} of {policy.in_after} minutes", now, policy.in_after - low
            )
        reason = f"{use}, below {policy.scale_in:.0%} for {plural(low, 'minute')}"
        window = policy.in_after * MINUTE + GAP_MAX
        return _scale_in([sample for sample in samples if now - sample.at <= window], policy, nodes, reason)
    return Decision(Action.STAY, nodes, f"{use}, between {policy.scale_in:.0%} and {policy.scale_out:.0%}")


def _scale_in(samples: Sequence[Sample], policy: ScalingPolicy, nodes: int, reason: str) -> Decision:
    """Decide to remove a node, unless the remaining nodes would be so busy that one is soon added again."""
    use_after = max(sample.use for sample in samples) * nodes / (nodes - 1)
    if use_after > HEADROOM * policy.scale_out:
        cause = f"{reason}; but {use_after:.0%} would be in use with {plural(nodes - 1, 'node')}"
        return Decision(Action.STAY, nodes, cause)
    return Decision(Action.IN, nodes - 1, reason)


def _wait_decision(nodes: int, reason: str, now: datetime, minutes: int) -> Decision:
    return Decision(Action.STAY, nodes, reason, now + minutes * MINUTE)


def _consecutive_minutes(samples: Sequence[Sample], now: datetime, condition: Callable[[float], bool]) -> int:
    """Count the consecutive minutes before `now` in which every sample meets a condition."""
    minutes = 0
    next_at = now
    counted_at = None
    for sample in reversed(samples):
        if next_at - sample.at > GAP_MAX or not condition(sample.use):
            break
        if counted_at is None or counted_at - sample.at >= SPACING:
            minutes = minutes + 1
            counted_at = sample.at
        next_at = sample.at
    return minutes
