"""Collect the information that `tiering plan` and `tiering explain` show about which data moves when, and why.

This module changes nothing.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass
from datetime import datetime
from typing import Any

from tiering.lifecycle import saved_plans
from tiering.lifecycle.integrity import validation_results
from tiering.lifecycle.plan.explain import EvaluatedRule, evaluate_rules, governing_pins
from tiering.lifecycle.plan.past_retention import PastRetention
from tiering.lifecycle.plan.waiting import summarize_waiting
from tiering.lifecycle.planning import placement
from tiering.lifecycle.retention.past_retention import past_retention_of
from tiering.model import Dataset, Pin, Plan, Reason, Tier, Transition, Unit
from tiering.settings import Settings
from tiering.stores.opening import Stores


@dataclass(frozen=True, slots=True)
class ExplainedPlans:
    """The output of `tiering plan`: the plans, notes on data that can never move, and rows past their retention."""

    plans: saved_plans.EstimatedPlans
    notes: dict[str, tuple[Reason, ...]]
    past_retention: list[PastRetention]


@dataclass(frozen=True, slots=True)
class UnitExplanation:
    """Where the rows of one time range are, and when they move next. The fields are the keys of `tiering explain
    --json`.
    """

    unit: str
    tier: Tier
    storage_class: str
    compressed: bool
    state: str
    transition: Transition | None
    generation: int
    rows: int
    size_bytes: int
    late_rows: int
    waiting_rows: int
    location: str
    next: Transition | None
    due_at: datetime | None
    next_date: datetime | None
    reasons: tuple[Reason, ...]
    rules: tuple[EvaluatedRule, ...]
    pins: tuple[Pin, ...]
    hold: str | None
    lease: str | None
    rehydrated_until: datetime | None
    placement: tuple[str, ...]
    validation: dict[str, Any] | None
    route: str
    route_reason: str


@dataclass(frozen=True, slots=True)
class DatasetExplanation:
    """The output of `tiering explain --json`. Ages are measured up to `reference`, and `data_docs` is a URL."""

    now: datetime
    dataset: str
    reference: datetime | None
    notes: tuple[Reason, ...]
    units: list[UnitExplanation]
    placement: tuple[str, ...]
    data_docs: str | None


def explain_plans(stores: Stores, datasets: Iterable[Dataset], now: datetime, *, is_routine: bool) -> ExplainedPlans:
    """Plan the datasets' moves, and add notes on data that cannot move and on rows past their retention."""
    plans = saved_plans.make_plans(stores, datasets, now, is_routine=is_routine)
    notes = {}
    past_retention = []
    for survey in plans.surveyed:
        waiting = summarize_waiting(survey.dataset, survey.residences, survey.plan.reference)
        if reasons := saved_plans.find_plan_notes(stores, survey.dataset) + waiting + _note_held_back(survey.plan):
            notes[survey.dataset.name] = reasons
        if overdue := past_retention_of(stores, survey.dataset, survey.residences, survey.newest, now):
            past_retention.append(overdue)
    return ExplainedPlans(plans, notes, past_retention)


def _note_held_back(plan: Plan) -> tuple[Reason, ...]:
    return (Reason("unconfirmed_date", plan.held_back),) if plan.held_back else ()


def explain_dataset(
    settings: Settings, stores: Stores, dataset: Dataset, now: datetime, only_unit: Unit | None, *, with_placement: bool
) -> DatasetExplanation:
    """Describe where each time range of a dataset is stored and when it moves next, optionally for `only_unit`
    alone.
    """
    plans = saved_plans.make_plans(stores, [dataset], now)
    (survey,) = plans.surveyed
    notes = saved_plans.find_dataset_notes(stores, dataset)
    notes += summarize_waiting(dataset, survey.residences, survey.plan.reference)
    notes += _note_held_back(survey.plan)
    notes += tuple(Reason("budget", wait.text) for wait in plans.waits)
    decisions = {}
    if with_placement:
        outcome = placement.score_dataset(stores, stores.heat, dataset, now, (survey.residences, survey.newest))
        decisions = placement.format_decisions(outcome)
    results = validation_results.newest_by_unit(stores.warm, dataset.name)
    moves = survey.moves
    stays = survey.stays
    estimates = {estimate.move.unit.begin: estimate for estimate in plans.estimates}
    units = []
    for residence in survey.residences:
        unit = residence.unit
        if only_unit and unit.begin != only_unit.begin:
            continue
        move = moves.get(unit.begin)
        stay = stays.get(unit.begin)
        estimate = estimates.get(unit.begin)
        result = results.get(unit.name)
        next_transition = move.transition if move else None
        explanation = UnitExplanation(
            unit=str(unit),
            tier=residence.tier,
            storage_class=residence.storage_class,
            compressed=residence.is_compressed,
            state=residence.move_state or "at rest",
            transition=residence.move_transition,
            generation=unit.generation,
            rows=residence.row_count,
            size_bytes=residence.size_bytes,
            late_rows=residence.late_count,
            waiting_rows=residence.waiting_count,
            location=residence.location,
            next=next_transition,
            due_at=move.due_at if move else None,
            next_date=stay.next_date if stay else None,
            reasons=stay.reasons if stay else (),
            rules=evaluate_rules(dataset, residence, survey.pins, survey.plan, next_transition),
            pins=governing_pins(residence, survey.pins),
            hold=residence.hold,
            lease=residence.lease_owner,
            rehydrated_until=residence.rehydrated_until,
            placement=decisions.get(unit.begin, ()),
            validation=validation_results.describe_result(settings, result) if result else None,
            route=estimate.route if estimate else "",
            route_reason=estimate.route_reason if estimate else "",
        )
        units.append(explanation)
    index = validation_results.data_docs_url(settings, validation_results.index_page(dataset.name))
    return DatasetExplanation(now, dataset.name, survey.plan.reference, notes, units, decisions.get(None, ()), index)
