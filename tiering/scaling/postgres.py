"""Scale the replicas of PostgreSQL: measure, decide, and carry it out. Where notes are lost, counting begins anew."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, replace
from datetime import datetime

from tiering import errors
from tiering.embedded.replicas import REPLICAS_MAX
from tiering.model.scaling import Action, Decision, Sample, Scaled, ScalingPolicy, ScalingState
from tiering.policy.scaling import DEFAULTS, parse_scaling
from tiering.scaling.notes import Notes, read_notes
from tiering.scaling.plan.decide import decide
from tiering.scaling.replicas import ProcessorUse, Replicas, open_replicas
from tiering.scaling.steps import carry_out, change, demand_unhindered, end_begun, why_busy
from tiering.settings import Settings, read_policies


@dataclass(frozen=True, slots=True)
class ReplicaScaling:
    """How the replicas stand, and what is decided.

    Attributes:
        policy: the owner's, or the usual one.
        is_automatic: the policy file has it.
        nodes: replicas that there are.
        use: of each; of the primary while there is none.
        used: by all of them together; None: nothing was measured.
        changed_at: when their number last changed, or since when it is noted.
        decision: for now.
    """

    policy: ScalingPolicy
    is_automatic: bool
    nodes: int
    use: tuple[ProcessorUse, ...]
    used: float | None
    changed_at: datetime
    decision: Decision


def look(settings: Settings, now: datetime) -> ReplicaScaling:
    """Measure the readers, and decide; change nothing.

    Raises:
        Unsupported: it is not the embedded one, and no operator is named.
        StoreUnavailable: it does not answer.
    """
    return _look(settings, open_replicas(settings), now)[0]


def step(settings: Settings, now: datetime, say: Callable[[str], None] = lambda _: None) -> ReplicaScaling:
    """Measure, note it, decide, and carry the decision out; raises as `look`."""
    executor = open_replicas(settings)
    with executor.alone():
        end_begun(executor, say)
        found, notes = _look(settings, executor, now)
        executor.keep(Notes(now) if carry_out(executor, found.decision, say) else notes)
    return found


def change_to(settings: Settings, nodes: int, now: datetime, say: Callable[[str], None] = lambda _: None) -> int:
    """Have a number of replicas that a person wants; return how many there were.

    Raises:
        BadArgument: the policy does not allow so many, or so few.
        Unsupported: there are further regions, or its operator is at work.
    """
    executor = open_replicas(settings)
    policy, is_automatic = read_policy(settings)
    fewest = policy.nodes_min if is_automatic else 0
    if not fewest <= nodes <= policy.nodes_max:
        cause = f"there may be {fewest} to {policy.nodes_max}"
        hint = "See auto_scaling in the policy file."
        raise errors.BadArgument("scale", f"PostgreSQL to {nodes} replicas", cause, hint)
    demand_unhindered(executor, "PostgreSQL")
    with executor.alone():
        before = executor.count()
        end_begun(executor, say)
        if change(executor, nodes, say):
            executor.keep(Notes(now))
    return before


def read_policy(settings: Settings) -> tuple[ScalingPolicy, bool]:
    """Read what the owner wants of the replicas; where the policy file says nothing, the usual, and False.

    Never more than the embedded server has room for.
    """
    found = parse_scaling(read_policies(settings.policies), str(settings.policies)).get(Scaled.POSTGRESQL)
    policy = found or DEFAULTS[Scaled.POSTGRESQL]
    if settings.hot_pg_operator:
        return policy, found is not None
    nodes_min, nodes_max = min(policy.nodes_min, REPLICAS_MAX), min(policy.nodes_max, REPLICAS_MAX)
    return replace(policy, nodes_min=nodes_min, nodes_max=nodes_max), found is not None


def _look(settings: Settings, executor: Replicas, now: datetime) -> tuple[ReplicaScaling, Notes]:
    policy, is_automatic = read_policy(settings)
    nodes = executor.count()
    notes = read_notes(executor.recall(), now)
    use, used = executor.measure(now)
    if used is not None:
        notes = notes.with_sample(Sample(now, used, nodes))
    if is_automatic:
        decision = _decide(notes, policy, executor, now)
    else:
        decision = Decision(Action.STAY, nodes, f"the policy file has no auto_scaling.{Scaled.POSTGRESQL}")
    return ReplicaScaling(policy, is_automatic, nodes, use, used, notes.changed_at, decision), notes


def _decide(notes: Notes, policy: ScalingPolicy, executor: Replicas, now: datetime) -> Decision:
    nodes, busy = executor.count(), why_busy(executor)
    # What the owner wants at least is there at once: no rest counts, and not one replica at a time.
    is_short = nodes < policy.nodes_min
    decision = decide(notes.samples, policy, ScalingState(nodes, None if is_short else notes.changed_at, busy), now)
    return replace(decision, nodes=policy.nodes_min) if is_short and decision.action is Action.OUT else decision
