"""Collect the results of a run that moves data between tiers, and summarize them in one line."""

from __future__ import annotations

from collections import defaultdict
from dataclasses import dataclass, field

from tiering.lifecycle.plan.steps import name_units
from tiering.model import Move, Plan, Receipt, State, Transition, Unit
from tiering.model.results import MoveResult
from tiering.model.space import BudgetWait
from tiering.model.tenants import TenantExpiry
from tiering.model.text import abbreviate, plural

BLOCKING_REASONS = ("waiting_for_backup", "family", "overlap")
"""The reasons for not moving a time range that a run's summary mentions, in addition to quarantine."""


def is_finished(receipt: Receipt) -> bool:
    """Return whether a move has committed."""
    return receipt.state in (State.COMMITTED, State.RECLAIMED) and not is_outdated(receipt)


def is_outdated(receipt: Receipt) -> bool:
    """Return whether a move was cancelled because its source had changed."""
    return receipt.state is State.RECLAIMED and bool(receipt.problem) and not receipt.row_count


@dataclass
class RunReport:
    """The results so far of a run that moves data between tiers.

    Attributes:
        due: The planned moves.
        move_ids, receipts: The IDs and results of the moves that the run worked on, including failed ones.
        problems: The error for each time range or dataset that failed.
        leased: The time ranges that were skipped because another run is moving them, with a message for each.
        blocked: The time ranges that cannot move yet, with the reason for each.
        found_quarantined: The time ranges that were already quarantined when the run planned them.
        held_back: The message for each dataset whose expiry an unconfirmed date holds back. It is a problem too, unless
            the run is a dry run.
        waits: The moves that were postponed for lack of disk or WAL space.
        backlog: The number of due moves that were left to the next run, because this run reached its size limit.
        out_of_time: The datasets whose work was not started or not finished, because the run reached its time limit.
    """

    is_dry_run: bool = False
    due: list[Move] = field(default_factory=list)
    move_ids: set[int] = field(default_factory=set)
    receipts: list[Receipt] = field(default_factory=list)
    problems: dict[str, str] = field(default_factory=dict)
    leased: dict[str, str] = field(default_factory=dict)
    blocked: dict[str, str] = field(default_factory=dict)
    found_quarantined: list[Unit] = field(default_factory=list)
    held_back: dict[str, str] = field(default_factory=dict)
    waits: list[BudgetWait] = field(default_factory=list)
    backlog: int = 0
    tenant_expiries: list[TenantExpiry] = field(default_factory=list)
    out_of_time: list[str] = field(default_factory=list)

    def add_plan(self, plan: Plan) -> None:
        """Add a plan's moves and its blocked time ranges to the report. A later plan can unblock a range."""
        known_moves = {(move.unit, move.transition) for move in self.due}
        self.due += [move for move in plan.moves if (move.unit, move.transition) not in known_moves]
        if plan.held_back:
            self.held_back[plan.dataset] = plan.held_back
            if not self.is_dry_run:
                self.problems[plan.dataset] = plan.held_back
        for move in plan.moves:
            self.blocked.pop(move.unit.name, None)
        for stay in plan.stays:
            reason = stay.reasons[0]
            self.blocked.pop(stay.unit.name, None)
            if reason.code == "quarantined":
                self.found_quarantined.append(stay.unit)
            elif reason.code == "leased":
                self.leased[str(stay.unit)] = f"{stay.unit}: {reason.text}"
            elif reason.code in BLOCKING_REASONS:
                self.blocked[stay.unit.name] = reason.text

    def describe_waits(self) -> list[str]:
        """Return messages that explain why some due moves were left to a later run."""
        texts = [f"{wait.dataset}: {wait.text}" for wait in self.waits if not wait.is_stalled]
        if self.is_dry_run:
            texts += [text.removesuffix(".") for text in self.held_back.values()]
        if self.blocked:
            unit, reason = next(iter(self.blocked.items()))
            texts.append(f"{plural(len(self.blocked), 'unit')} cannot move yet ({unit}: {reason})")
        return texts

    def to_result(self) -> MoveResult:
        """Build the flow's result, with a one-line summary. A postponed move that needs an operator counts as a
        problem.
        """
        last_receipts = {receipt.unit.name: receipt for receipt in self.receipts}.values()
        finished = [receipt for receipt in last_receipts if is_finished(receipt)]
        newly_quarantined = [receipt.unit for receipt in self.receipts if receipt.state is State.QUARANTINED]
        quarantined = tuple({unit.name: str(unit) for unit in self.found_quarantined + newly_quarantined}.values())
        problems = {wait.dataset: wait.text for wait in self.waits if wait.is_stalled} | self.problems

        clauses = [f"{plural(len(finished), 'unit')} done"]
        if self.is_dry_run:
            clauses = [f"{plural(len(self.due), 'move')} due", "dry run, nothing was changed"]
        if quarantined:
            clauses.append(f"{len(quarantined)} in quarantine until `tiering release`: {abbreviate(quarantined)}")
        clauses += map(str, self.tenant_expiries)
        clauses += self.describe_waits()
        if self.leased:
            clauses.append(f"{len(self.leased)} left to another run")
        if not problems:  # otherwise the message is for their causes
            clauses += _describe_moves(finished)
        if self.backlog:
            clauses.append(f"{plural(self.backlog, 'unit')} left to the next run by `sweep.run_budget`")
        return MoveResult(
            summary="; ".join(clauses),
            count=len(finished),
            problems=problems,
            due=tuple(self.due),
            receipts=tuple(self.receipts),
            quarantined=quarantined,
            waiting=tuple(self.waits),
            backlog=self.backlog,
            tenant_expiries=tuple(self.tenant_expiries),
        )


def _describe_moves(receipts: list[Receipt]) -> list[str]:
    """List the moved time ranges for each kind of move, as in `merge: orders/2025-01-01, items/2025-01-01`."""
    units: dict[tuple[Transition, str], list[Unit]] = defaultdict(list)
    for receipt in receipts:
        units[receipt.transition, receipt.unit.dataset].append(receipt.unit)
    names: dict[Transition, list[str]] = defaultdict(list)
    for (transition, _), dataset_units in units.items():
        names[transition].append(name_units(sorted(dataset_units)))
    return [f"{transition}: {abbreviate(unit_names)}" for transition, unit_names in names.items()]
