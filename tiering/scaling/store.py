"""The interface between the scaler and a store, and the parts that Redis and PostgreSQL share."""

from __future__ import annotations

import json
from contextlib import AbstractContextManager, nullcontext
from dataclasses import dataclass
from datetime import datetime
from typing import Any, Protocol

from typing_extensions import override

from tiering.model.scaling import Decision, Sample, Scaled, ScalingPolicy
from tiering.policy.scaling import DEFAULTS, parse_scaling
from tiering.settings import Settings, read_policies
from tiering.stores.operators.port import Resizer

SAMPLES_MAX = 60


@dataclass(frozen=True, slots=True)
class ScalingStatus:
    """A store's utilization and the scaling decision.

    Attributes:
        is_automatic: the policy file enables autoscaling for the store. Otherwise `policy` is the default.
        use: one measurement per node.
        used: the utilization of all nodes together; None without metrics.
    """

    policy: ScalingPolicy
    is_automatic: bool
    nodes: int
    use: tuple[Any, ...]
    used: float | None
    changed_at: datetime
    decision: Decision


@dataclass(frozen=True, slots=True)
class ScalingHistory:
    """The state kept between decisions. If it is lost, sampling and the cooldown start again.

    Attributes:
        changed_at: when the node count last changed or, if that is unknown, when the history started.
        samples: oldest first.
    """

    changed_at: datetime
    samples: tuple[Sample, ...] = ()

    def with_sample(self, sample: Sample) -> ScalingHistory:
        """Append a sample, keeping the newest SAMPLES_MAX."""
        return ScalingHistory(self.changed_at, (*self.samples, sample)[-SAMPLES_MAX:])

    def to_json(self, **extra: object) -> str:
        """Serialize the history, with optional extra keys."""
        samples = [(sample.at.isoformat(), round(sample.use, 4), sample.nodes) for sample in self.samples]
        return json.dumps({"changed_at": self.changed_at.isoformat(), "samples": samples, **extra})

    @staticmethod
    def from_json(text: str, now: datetime) -> ScalingHistory:
        """Parse a history. Empty or unreadable text starts a new one at `now`."""
        try:
            saved = json.loads(text)
            samples = (Sample(datetime.fromisoformat(at), use, nodes) for at, use, nodes in saved.get("samples", ()))
            return ScalingHistory(datetime.fromisoformat(saved["changed_at"]), tuple(samples))
        except (ValueError, KeyError, TypeError, AttributeError):
            return ScalingHistory(now)


class NodeScaler(Protocol):
    """Changes the node count of a running store. An interrupted change stays unsettled until `settle` completes it."""

    may_scale_in: bool = True

    def lock(self) -> AbstractContextManager[None]:
        """Exclude concurrent changes."""

    def blocking_reason(self) -> str:
        """Return why the store can be neither resized nor settled now, or an empty string."""

    def count(self) -> int:
        """Return the desired node count."""

    def resize(self, nodes: int) -> None:
        """Add or remove nodes without losing data."""

    def is_settled(self) -> bool:
        """Return whether every node is running and has its share of the work."""

    def settle(self) -> None:
        """Complete an interrupted change."""


class ScaledStore(Protocol):
    """A store as the scaler sees it. Create one per operation: an operator's state is read only once.

    Attributes:
        name, noun: the store and one of its nodes, in messages.
        nodes_min: the lowest node count that may be set manually.
        samples_while_blocked: whether samples are saved while `nodes` has a blocker.
    """

    name: str
    noun: str
    nodes: NodeScaler
    policy: ScalingPolicy
    nodes_min: int
    samples_while_blocked: bool

    def evaluate(self, now: datetime) -> tuple[ScalingStatus, ScalingHistory]:
        """Measure and decide. The returned history includes the new sample and is not saved yet."""

    def require_capacity(self, count: int) -> None:
        """Raise StoreFull if this lower number of nodes cannot hold the data."""

    def save(self, history: ScalingHistory) -> None:
        """Save the history for the next run."""


class OperatedNodes(NodeScaler):
    """Nodes run by a Kubernetes operator or by AWS. A resize is requested but not awaited: it can take an hour.

    The count is read once, so concurrent runs that reach the same decision request the same count and need no lock.
    """

    def __init__(self, operator: Resizer) -> None:
        self._operator = operator
        self.may_scale_in = operator.may_scale_in
        self._count = operator.node_count()
        self._blocker = operator.busy_reason()

    @override
    def lock(self) -> AbstractContextManager[None]:
        return nullcontext()

    @override
    def blocking_reason(self) -> str:
        return self._blocker

    @override
    def count(self) -> int:
        return self._count

    @override
    def resize(self, nodes: int) -> None:
        self._operator.resize(nodes)

    @override
    def is_settled(self) -> bool:
        return not self._blocker

    @override
    def settle(self) -> None:
        """Do nothing: the operator completes its own changes."""


def busy_reason(nodes: NodeScaler) -> str:
    """Return why no scaling step can start now, or an empty string."""
    return nodes.blocking_reason() or ("" if nodes.is_settled() else "the last change has not finished")


def read_policy(settings: Settings, scaled: Scaled) -> tuple[ScalingPolicy, bool]:
    """Return a store's scaling policy and True or, if the policy file has none, the default and False."""
    policy = parse_scaling(read_policies(settings.policies), str(settings.policies)).get(scaled)
    return policy or DEFAULTS[scaled], policy is not None
