"""Run the moves of a flow with one Prefect task per step, and publish their plans and results as artifacts.

The library's `MoveRun` decides the order of the steps, and calls `TaskSteps` to carry them out.
"""

from __future__ import annotations

import time
from collections import defaultdict
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field, replace
from datetime import datetime
from typing import Any

from prefect import get_run_logger

from tiering.context import load_policies, reuse_stores, select_families
from tiering.lifecycle import MoveRun
from tiering.lifecycle.plan import FLOW_TRANSITIONS, LateRows, MoveGroup
from tiering.model import Plan, Receipt, Transition
from tiering.model.results import MoveResult
from tiering.model.space import BudgetWait
from tiering.model.tenants import TenantExpiry
from tiering.model.text import plural
from tiering.settings import load_settings

from . import artifacts, lifecycle, report
from .backlog import can_hand_over, continue_backlog
from .logs import is_self_explanatory
from .stages import Stage, after


@dataclass
class TaskSteps:
    """Runs each step of a flow's moves as a Prefect task. It implements the library's `RunSteps` interface.

    Attributes:
        name: The prefix for the keys of the artifacts.
        now: The time at which the ages of rows are evaluated.
        moved_at: A function that returns the time from which a new move's undo window is counted.
        move_groups: A function that runs the five steps of each group of moves as tasks.
        lanes: A function that returns how many groups are moved in parallel.
        wait_seconds: How long the flow run waited for a worker.
        forces_search: Whether to find every due row of a table without a B-tree on its time, even if that takes a full
            scan.
        upstream: The task runs that precede each dataset's first task in Prefect's graph.
    """

    name: str
    now: datetime
    owner: str
    moved_at: Callable[[], datetime]
    move_groups: Callable[[Sequence[MoveGroup], Callable[[MoveGroup], None]], None]
    lanes: Callable[[], int] = lambda: 1
    dry_run: bool = False
    wait_seconds: float = 0.0
    forces_search: bool = False
    upstream: Sequence[Stage[Any]] = ()
    _prepared: dict[str, list[Stage[Any]]] = field(default_factory=dict)
    _planned: dict[str, list[Stage[Any]]] = field(default_factory=dict)
    _begun: dict[str, list[Stage[Any]]] = field(default_factory=dict)
    _seconds: dict[str, float] = field(default_factory=lambda: defaultdict(float))

    def prepare(self, dataset: str) -> None:
        """Run the task that creates a dataset's supporting tables and finishes the work of crashed runs."""
        prepared = after(*self.upstream).run(
            lifecycle.prepare_dataset, dataset, self.now, self.owner, self.forces_search
        )
        self._prepared[dataset] = [prepared]

    def plan(self, dataset: str, transitions: Sequence[Transition], late_rows: LateRows) -> Plan:
        """Plan a dataset's moves, and publish why other time ranges do not move. A dry run also publishes the moves."""
        prepared = self._prepared.get(dataset, self.upstream)
        planned = after(*prepared).run(
            lifecycle.plan_moves, dataset, self.now, transitions, late_rows, warns=self.dry_run
        )
        self._planned[dataset] = [planned]
        plan = planned.result
        get_run_logger().info("%s: %d due, %d stay", dataset, len(plan.moves), len(plan.stays))
        if self.dry_run:
            report.show_plan(self.name, plan)
        else:
            report.show_stays(self.name, plan)
        return plan

    def begin(self, plan: Plan) -> list[MoveGroup]:
        """Start the next batch of planned moves that fit the budgets, and return them in groups."""
        planned = self._planned.get(plan.dataset, [])
        with self._measure("recording the plan"):
            begun = after(*planned).run(lifecycle.begin_moves, plan, self.moved_at(), self.owner, self.lanes())
        self._begun[plan.dataset] = [begun]
        return begun.result

    def move(self, groups: Sequence[MoveGroup], on_end: Callable[[MoveGroup], None]) -> None:
        """Run the move steps for each group of time ranges, and call `on_end` as each group finishes."""
        with self._measure("moving"):
            self.move_groups(groups, on_end)

    def expire_tenants(self, dataset: str) -> TenantExpiry:
        """Run the task that deletes the rows which are past their tenant's retention period."""
        return lifecycle.expire_tenants(dataset, self.now, self.moved_at(), self.owner, self.dry_run)

    def defer(self, plan: Plan) -> BudgetWait:
        """Record that the planned moves must wait for a later run, because they exceed the disk or WAL budgets."""
        return lifecycle.defer_moves(plan)

    def take_receipts(self, dataset: str, move_ids: Sequence[int], failures: Mapping[str, str]) -> list[Receipt]:
        """Read the results of a dataset's moves, and publish them with the time spent in each phase."""
        receipts, space = after(*self._begun.pop(dataset, [])).run(lifecycle.take_receipts, move_ids).result
        seconds = {
            "waiting for a worker": self.wait_seconds,
            **self._seconds,
            "database and S3 time, summed over all units": sum(receipt.seconds for receipt in receipts),
        }
        report.show_receipts(self.name, dataset, receipts, failures, seconds, space)
        return receipts

    @contextmanager
    def track_progress(self, plan: Plan) -> Iterator[Callable[[int], None]]:
        """Publish a progress bar."""
        self._seconds.clear()
        key = artifacts.artifact_key(self.name, plan.dataset, "progress")
        update = artifacts.start_progress(key, f"{plan.dataset}: {plural(len(plan.moves), 'unit')}")
        done_count = 0

        def advance(count: int) -> None:
            nonlocal done_count
            done_count += count
            update(done_count, len(plan.moves))

        yield advance

    def report_error(self, dataset: str, error: Exception) -> None:
        """Log an unexpected exception with its traceback. A TieringError has already been logged by its task."""
        if not is_self_explanatory(error):
            get_run_logger().error("%s failed", dataset, exc_info=error)

    @contextmanager
    def _measure(self, label: str) -> Iterator[None]:
        began_at = time.monotonic()
        yield
        self._seconds[label] += time.monotonic() - began_at


def run_moves(steps: TaskSteps, transition: Transition, dataset_names: Sequence[str]) -> MoveResult:
    """Run the moves of one kind, such as hot-to-warm, for these datasets and their parent and child tables."""
    policies = load_policies(load_settings().policies)
    run = MoveRun(
        steps,
        dry_run=steps.dry_run,
        pass_bytes=policies.run_budget_bytes,
        hands_over=can_hand_over(),
        expire_tenants=steps.expire_tenants,
    )
    with reuse_stores():
        run_report = run.run(select_families(policies, dataset_names), FLOW_TRANSITIONS[transition])
    for unit, reason in run_report.leased.items():
        get_run_logger().info("%s is leased by another run: %s", unit, reason)
    result = run_report.to_result()
    if result.backlog:
        return replace(result, summary=f"{result.summary}; {continue_backlog()}")
    return result
