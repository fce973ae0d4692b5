"""Do all the lifecycle work that is due, in the order of the daily schedules. This is `tiering run` without a kind.

Each stage calls the function that its Prefect flow calls, for the datasets that the flow's deployments cover.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from datetime import datetime, timedelta

from tiering import errors
from tiering.lifecycle.maintenance.compact import CompactionResult, compact_dataset
from tiering.lifecycle.plan.moves import FLOW_TRANSITIONS
from tiering.lifecycle.runs.due_moves import DueMovesResult
from tiering.lifecycle.sweep.api import run_sweep
from tiering.lifecycle.sweep.run import SweepResult
from tiering.model import Dataset, Transition
from tiering.policy.kinds import applies_to
from tiering.stores.ledger.compacted import was_compacted_within
from tiering.stores.opening import Stores

MOVE_STAGES = {
    "hot_to_warm": Transition.HOT_TO_WARM,
    "compress": Transition.COMPRESS,
    "warm_to_cold": Transition.WARM_TO_COLD,
    "archive": Transition.ARCHIVE,
    "expire": Transition.EXPIRE,
}
"""The flows that move data, in order. The first one also merges late rows."""

COMPACTION_INTERVAL = timedelta(days=7)
"""As in the default schedule. Each compaction rewrites the newest combined file, and the old one is kept for weeks."""

RunMoves = Callable[[Transition, Sequence[Dataset], Sequence[Transition]], DueMovesResult]


@dataclass
class DueWorkResult:
    """The results of all stages.

    Attributes:
        problems: The errors of all stages, each only once.
        upkeep: For `sweep` and `compact`, their errors. A stage that has left something out has no entry.
        out_of_time: Whether the time limit stopped the run before it had looked at everything.
    """

    moves: list[DueMovesResult] = field(default_factory=list)
    swept: list[SweepResult] = field(default_factory=list)
    compacted: list[CompactionResult] = field(default_factory=list)
    problems: list[str] = field(default_factory=list)
    upkeep: dict[str, list[errors.TieringError]] = field(default_factory=dict)
    out_of_time: bool = False

    def add_problem(self, problem: object) -> None:
        """Record an error, unless an earlier stage had the same one."""
        if str(problem) not in self.problems:
            self.problems.append(str(problem))


def run_due_work(
    stores: Stores,
    datasets: Sequence[Dataset],
    clock: Callable[[], datetime],
    actor: str,
    run_moves: RunMoves,
    is_time_up: Callable[[], bool] | None = None,
) -> DueWorkResult:
    """Move, merge, expire, sweep and compact. A failure in one dataset does not stop the others.

    Args:
        stores: The connections.
        datasets: The datasets to work on, with all their parents and children. The sweep covers all datasets.
        clock: Returns the time at which a stage begins.
        actor: The name for the audit trail.
        run_moves: Calls `run_due_moves` for one stage, with the caller's options.
        is_time_up: Says whether to start no further work.
    """
    result = DueWorkResult()
    if is_time_up:
        # A backlog can use up the time of every run for weeks, and its old copies must not fill the disk meanwhile.
        _sweep(stores, clock(), actor, result)
    remaining = list(datasets)
    for flow, transition in MOVE_STAGES.items():
        root_names = {dataset.root.name for dataset in remaining if applies_to(flow, dataset)}
        if not root_names:
            continue
        targets = [dataset for dataset in remaining if dataset.root.name in root_names]
        moves = run_moves(transition, targets, FLOW_TRANSITIONS[transition])
        result.moves.append(moves)
        result.out_of_time |= bool(moves.report.out_of_time)
        for problem in moves.problems:
            result.add_problem(problem)
        # Each later stage would meet the same error, after minutes of retries if a server is down.
        remaining = [dataset for dataset in remaining if dataset.root.name not in moves.report.problems]
    if not is_time_up:
        _sweep(stores, clock(), actor, result)
    problems = _compact(stores, remaining, actor, result, is_time_up or (lambda: False))
    if problems or (len(remaining) == len(datasets) and not result.out_of_time):
        result.upkeep["compact"] = problems
    return result


def _sweep(stores: Stores, now: datetime, actor: str, result: DueWorkResult) -> None:
    result.upkeep["sweep"] = []
    try:
        result.swept = run_sweep(stores, now, actor)
    except errors.TieringError as exc:
        result.upkeep["sweep"].append(exc)
        result.add_problem(exc)


def _compact(
    stores: Stores, datasets: Sequence[Dataset], actor: str, result: DueWorkResult, is_time_up: Callable[[], bool]
) -> list[errors.TieringError]:
    problems = []
    for dataset in datasets:
        if not applies_to("compact", dataset):
            continue
        try:
            with stores.warm.transaction("list compacted files of", dataset.name, read_only=True) as connection:
                if was_compacted_within(connection, dataset.name, COMPACTION_INTERVAL):
                    continue
            if not is_time_up():
                result.compacted += compact_dataset(stores, dataset, actor, is_time_up=is_time_up)
        except errors.TieringError as exc:
            result.add_problem(exc)
            problems.append(exc)
        result.out_of_time |= is_time_up()
    return problems
