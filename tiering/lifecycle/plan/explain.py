"""Explain a unit: list each policy rule that applies to it, with the unit's age, the threshold and the due date.

This only describes the rules that moves.py applies; it decides nothing.
"""

from __future__ import annotations

from dataclasses import dataclass
from datetime import datetime, timedelta

from tiering.lifecycle.plan.moves import has_passed
from tiering.lifecycle.plan.placement import SHIFTED, ActivePins, shifted
from tiering.model import Dataset, Pin, Residence, Span, Transition
from tiering.policy.spans import due, subtract


@dataclass(frozen=True, slots=True)
class EvaluatedRule:
    """One stage of the policy, evaluated for one unit.

    Attributes:
        target: the storage class of an ARCHIVE, otherwise empty.
        value: the unit's age, from its end to the reference clock.
        threshold: the age in force, after pins.
        policy: the age in the policy file. It differs from the threshold if a pin shifts it.
        verdict: "done", "due", "waits", "held" or "later" (due, but another transition comes first).
    """

    transition: Transition
    target: str
    value: str
    threshold: str
    policy: str
    due_at: datetime
    verdict: str


def rules_of(
    dataset: Dataset, home: Residence, pins: ActivePins, reference: datetime | None, coming: Transition | None
) -> tuple[EvaluatedRule, ...]:
    """List a unit's rules in lifecycle order.

    `reference` is the clock that ages are measured against, or None if the dataset has no rows. `coming` is the
    transition that is planned for the unit.
    """
    plain, policy = dataset.policy, shifted(dataset.policy, pins, home.unit)
    if plain.skips_warm and coming is Transition.HOT_TO_WARM:
        coming = Transition.WARM_TO_COLD
    stages = [
        (Transition.HOT_TO_WARM, "", policy.hot_to_warm, plain.hot_to_warm),
        (Transition.COMPRESS, "", policy.compression, plain.compression),
        (Transition.WARM_TO_COLD, "", policy.warm_to_cold, plain.warm_to_cold),
        *((Transition.ARCHIVE, str(name), age, age) for name, age in dataset.storage),
        (Transition.EXPIRE, "", policy.retention, plain.retention),
    ]
    return tuple(
        EvaluatedRule(
            transition=step,
            target=target,
            value=_age(home.unit.end, reference),
            threshold=str(age),
            policy=str(written),
            due_at=due(home.unit.end, age),
            verdict=_verdict(dataset, home, step, target, age, reference, coming),
        )
        for step, target, age, written in stages
        if age is not None
    )


def pins_on(home: Residence, pins: ActivePins) -> tuple[Pin, ...]:
    """List the pins that govern a unit. Its own pins take precedence over the dataset's."""
    governing = (pins.find(home.unit, step) for step in SHIFTED)
    return tuple(pin for pin in governing if pin)


def _age(end: datetime, reference: datetime | None) -> str:
    if reference is None:
        return "unknown: the dataset has no rows"
    if reference < end:
        return "not over yet"
    hours = (reference - end) // timedelta(hours=1)
    days, hours = divmod(hours, 24)
    return f"{days}d{hours}h" if hours else f"{days}d"


def _verdict(
    dataset: Dataset,
    home: Residence,
    step: Transition,
    target: str,
    age: Span,
    reference: datetime | None,
    coming: Transition | None,
) -> str:
    if has_passed(dataset, home, step, target):
        return "done"
    if reference is None or home.unit.end > subtract(reference, age):
        return "waits"
    if step is Transition.EXPIRE and home.hold:
        return "held"
    return "due" if step is coming else "later"
