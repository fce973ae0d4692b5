"""Scale the Redis Cluster: measure, decide, and carry it out.

What is remembered between two decisions is in Redis, which may forget it: then counting begins anew, and with it the
rest after a change.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import AbstractContextManager
from dataclasses import dataclass
from datetime import datetime

from pydantic import SecretStr

from tiering import errors
from tiering.embedded import Stack
from tiering.model.scaling import Decision, Sample, Scaled, ScalingPolicy, ScalingState
from tiering.policy.scaling import DEFAULTS, parse_scaling
from tiering.scaling.notes import Notes, read_notes
from tiering.scaling.operated import Operated
from tiering.scaling.plan.decide import decide
from tiering.scaling.port import Executor
from tiering.scaling.shares import is_shared_out, share_out
from tiering.scaling.steps import carry_out, change, demand_unhindered, end_begun, why_busy
from tiering.scaling.stores.redis import MemoryUse, find_stack, measure_use, read_note, write_note
from tiering.settings import Settings, read_policies
from tiering.stores.operators.opening import open_redis_operator
from tiering.stores.redis.slots import read_topology

NOTE = "tiering:scaling"


class EmbeddedRedis:
    """The embedded stack's Redis Cluster as an `Executor`: a node is a master with its replica."""

    def __init__(self, url: SecretStr, stack: Stack) -> None:
        self._url, self._stack = url, stack

    def alone(self) -> AbstractContextManager[None]:
        """See `Executor.alone`."""
        return self._stack.state.locked("scaling")

    def hindrance(self) -> str:
        """Name further regions: they would lack the copy of a new master."""
        return "another region keeps a copy of each master" if self._stack.regions() else ""

    def count(self) -> int:
        """Count the masters that there are to be."""
        return self._stack.redis.pairs

    def add(self, nodes: int = 1) -> None:
        """Start masters with a replica each, and give them their share of the slots."""
        self._stack.add_redis(nodes)
        share_out(self._url)

    def remove(self, nodes: int = 1) -> None:
        """Give the slots of the newest masters to the others, and end them with their replicas."""
        share_out(self._url, without=self._stack.redis.part(nodes))
        self._stack.remove_redis(nodes)

    def is_settled(self) -> bool:
        """Tell whether every server runs and has its share."""
        return None not in self._stack.status().values() and is_shared_out(self._url)

    def settle(self) -> None:
        """Start what does not run, end moves that were begun, and share the slots out."""
        self._stack.up()
        share_out(self._url)


@dataclass(frozen=True, slots=True)
class Scaling:
    """How a store stands, and what is decided.

    Attributes:
        policy: the owner's, or the usual one.
        is_automatic: the policy file has it.
        nodes: that there are.
        use: of each master.
        used, taken: shares of all memory: what was used lately, and what is there at all.
        changed_at: when the number of nodes last changed, or since when it is noted.
        decision: for now.
    """

    policy: ScalingPolicy
    is_automatic: bool
    nodes: int
    use: tuple[MemoryUse, ...]
    used: float
    taken: float
    changed_at: datetime
    decision: Decision


def look(settings: Settings, now: datetime) -> Scaling:
    """Measure the Redis Cluster, and decide; change nothing.

    Raises:
        SettingsError: no Redis is set, or it is not one that can be scaled from here.
        StoreUnavailable: a master does not answer.
    """
    url, executor = _redis(settings)
    return _look(settings, url, executor, now)[0]


def step(settings: Settings, now: datetime, say: Callable[[str], None] = lambda _: None) -> Scaling:
    """Measure, note it, decide, and carry the decision out; raises as `look`."""
    url, executor = _redis(settings)
    if executor.hindrance():
        return _look(settings, url, executor, now)[0]
    with executor.alone():
        end_begun(executor, say)
        found, notes = _look(settings, url, executor, now)
        write_note(url, NOTE, (Notes(now) if carry_out(executor, found.decision, say) else notes).as_text())
    return found


def change_to(settings: Settings, nodes: int, now: datetime, say: Callable[[str], None] = lambda _: None) -> int:
    """Have a number of nodes that a person wants; return how many there were.

    Raises:
        BadArgument: the policy does not allow so many, or so few.
    """
    url, executor = _redis(settings)
    policy, _ = read_policy(settings)
    if not policy.nodes_min <= nodes <= policy.nodes_max:
        cause = f"there may be {policy.nodes_min} to {policy.nodes_max}"
        raise errors.BadArgument("scale", f"Redis to {nodes} nodes", cause, "See auto_scaling in the policy file.")
    demand_unhindered(executor, "Redis")
    with executor.alone():
        before = executor.count()
        end_begun(executor, say)
        if change(executor, nodes, say):
            write_note(url, NOTE, Notes(now).as_text())
    return before


def read_policy(settings: Settings) -> tuple[ScalingPolicy, bool]:
    """Read what the owner wants of Redis; where the policy file says nothing, the usual, and False."""
    found = parse_scaling(read_policies(settings.policies), str(settings.policies)).get(Scaled.REDIS)
    return found or DEFAULTS[Scaled.REDIS], found is not None


def _redis(settings: Settings) -> tuple[SecretStr, Executor]:
    """Find what can scale Redis: its operator, or the stack whose files are where the server says."""
    if settings.redis_url is None:
        raise errors.SettingsError("read settings", "TIERING_REDIS_URL", "not set", "There is no Redis to scale.")
    if settings.redis_operator:
        return settings.redis_url, Operated(open_redis_operator(settings.redis_operator))
    if (stack := find_stack(settings.redis_url)) is None:
        hint = "Set TIERING_REDIS_OPERATOR, or add nodes by hand; `tiering sessions rebalance` evens out the load."
        raise errors.Unsupported("scale", "Redis", "it is not the embedded stack's of this machine", hint)
    return settings.redis_url, EmbeddedRedis(settings.redis_url, Stack(stack, services={"redis"}))


def _look(settings: Settings, url: SecretStr, executor: Executor, now: datetime) -> tuple[Scaling, Notes]:
    policy, is_automatic = read_policy(settings)
    nodes, use = executor.count(), measure_use(url, read_topology(url))
    limit = sum(one.bytes_max for one in use)
    used, taken = (sum(getattr(one, name) for one in use) / limit for name in ("used_bytes", "taken_bytes"))
    notes = read_notes(read_note(url, NOTE), now).with_sample(Sample(now, used, nodes))
    copied = [one.master for one in use if one.is_being_copied]
    busy = f"a copy of {copied[0]} is being made" if copied else why_busy(executor)
    decision = decide(notes.samples, policy, ScalingState(nodes, notes.changed_at, busy), now)
    return Scaling(policy, is_automatic, nodes, tuple(use), used, taken, notes.changed_at, decision), notes
