"""The main loop of a run, which decides in which order datasets are prepared, planned and moved.

A run handles one *family* (a parent table with its child tables) at a time. It prepares every table of the family, and
then plans and moves them in *rounds*, each of which covers some kinds of move.

A large backlog is split into *passes* of limited size, oldest rows first. A run that a Prefect deployment started makes
only one pass and leaves the rest to another run, so that other flows can use the worker in between.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import AbstractContextManager
from dataclasses import replace
from datetime import datetime
from functools import partial
from typing import Protocol

from tiering import errors
from tiering.lifecycle.plan.backlog import PassBudget
from tiering.lifecycle.plan.moves import LEAVING_HOT, LateRows, is_needless_round, plan_rounds
from tiering.lifecycle.plan.run_report import RunReport, is_finished, is_outdated
from tiering.lifecycle.plan.steps import MoveGroup
from tiering.model import Dataset, Move, Plan, Receipt, Transition, Unit
from tiering.model.space import BudgetWait
from tiering.model.tenants import TenantExpiry

UnitFilter = Callable[[Unit], bool]


class RunSteps(Protocol):
    """The interface through which a run does its I/O, either directly or as Prefect tasks. It makes no decisions."""

    def prepare(self, dataset: str) -> None:
        """Create the dataset's supporting tables, and finish what a crashed run left incomplete."""

    def plan(self, dataset: str, transitions: Sequence[Transition], late_rows: LateRows) -> Plan:
        """Plan which of a dataset's time ranges are due for the given kinds of move, without changing anything."""

    def begin(self, plan: Plan) -> list[MoveGroup]:
        """Record the planned moves that fit into the disk and WAL limits, and return them in groups."""

    def move(self, groups: Sequence[MoveGroup], on_end: Callable[[MoveGroup], None]) -> None:
        """Run all move steps for each group, and call `on_end` with the group's final state."""

    def defer(self, plan: Plan) -> BudgetWait:
        """Record that the planned moves must wait for a later run, because they exceed the disk or WAL limit."""

    def take_receipts(self, dataset: str, move_ids: Sequence[int], failures: Mapping[str, str]) -> list[Receipt]:
        """Read the results of the moves of one plan."""

    def track_progress(self, plan: Plan) -> AbstractContextManager[Callable[[int], None]]:
        """Show progress while a plan's moves run. The caller passes the number of newly ended moves to the yielded
        function.
        """

    def report_error(self, dataset: str, error: Exception) -> None:
        """Report the error that stopped the moves of a table and its child tables, or raise it to stop the whole
        run.
        """


class MoveRun:
    """Runs all due moves of some datasets, and collects the results in `report`.

    Args:
        steps: Carries out each step, either directly or as a Prefect task.
        includes: Selects the time ranges that may be moved.
        dry_run: Whether to plan the moves without running them.
        pass_bytes: How many bytes one pass may move before planning again. This is `sweep.run_budget` in the policy.
        hands_over: Whether to make only one pass, and leave the remaining moves to another run.
        expire_tenants: Applies a dataset's `tenant_retention`. It is passed in because it uses `delete`, which this
            package may not import.
        is_time_up: Says whether to start no further pass. A pass that has begun is finished, so that no rows are left
            between two tiers, and no children without their parents.
    """

    def __init__(
        self,
        steps: RunSteps,
        *,
        includes: UnitFilter = lambda _: True,
        dry_run: bool = False,
        pass_bytes: int | None = None,
        hands_over: bool = False,
        expire_tenants: Callable[[str], TenantExpiry] | None = None,
        is_time_up: Callable[[], bool] | None = None,
    ) -> None:
        self._steps = steps
        self._includes = includes
        self._pass_budget = PassBudget(pass_bytes).shortened() if is_time_up else PassBudget(pass_bytes)
        self._is_time_up = is_time_up or (lambda: False)
        self._hands_over = hands_over
        self._expire_tenants = expire_tenants
        self._postponed: set[Unit] = set()
        self._pass_plans: list[Plan] = []
        self.report = RunReport(is_dry_run=dry_run)

    def run(self, datasets: Iterable[Dataset], transitions: Sequence[Transition]) -> RunReport:
        """Run the due moves of the given kinds, and return the report.

        `datasets` must include all their parent and child datasets. If one table and its children fail, the others
        continue.
        """
        roots = [dataset for dataset in datasets if not dataset.parent]
        for index, root in enumerate(roots):
            if root.name in self.report.problems:
                continue
            if self._is_time_up():
                self.report.out_of_time.append(root.name)
                continue
            try:
                self.run_family(root.family, plan_rounds(root, transitions))
                if Transition.EXPIRE in transitions and root.tenant_retention:
                    assert self._expire_tenants is not None
                    expiry = self._expire_tenants(root.name)
                    self.report.tenant_expiries.append(expiry)
                    self.report.problems |= expiry.problems
            except Exception as exc:
                self._steps.report_error(root.name, exc)
                self.report.problems[root.name] = str(exc)
                if isinstance(exc, errors.StoreUnavailable) and exc.store:
                    # Datasets of the same kind need that server too, and each attempt is retried for minutes.
                    blocked_names = [other.name for other in roots[index:] if other.form is root.form]
                    self.report.problems |= dict.fromkeys(blocked_names, str(exc))
        return self.report

    def run_family(self, members: Sequence[Dataset], rounds: Sequence[tuple[Transition, ...]]) -> None:
        """Run the due moves of a table and its child tables, parents first. An error in one table stops them all.

        Each entry of `rounds` lists kinds of move that are planned and run before the next entry.
        """
        if self.report.is_dry_run:
            for member in members:
                self._plan(member, sum(rounds, ()), LateRows.ASSUME_MERGED, self._includes)
            return
        # Every member is prepared before the first move, so that no parent row leaves whose children cannot follow.
        for member in members:
            self._steps.prepare(member.name)
        includes = self._includes
        while True:
            self._postponed = set()
            self._pass_plans = []
            for transitions in rounds:
                if not is_needless_round(transitions, self._pass_plans):
                    self._run_round(members, transitions, includes)
            if self._hands_over or not self._postponed:
                break
            if self._is_time_up():
                self.report.out_of_time.append(members[0].name)
                return
            # Earlier units have had their turn, also those that failed.
            includes = partial(self._includes_from, min(unit.begin for unit in self._postponed))
        self.report.backlog += len(self._postponed)

    def _includes_from(self, begin: datetime, unit: Unit) -> bool:
        return unit.begin >= begin and self._includes(unit)

    def _run_round(self, members: Sequence[Dataset], transitions: Sequence[Transition], includes: UnitFilter) -> None:
        """Run the due moves of the given kinds, first merging any rows that were written after their time range was
        moved.

        Each range is merged only once, because such rows may never stop arriving.
        """
        receipts = self._move_members(members, transitions, LateRows.MERGE_FIRST, includes)
        if set(transitions) <= set(LEAVING_HOT):
            # This ends, because a unit that keeps changing moves in batches (planning/direct_exports.py).
            if outdated_units := {receipt.unit for receipt in receipts if is_outdated(receipt)}:
                self._run_round(members, transitions, outdated_units.__contains__)
            return
        merged_begins = {
            receipt.unit.begin for receipt in receipts if is_finished(receipt) and receipt.transition in LEAVING_HOT
        }
        if merged_begins:
            self._move_members(members, transitions, LateRows.LEAVE, lambda unit: unit.begin in merged_begins)

    def _move_members(
        self, members: Sequence[Dataset], transitions: Sequence[Transition], late_rows: LateRows, includes: UnitFilter
    ) -> list[Receipt]:
        """Plan and run the moves of a table and its child tables one after the other, parents first.

        A child table can only be planned after its parent has moved, because its rows leave the hot tier with the
        parent's.
        """
        receipts: list[Receipt] = []
        stopped_units: list[Unit] = []
        for member in members:
            plan = self._plan(member, transitions, late_rows, includes)
            moves = _without_stopped_units(plan.moves, stopped_units)
            stopped_units += [stay.unit for stay in plan.stays if stay.reasons[0].code == "quarantined"]
            if moves:
                # Children follow their parent, and a unit that was just merged goes on before it has late rows again.
                is_limited = not member.parent and late_rows is not LateRows.LEAVE
                budget = self._pass_budget if is_limited else PassBudget(None)
                member_receipts = self._move_plan(replace(plan, moves=moves, stays=()), budget)
                stopped_units += self._postponed
                stopped_units += [receipt.unit for receipt in member_receipts if not is_finished(receipt)]
                receipts += member_receipts
        return receipts

    def _plan(
        self, dataset: Dataset, transitions: Sequence[Transition], late_rows: LateRows, includes: UnitFilter
    ) -> Plan:
        whole_plan = self._steps.plan(dataset.name, transitions, late_rows)
        moves = tuple(move for move in whole_plan.moves if includes(move.unit))
        stays = tuple(stay for stay in whole_plan.stays if includes(stay.unit))
        plan = replace(whole_plan, moves=moves, stays=stays)
        self.report.add_plan(plan)
        self._pass_plans.append(plan)
        return plan

    def _move_plan(self, plan: Plan, budget: PassBudget) -> list[Receipt]:
        """Run a plan's moves in waves, each consisting of the moves that fit into the disk, WAL and run size limits.

        Each wave starts after the previous one has ended, when it is known how much space is left.
        """
        move_ids: list[int] = []
        with self._steps.track_progress(plan) as advance:

            def on_group_end(group: MoveGroup) -> None:
                self.report.problems |= group.failed
                self.report.leased |= group.leased
                advance(group.size)

            while groups := self._begin_wave(plan, budget):
                begun_units: set[Unit] = set()
                for group in groups:
                    move_ids += group.units.keys()
                    begun_units.update(group.units.values())
                self._steps.move(groups, on_group_end)
                # Only progress counts. Units that fail in every run neither block the others nor start further runs.
                stopped_names = self.report.problems.keys() | self.report.leased.keys()
                for move in plan.moves:
                    if move.unit in begun_units and str(move.unit) not in stopped_names:
                        budget = budget.after(move)
                plan = replace(plan, moves=tuple(move for move in plan.moves if move.unit not in begun_units))
        # If the pass still has room for the remaining moves, another budget has held them back.
        if budget.take(plan.moves):
            self.report.waits.append(self._steps.defer(plan))
        else:
            self._postponed.update(move.unit for move in plan.moves)
        receipts = self._steps.take_receipts(plan.dataset, move_ids, self.report.problems)
        self.report.move_ids.update(move_ids)
        self.report.receipts += [receipt for receipt in receipts if not is_outdated(receipt)]
        return receipts

    def _begin_wave(self, plan: Plan, budget: PassBudget) -> list[MoveGroup]:
        moves = budget.take(plan.moves)
        if not moves:
            return []
        if moves == plan.moves:
            return self._steps.begin(plan)
        # The first units may exceed the disk budget, or wait for the space of a later one whose move has begun.
        return self._steps.begin(replace(plan, moves=moves)) or self._steps.begin(plan)


def _without_stopped_units(moves: Sequence[Move], stopped_units: Sequence[Unit]) -> tuple[Move, ...]:
    """Leave out the moves of time ranges whose parent or other related table did not move.

    Moves out of the hot tier are kept, because those rows have already been taken together with their parent rows.
    """
    stopped_begins = {unit.begin for unit in stopped_units}
    return tuple(move for move in moves if move.transition in LEAVING_HOT or move.unit.begin not in stopped_begins)
