"""Decide whether a store gets a node more, or one less, from what was measured. One step at a time, each with a reason.

Does not: measure, keep samples, or change anything.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from datetime import datetime, timedelta

from tiering.model.scaling import Action, Decision, Sample, ScalingPolicy, ScalingState

MINUTE = timedelta(minutes=1)
SPACING = timedelta(seconds=45)
"""Samples closer together than that are of one minute."""

GAP_MAX = timedelta(seconds=150)
"""After a longer silence, counting begins anew."""

ROOM = 0.75
"""A node goes only if the others stay below this part of what would bring one back."""


def decide(samples: Sequence[Sample], policy: ScalingPolicy, state: ScalingState, now: datetime) -> Decision:
    """Decide on one step.

    Args:
        samples: oldest first; those of another number of nodes, and from before its last change, do not count.
        policy: what the owner wants.
        state: how things stand.
        now: the moment of the decision.
    """
    since = state.changed_at
    mine = [one for one in samples if one.nodes == state.nodes and one.at <= now and (since is None or one.at >= since)]
    wish = _wish(mine, policy, state.nodes, now)
    if wish.action is Action.STAY:
        return wish
    if state.busy:
        return Decision(Action.STAY, state.nodes, f"{wish.reason}; but {state.busy}", now + MINUTE)
    rest = policy.out_rest if wish.action is Action.OUT else policy.in_rest
    if since is not None and now < since + rest:
        reason = f"{wish.reason}; but the last change was less than {rest // MINUTE} minutes ago"
        return Decision(Action.STAY, state.nodes, reason, since + rest)
    return wish


def _wish(samples: Sequence[Sample], policy: ScalingPolicy, nodes: int, now: datetime) -> Decision:
    """Decide by load and bounds alone."""
    if nodes < policy.nodes_min:
        return Decision(Action.OUT, nodes + 1, f"{nodes} nodes are fewer than {policy.nodes_min}")
    if not samples or now - samples[-1].at > GAP_MAX:
        return Decision(Action.STAY, nodes, "nothing was measured lately", now + MINUTE)
    use = f"{samples[-1].use:.0%} in use"
    if nodes > policy.nodes_max:
        return _wish_in(samples[-1:], policy, nodes, f"{nodes} nodes are more than {policy.nodes_max}")
    if high := _minutes(samples, now, lambda share: share >= policy.scale_out):
        if nodes == policy.nodes_max:
            return Decision(Action.STAY, nodes, f"{use}, but {nodes} nodes are the most there may be")
        if high < policy.out_after:
            return _wait(nodes, f"{use}, for {high} of {policy.out_after} minutes", now, policy.out_after - high)
        return Decision(Action.OUT, nodes + 1, f"{use}, for {high} minutes at least {policy.scale_out:.0%}")
    if low := _minutes(samples, now, lambda share: share < policy.scale_in):
        if nodes == policy.nodes_min:
            return Decision(Action.STAY, nodes, f"{use}, but {nodes} nodes are the fewest there may be")
        if low < policy.in_after:
            return _wait(nodes, f"{use}, for {low} of {policy.in_after} minutes", now, policy.in_after - low)
        reason = f"{use}, for {low} minutes below {policy.scale_in:.0%}"
        window = policy.in_after * MINUTE + GAP_MAX
        return _wish_in([one for one in samples if now - one.at <= window], policy, nodes, reason)
    return Decision(Action.STAY, nodes, f"{use}, between {policy.scale_in:.0%} and {policy.scale_out:.0%}")


def _wish_in(samples: Sequence[Sample], policy: ScalingPolicy, nodes: int, reason: str) -> Decision:
    """Let a node go if the others have room for what it has: else one would be added again."""
    after = max(one.use for one in samples) * nodes / (nodes - 1)
    if after > ROOM * policy.scale_out:
        cause = f"{reason}; but {after:.0%} would be in use of the other {nodes - 1}"
        return Decision(Action.STAY, nodes, cause)
    return Decision(Action.IN, nodes - 1, reason)


def _wait(nodes: int, reason: str, now: datetime, minutes: int) -> Decision:
    return Decision(Action.STAY, nodes, reason, now + minutes * MINUTE)


def _minutes(samples: Sequence[Sample], now: datetime, is_so: Callable[[float], bool]) -> int:
    """Count the minutes back from now in which every sample was so, without a gap."""
    minutes, later, counted = 0, now, None
    for one in reversed(samples):
        if later - one.at > GAP_MAX or not is_so(one.use):
            break
        if counted is None or counted - one.at >= SPACING:
            minutes, counted = minutes + 1, one.at
        later = one.at
    return minutes
