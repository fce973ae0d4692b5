"""Score data by how often it is read, and save the resulting decisions to move it earlier or later (placement).

This module moves nothing. A saved decision (a *pin*) only changes the date on which later plans find a move due. If
Redis is absent or down, read rates are unknown and nothing changes. Existing decisions then expire on their own.
"""

from __future__ import annotations

import logging
from collections.abc import Sequence
from dataclasses import dataclass
from datetime import datetime

from tiering import errors
from tiering.lifecycle.plan.placement import PlacementDecision, PlacementOutcome, describe_shift, plan_placement
from tiering.lifecycle.planning.age_rule import with_age_rule
from tiering.lifecycle.planning.survey import survey_dataset
from tiering.model import Dataset, Heat, Residence
from tiering.stores.ledger import placement
from tiering.stores.ledger.units import append_audit
from tiering.stores.opening import Stores
from tiering.stores.redis.heat import HeatCounters

log = logging.getLogger(__name__)

Survey = tuple[Sequence[Residence], datetime | None]
"""Where each time range of a dataset is stored, together with the time of the dataset's newest row."""


@dataclass(frozen=True, slots=True)
class AppliedPlacement:
    """The decisions to move data earlier or later that one placement run made, and which of them it saved.

    Attributes:
        outcome: Every decision, with its score.
        written: The changes that this run saved.
        left: The changes that were skipped because another run had changed the same decision meanwhile.
    """

    outcome: PlacementOutcome
    written: tuple[PlacementDecision, ...] = ()
    left: tuple[PlacementDecision, ...] = ()

    @property
    def shifts_changed(self) -> int:
        """The number of moves whose date was changed. Decisions that were only renewed do not count."""
        return sum(decision.verb != "renew" for decision in self.written)


def read_heat(heat: HeatCounters, dataset: str, now: datetime) -> Heat:
    """Read a dataset's read rates from Redis. If Redis is absent, down or denies access, return "unknown" instead of
    raising.
    """
    try:
        return heat.read(dataset, now)
    except errors.TieringError as exc:
        # Running without Redis is a valid configuration and needs no warning.
        log.log(
            logging.WARNING if heat.url else logging.INFO,
            "The access counters (heat) of %s are not available: %s",
            dataset,
            exc,
        )
        return Heat()


def score_dataset(
    stores: Stores, heat: HeatCounters, dataset: Dataset, now: datetime, surveyed: Survey | None = None
) -> PlacementOutcome:
    """Decide which of a dataset's moves to advance or delay, based on read rates, without saving anything.

    If the locations of the time ranges are already known, pass them as `surveyed`.
    """
    residences, newest = surveyed or survey_dataset(stores, dataset, is_routine=True)
    dataset_heat = read_heat(heat, dataset.name, now)
    pins = placement.list_pins(stores.warm, dataset.name)
    return plan_placement(
        with_age_rule(stores, dataset), stores.policies.placement, residences, newest, dataset_heat, pins, now
    )


def place_dataset(stores: Stores, dataset: Dataset, now: datetime, actor: str, *, dry_run: bool) -> AppliedPlacement:
    """Decide which of a dataset's moves to advance or delay, and save those decisions unless this is a dry run."""
    outcome = score_dataset(stores, stores.heat, dataset, now)
    return AppliedPlacement(outcome) if dry_run else apply_placement(stores, outcome, actor)


def apply_placement(stores: Stores, outcome: PlacementOutcome, actor: str) -> AppliedPlacement:
    """Save decisions to advance or delay moves, with an audit record for each changed date, in one transaction.

    This is safe to repeat, because each decision only replaces the earlier decision that it was based on.
    """
    if not outcome.changes:
        return AppliedPlacement(outcome)
    saved_decisions: list[PlacementDecision] = []
    lost_decisions: list[PlacementDecision] = []
    with stores.warm.transaction("record pins of", outcome.dataset) as connection:
        for decision in outcome.changes:
            assert decision.pin is not None
            if placement.put_pin(connection, decision.pin, decision.last):
                saved_decisions.append(decision)
            else:
                lost_decisions.append(decision)
        # Last, because appending to the audit chain blocks all other appends until this transaction commits.
        for decision in saved_decisions:
            if decision.verb != "renew":
                append_audit(
                    connection, actor, decision.verb, outcome.dataset, decision.score.begin, _audit_details(decision)
                )
    return AppliedPlacement(outcome, tuple(saved_decisions), tuple(lost_decisions))


def _audit_details(decision: PlacementDecision) -> dict[str, object]:
    pin = decision.pin
    assert pin is not None
    return {
        "transition": pin.transition,
        "shift": describe_shift(pin.shift_seconds),
        "shift_seconds": pin.shift_seconds,
        "shift_seconds_before": decision.last.shift_seconds if decision.last else 0,
        "score": str(decision.score),
        "until": pin.until,
    }


def format_decisions(outcome: PlacementOutcome) -> dict[datetime | None, tuple[str, ...]]:
    """Format the decisions to advance or delay moves as text lines per time range: each factor, the total and the
    effect.
    """
    by_unit: dict[datetime | None, tuple[str, ...]] = {None: (f"heat: {outcome.heat}",)}
    for decision in outcome.decisions:
        score = decision.score
        total = f"total {score.total:+d}: {score.tier or 'undecided, heat is unknown'}"
        lines = (*map(str, score.terms), total, f"{decision.transition or 'no transition'}: {decision.text}")
        by_unit[score.begin] = (*by_unit.get(score.begin, ()), *lines)
    return by_unit
