"""Define the interface through which Redis and PostgreSQL are scaled, and the code that both share."""

from __future__ import annotations

import json
from contextlib import AbstractContextManager, nullcontext
from dataclasses import dataclass
from datetime import datetime
from typing import Any, Protocol, override

from tiering.model.scaling import Decision, Sample, Scaled, ScalingPolicy
from tiering.policy.scaling import DEFAULTS, parse_scaling
from tiering.settings import Settings, read_policies
from tiering.stores.operators.port import Resizer

SAMPLES_MAX = 60


@dataclass(frozen=True, slots=True)
class ScalingStatus:
    """The utilization of Redis or PostgreSQL, and the resulting scaling decision.

    Attributes:
        is_automatic: Whether the policy file enables autoscaling for this database. If not, `policy` is the default
            policy.
        use: One measurement of memory or CPU use for each node.
        used: The utilization of all nodes together as a fraction, or None if there are no metrics.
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
    """The recent utilization samples and the time of the last resize, kept between scaling decisions.

    If the history is lost, sampling and the cooldown start again.

    Attributes:
        changed_at: When the node count last changed or, if that is unknown, when the history started.
        samples: The utilization measurements, oldest first.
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
        except ValueError, KeyError, TypeError, AttributeError:
            return ScalingHistory(now)


class NodeScaler(Protocol):
    """Adds nodes to or removes nodes from a running database. `settle` completes an interrupted change."""

    may_scale_in: bool = True

    def lock(self) -> AbstractContextManager[None]:
        """Return a lock that keeps other processes from scaling this database at the same time."""

    def blocking_reason(self) -> str:
        """Return why the database cannot be resized now, nor an interrupted resize completed; empty if it can."""

    def count(self) -> int:
        """Return the desired node count."""

    def resize(self, nodes: int) -> None:
        """Add or remove nodes without losing data."""

    def is_settled(self) -> bool:
        """Return whether every node is running and has its share of the work."""

    def settle(self) -> None:
        """Complete a resize that was interrupted."""


class ScaledStore(Protocol):
    """Redis or PostgreSQL, with what is needed to measure and scale it.

    Create a new object for each operation, because the state of the operator that manages the database is read only
    once.

    Attributes:
        name, noun: What messages call the database and one of its nodes, such as "PostgreSQL" and "replica".
        nodes_min: The lowest node count that may be set manually.
        samples_while_blocked: Whether utilization samples are saved even while the database cannot be resized.
    """

    name: str
    noun: str
    nodes: NodeScaler
    policy: ScalingPolicy
    nodes_min: int
    samples_while_blocked: bool

    def evaluate(self, now: datetime) -> tuple[ScalingStatus, ScalingHistory]:
        """Measure utilization and decide whether to scale. The returned history has the new sample, unsaved."""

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
    """Return the scaling policy for Redis or PostgreSQL, and whether it comes from the policy file.

    If the policy file has none, the default policy is returned.
    """
    policy = parse_scaling(read_policies(settings.policies), str(settings.policies)).get(scaled)
    return policy or DEFAULTS[scaled], policy is not None
