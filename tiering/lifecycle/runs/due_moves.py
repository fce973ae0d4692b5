"""Run all due moves of one kind, such as hot to warm, without Prefect. The command `tiering run` uses this."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager
from dataclasses import dataclass
from datetime import datetime

from tiering import errors
from tiering.lifecycle.plan.moves import LateRows
from tiering.lifecycle.plan.run_report import RunReport, is_finished
from tiering.lifecycle.planning.survey import plan_dataset
from tiering.lifecycle.runs.direct_steps import DirectSteps, Reconcile
from tiering.lifecycle.runs.run import MoveRun
from tiering.lifecycle.space.reclaim import read_usage
from tiering.model import Dataset, Receipt, Transition
from tiering.model.space import SpaceUsage
from tiering.model.tenants import TenantExpiry
from tiering.stores.opening import Stores


@dataclass(frozen=True, slots=True)
class DueMovesResult:
    """The result of `tiering run`: its report, its warnings, and the disk usage of the datasets whose rows were
    moved.
    """

    report: RunReport
    conflict_warnings: list[str]
    expiry_warnings: list[str]
    usages: dict[str, SpaceUsage | None]

    @property
    def receipts(self) -> list[Receipt]:
        """The move results to display. Moves that failed, or that another run had locked, are reported by a message
        instead.
        """
        report = self.report
        stopped_units = report.problems.keys() | report.leased.keys()
        return [
            receipt for receipt in report.receipts if is_finished(receipt) or str(receipt.unit) not in stopped_units
        ]

    @property
    def problems(self) -> list[str]:
        """The error messages of the run, including postponed moves that cannot continue without an operator."""
        stalls = [errors.StoreFull("move", wait.dataset, wait.text) for wait in self.report.waits if wait.is_stalled]
        return [*self.report.problems.values(), *map(str, stalls)]


def run_due_moves(
    stores: Stores,
    datasets: Sequence[Dataset],
    transitions: Sequence[Transition],
    now: datetime,
    owner: str,
    fan_out: int,
    progress_bar: Callable[[str, int], AbstractContextManager[Callable[[int], None]]],
    expire_tenants: Callable[[str], TenantExpiry],
    reconcile: Reconcile,
    is_time_up: Callable[[], bool] | None = None,
) -> DueMovesResult:
    """Run all due moves of these kinds. `datasets` must include all their parent and child datasets.

    A run of merges alone also does the expensive searches for new rows and conflicts that scheduled runs usually skip.
    """
    is_merge = list(transitions) == [Transition.MERGE]
    steps = DirectSteps(
        stores,
        now,
        owner,
        fan_out,
        checks_conflicts=is_merge,
        forces_search=is_merge,
        progress_bar=progress_bar,
        reconcile=reconcile,
    )
    pass_bytes = stores.policies.run_budget_bytes
    run = MoveRun(steps, pass_bytes=pass_bytes, expire_tenants=expire_tenants, is_time_up=is_time_up)
    report = run.run(datasets, transitions)
    moved_names = {receipt.unit.dataset for receipt in report.receipts}
    usages = {dataset.name: read_usage(stores, dataset) for dataset in datasets if dataset.name in moved_names}
    return DueMovesResult(report, steps.conflict_warnings, steps.expiry_warnings, usages)


def preview_due_moves(
    stores: Stores,
    datasets: Sequence[Dataset],
    transition: Transition,
    now: datetime,
    preview_tenants: Callable[[str], TenantExpiry],
) -> RunReport:
    """List the due moves of one kind without running them. `datasets` must include all their parent and child
    datasets.
    """
    run = MoveRun(DirectSteps(stores, now, owner=""), dry_run=True, expire_tenants=preview_tenants)
    return run.run(datasets, [transition])


def list_expiring_units(
    stores: Stores, datasets: Sequence[Dataset], now: datetime
) -> list[tuple[str, int | None, int | None]]:
    """List the name, row count and size of each time range that would expire now.

    A dataset that cannot be planned is listed with the error, because the real run may be able to plan it.
    """
    units: list[tuple[str, int | None, int | None]] = []
    for dataset in datasets:
        try:
            plan = plan_dataset(stores, dataset, now, [Transition.EXPIRE], LateRows.ASSUME_MERGED)
            units += [(move.unit.name, move.row_count, move.size_bytes) for move in plan.moves]
            # The run itself may remove this obstacle, by moving the child's waiting rows.
            units += [(stay.unit.name, None, None) for stay in plan.stays if stay.reasons[0].code == "family"]
        except errors.TieringError as exc:
            units.append((f"{dataset.name}: {exc.cause}", None, None))
    return units
