"""Data model of autoscaling: policies, utilisation samples and decisions."""

from __future__ import annotations

from dataclasses import dataclass
from datetime import datetime, timedelta
from enum import StrEnum


class Scaled(StrEnum):
    """The systems that can be scaled automatically. Each value is the system's key in the policy file."""

    REDIS = "redis_cluster"
    POSTGRESQL = "postgresql_replicas"


@dataclass(frozen=True, slots=True)
class ScalingPolicy:
    """The autoscaling thresholds and limits for Redis or PostgreSQL, from `auto_scaling:` in the policy file.

    Attributes:
        scale_out: the utilisation at which a node is added.
        scale_in: the utilisation below which a node is removed.
        nodes_min, nodes_max: bounds on the number of nodes. For Redis, a node is a master with its replica.
        out_after, in_after: for how many consecutive minutes the threshold must be crossed.
        out_rest, in_rest: the cooldown after any change, before the next scale-out and scale-in.
    """

    scale_out: float
    scale_in: float
    nodes_min: int
    nodes_max: int
    out_after: int = 3
    in_after: int = 15
    out_rest: timedelta = timedelta(minutes=5)
    in_rest: timedelta = timedelta(minutes=30)


@dataclass(frozen=True, slots=True)
class Sample:
    """One measurement of the combined utilisation of all nodes, on which autoscaling decisions are based.

    Attributes:
        at: The time of the measurement.
        use: The utilisation as a fraction, such as 0.8 for 80%.
        nodes: The number of nodes at the time of the measurement.
    """

    at: datetime
    use: float
    nodes: int


@dataclass(frozen=True, slots=True)
class ScalingState:
    """The current number of Redis or PostgreSQL nodes, and whether that number may be changed now.

    Attributes:
        nodes: The number of nodes.
        changed_at: When the number of nodes last changed. None if no change is known.
        busy: Why scaling is blocked now. Empty if it is not blocked.
        may_scale_in: Whether nodes may be removed automatically, rather than only by a person.
    """

    nodes: int
    changed_at: datetime | None = None
    busy: str = ""
    may_scale_in: bool = True


class Action(StrEnum):
    """What the autoscaler should do: add a node, remove a node, or nothing."""

    OUT = "out"
    IN = "in"
    STAY = "stay"


@dataclass(frozen=True, slots=True)
class Decision:
    """An autoscaling decision and its reason.

    Attributes:
        action: Whether to add a node, remove a node, or do nothing.
        nodes: The target number of nodes.
        reason: The explanation for the decision, which is given even if nothing is done.
        not_before: The earliest time at which the decision can change. None if that depends only on the load.
    """

    action: Action
    nodes: int
    reason: str
    not_before: datetime | None = None
