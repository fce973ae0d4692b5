"""List the policy rules that apply to a time range, each with its threshold and due date, for `tiering explain`.

This module only describes the rules that moves.py applies. It decides nothing.
"""

from __future__ import annotations

from dataclasses import dataclass
from datetime import datetime, timedelta

from tiering.lifecycle.plan.moves import has_passed
from tiering.lifecycle.plan.placement import SHIFTABLE_TRANSITIONS, ActivePins, shift_policy
from tiering.model import Dataset, Pin, Plan, Residence, Span, Transition
from tiering.policy.spans import due_time, subtract_span


@dataclass(frozen=True, slots=True)
class EvaluatedRule:
    """One age rule of the policy, such as "move to S3 after 90 days", evaluated for one time range.

    Attributes:
        target: The S3 storage class, if the rule changes the class. Otherwise empty.
        value: The time range's current age.
        threshold: The age at which the rule applies, after any adjustment for how often the data is read.
        policy: The unadjusted age in the policy file.
        verdict: "done", "due", "waits", "held" or "later" (due, but another move comes first).
    """

    transition: Transition
    target: str
    value: str
    threshold: str
    policy: str
    due_at: datetime
    verdict: str


def evaluate_rules(
    dataset: Dataset, residence: Residence, pins: ActivePins, plan: Plan, next_step: Transition | None
) -> tuple[EvaluatedRule, ...]:
    """Evaluate each age rule of the policy for one time range, in the order in which the rules take effect.

    Ages are measured as in `plan`. `next_step` is the move that is planned for the range.
    """
    base_policy = dataset.policy
    policy = shift_policy(dataset.policy, pins, residence.unit)
    if base_policy.skips_warm and next_step is Transition.HOT_TO_WARM:
        next_step = Transition.WARM_TO_COLD
    stages = [
        (Transition.HOT_TO_WARM, "", policy.hot_to_warm, base_policy.hot_to_warm),
        (Transition.COMPRESS, "", policy.compression, base_policy.compression),
        (Transition.WARM_TO_COLD, "", policy.warm_to_cold, base_policy.warm_to_cold),
        *((Transition.ARCHIVE, str(name), age, age) for name, age in dataset.storage),
        (Transition.EXPIRE, "", policy.retention, base_policy.retention),
    ]
    references = dict.fromkeys(Transition, plan.reference) | {Transition.EXPIRE: plan.expiry_reference}
    return tuple(
        EvaluatedRule(
            transition=step,
            target=target,
            value=_format_age(residence.unit.end, references[step]),
            threshold=str(age),
            policy=str(base_age),
            due_at=due_time(residence.unit.end, age),
            verdict=_rule_verdict(dataset, residence, step, target, age, references[step], next_step),
        )
        for step, target, age, base_age in stages
        if age is not None
    )


def governing_pins(residence: Residence, pins: ActivePins) -> tuple[Pin, ...]:
    """List the decisions that move this time range earlier or later than the policy. Its own override the dataset's."""
    candidates = (pins.find(residence.unit, step) for step in SHIFTABLE_TRANSITIONS)
    return tuple(pin for pin in candidates if pin)


def _format_age(end: datetime, reference: datetime | None) -> str:
    if reference is None:
        return "unknown: the dataset has no rows"
    if reference < end:
        return "not over yet"
    hours = (reference - end) // timedelta(hours=1)
    days, hours = divmod(hours, 24)
    return f"{days}d{hours}h" if hours else f"{days}d"


def _rule_verdict(
    dataset: Dataset,
    residence: Residence,
    step: Transition,
    target: str,
    age: Span,
    reference: datetime | None,
    next_step: Transition | None,
) -> str:
    if has_passed(dataset, residence, step, target):
        return "done"
    if reference is None or residence.unit.end > subtract_span(reference, age):
        return "waits"
    if step is Transition.EXPIRE and residence.hold:
        return "held"
    if residence.has_only_waiting_rows:
        return "waits"
    return "due" if step is next_step else "later"
