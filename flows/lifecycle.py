"""The Prefect flows that move data through the tiers: hot → warm → compressed → cold → archived → expired.

Data moves in units, each of which is one time range of a dataset. There is a flow for each of the five moves, and all
run the same tasks. For each dataset, the tasks are prepare → plan → begin. Then each group of due units is made
read-only, checked for data quality, copied, verified and committed (`submit_move`). Small units share a group, and a
large unit has its own. tiering/lifecycle/runs/run.py decides this order, for both the flows and `tiering run`.

A run ends in one of these states:

- **Failed**, if a unit or dataset failed. The message names the failures, and the remaining data was still moved.
- **Quarantined**, which Prefect counts as completed, if a unit that failed its data quality check needs an operator.
- **Completed** otherwise.

A unit is reported and skipped if another run is working on it, or if it has to wait because of a limit on disk space or
WAL. If such a wait cannot end without an operator, the run fails. A deployment's run works on a backlog only up to the
limit `sweep.run_budget`, and queues another run for the rest.
"""

from __future__ import annotations

import time
from collections import deque
from collections.abc import Callable, Sequence
from datetime import UTC, datetime
from typing import Any

from prefect import allow_failure, get_run_logger, runtime
from prefect.futures import PrefectFuture, as_completed, wait
from pydantic import AwareDatetime

from flows.runs import conclude_run, flow, name_run, owner, run_now
from tasks.lifecycle import MoveGroup, check, choose_datasets, commit, copy, group_of, seal, verify
from tasks.parameters import run_scope
from tasks.run_steps import TaskSteps, run_moves
from tasks.runner import ThreadsOrDask, groups_at_once
from tasks.stages import run_stage
from tiering.model import State, Transition
from tiering.model.results import MoveResult


def submit_move(group: MoveGroup) -> PrefectFuture[Any]:
    """Submit the five steps of a group of units, and return the future of the last.

    A step fails if one of its units does. With `allow_failure`, the other units still take the next step.
    """
    sealed = seal.submit(group)
    checked = check.submit(allow_failure(sealed))
    copied = copy.submit(allow_failure(checked))
    verified = verify.submit(allow_failure(copied))
    return commit.submit(allow_failure(verified))


def fan_out(groups: Sequence[MoveGroup], on_end: Callable[[MoveGroup], None]) -> None:
    """Move several groups at a time. The next is submitted when one has ended, so that none is sealed while queued."""
    lanes = groups_at_once()
    queue = deque(groups)
    running: list[PrefectFuture[Any]] = []
    try:
        while queue or running:
            while queue and len(running) < lanes:
                running.append(submit_move(queue.popleft()))
            future = next(as_completed(running))
            running.remove(future)
            on_end(group_of(future.result(raise_on_failure=False)))
    except Exception:
        # Running groups finish, so that none is left sealed. A cancellation or Ctrl-C is not an Exception, and does not
        # wait.
        wait(running)
        raise


@flow(name="hot-to-warm", flow_run_name=name_run, task_runner=ThreadsOrDask())
def hot_to_warm(
    data_class: str | None = None,
    dataset: str | None = None,
    at: AwareDatetime | None = None,
    dry_run: bool = False,
) -> MoveResult:
    """Move old rows to the warm tier, including rows that arrived after their time range had been moved.

    Args:
        data_class: Include only the datasets of this data class. The default is the deployment's class, or all classes
            if the deployment has no class.
        dataset: Limit the run to this dataset.
        at: Treat this as the current time, and move NOW what would be due then. Changes are real and happen now. The
            time must include a time zone. It does not schedule the run.
        dry_run: Show what would be done in an artifact, without changing anything.
    """
    return _run_transition(Transition.HOT_TO_WARM, data_class, dataset, at, dry_run)


@flow(name="compress", flow_run_name=name_run, task_runner=ThreadsOrDask())
def compress(
    data_class: str | None = None,
    dataset: str | None = None,
    at: AwareDatetime | None = None,
    dry_run: bool = False,
) -> MoveResult:
    """Compress older data in the warm tier.

    Args:
        data_class: Include only the datasets of this data class. The default is the deployment's class, or all classes
            if the deployment has no class.
        dataset: Limit the run to this dataset.
        at: Treat this as the current time, and compress NOW what would be due then. Changes are real and happen now.
            The time must include a time zone. It does not schedule the run.
        dry_run: Show what would be done in an artifact, without changing anything.
    """
    return _run_transition(Transition.COMPRESS, data_class, dataset, at, dry_run)


@flow(name="warm-to-cold", flow_run_name=name_run, task_runner=ThreadsOrDask())
def warm_to_cold(
    data_class: str | None = None,
    dataset: str | None = None,
    at: AwareDatetime | None = None,
    dry_run: bool = False,
) -> MoveResult:
    """Move old rows to Parquet files on S3, from the warm tier or, if there is no warm tier, from your own table.

    Args:
        data_class: Include only the datasets of this data class. The default is the deployment's class, or all classes
            if the deployment has no class.
        dataset: Limit the run to this dataset.
        at: Treat this as the current time, and move NOW what would be due then. Changes are real and happen now. The
            time must include a time zone. It does not schedule the run.
        dry_run: Show what would be done in an artifact, without changing anything.
    """
    return _run_transition(Transition.WARM_TO_COLD, data_class, dataset, at, dry_run)


@flow(name="archive", flow_run_name=name_run, task_runner=ThreadsOrDask())
def archive(
    data_class: str | None = None,
    dataset: str | None = None,
    at: AwareDatetime | None = None,
    dry_run: bool = False,
) -> MoveResult:
    """Move old S3 objects to the cheaper storage class that the policy file sets for their age.

    Args:
        data_class: Include only the datasets of this data class. The default is the deployment's class, or all classes
            if the deployment has no class.
        dataset: Limit the run to this dataset.
        at: Treat this as the current time, and move NOW what would be due then. Changes are real and happen now. The
            time must include a time zone. It does not schedule the run.
        dry_run: Show what would be done in an artifact, without changing anything.
    """
    return _run_transition(Transition.ARCHIVE, data_class, dataset, at, dry_run)


@flow(name="expire", flow_run_name=name_run, task_runner=ThreadsOrDask())
def expire(
    data_class: str | None = None,
    dataset: str | None = None,
    at: AwareDatetime | None = None,
    dry_run: bool = False,
) -> MoveResult:
    """Delete the data that is older than its retention period, unless a legal hold protects it.

    Args:
        data_class: Include only the datasets of this data class. The default is the deployment's class, or all classes
            if the deployment has no class.
        dataset: Limit the run to this dataset.
        at: Treat this as the current time, and delete NOW what would be due then. Changes are real and happen now. The
            time must include a time zone. It does not schedule the run.
        dry_run: Show what would be done in an artifact, without changing anything.
    """
    return _run_transition(Transition.EXPIRE, data_class, dataset, at, dry_run)


def _run_transition(
    transition: Transition, data_class: str | None, dataset: str | None, at: datetime | None, dry_run: bool
) -> MoveResult:
    """Run the library's definition of a run, with `fan_out` for its groups."""
    now = run_now(at)
    wait_seconds = time.time() - runtime.flow_run.scheduled_start_time.timestamp()
    get_run_logger().info("at %s, started %.1f s after it was scheduled", now.isoformat(), wait_seconds)
    chosen = run_stage(choose_datasets, *run_scope(data_class, dataset))
    datasets = chosen.result
    if not datasets:
        reason = f"nothing to do: no dataset of the class {data_class} moves between tiers"
        return conclude_run(MoveResult(reason), "Skipped")
    steps = TaskSteps(
        name=runtime.flow_run.flow_name,
        now=now,
        owner=owner(),
        # A run that is days late must not give its superseded copies an undo window that is already over.
        moved_at=lambda: now if at else datetime.now(UTC),
        move_groups=fan_out,
        lanes=groups_at_once,
        dry_run=dry_run,
        wait_seconds=wait_seconds,
        upstream=[chosen],
    )
    return _conclude_moves(run_moves(steps, transition, datasets), transition)


def _conclude_moves(result: MoveResult, transition: Transition) -> MoveResult:
    """End the run. Each one mentions a quarantine, but only those that it concerns are named after it."""
    has_checkpoints = transition in (Transition.HOT_TO_WARM, Transition.WARM_TO_COLD)
    has_quarantined = any(receipt.state is State.QUARANTINED for receipt in result.receipts)
    if result.quarantined and (has_checkpoints or has_quarantined):
        outcome = f"{len(result.quarantined):,} in quarantine, {result.summary}"
        return conclude_run(result, "Quarantined", outcome=outcome)
    return conclude_run(result)
