"""Carry out what was decided on a store's nodes, whichever store it is.

Does not: decide (scaling/plan/decide.py), or keep others from doing the same at once.
"""

from __future__ import annotations

from collections.abc import Callable

from tiering import errors
from tiering.model.scaling import Action, Decision
from tiering.scaling.port import Executor

Say = Callable[[str], None]


def end_begun(executor: Executor, say: Say) -> None:
    """End what broke off, if anything did."""
    if not (executor.hindrance() or executor.is_settled()):
        say("ending what was begun")
        executor.settle()


def why_busy(executor: Executor) -> str:
    """Say why no step is taken now; empty if one may be."""
    return executor.hindrance() or ("" if executor.is_settled() else "the last change has not ended")


def demand_unhindered(executor: Executor, store: str) -> None:
    """Refuse a person's own number of nodes with `Unsupported` while something is in the way."""
    if cause := executor.hindrance():
        raise errors.Unsupported(
            "scale", store, cause, "Nothing was changed; see the limits in docs/guides/scaling.md."
        )


def carry_out(executor: Executor, decision: Decision, say: Say) -> bool:
    """Do what was decided; tell whether that changed anything."""
    if decision.action is Action.STAY:
        return False
    return change(executor, decision.nodes, say, f": {decision.reason}")


def change(executor: Executor, nodes: int, say: Say, why: str = "") -> bool:
    """Have a number of nodes; tell whether there was another."""
    before = executor.count()
    if nodes == before:
        return False
    say(f"{before} → {nodes} nodes{why}")
    executor.add(nodes - before) if nodes > before else executor.remove(before - nodes)
    return True
