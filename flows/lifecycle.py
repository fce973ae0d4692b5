"""The flows that move units through the tiers: hot → warm → compressed → cold → archived → expired.

All five run the same DAG for different transitions. For each dataset: prepare → plan → begin, and then for each group
of due units seal → check → copy → verify → commit (`submit_move`). Small units share a group; a large unit has its own.

A run ends as **Failed** if a unit or dataset failed; the message names them, and the others were still moved. It ends
as **Quarantined**, a completed state, while a unit of its datasets is in quarantine and needs an operator. Otherwise
it ends as Completed. Units that another run has leased are reported and skipped. So are those that wait for a
budget of disk space or WAL, but a wait that needs a person fails the run.
"""

from __future__ import annotations

import time
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from datetime import UTC, datetime
from typing import Any

from prefect import allow_failure, flow, get_run_logger, runtime
from prefect.futures import PrefectFuture, as_completed, wait
from pydantic import AwareDatetime

from flows.runs import conclude_run, inherits_parameters, name_run, owner, run_now
from tasks import artifacts, lifecycle, report
from tasks.lifecycle import MoveGroup, Problems, check, commit, copy, group_of, reuse_stores, seal, verify
from tasks.logs import is_self_explanatory
from tasks.runner import ThreadsOrDask, groups_at_once
from tiering.model import Move, Plan, Receipt, Transition
from tiering.model.results import MoveResult
from tiering.model.space import BudgetWait
from tiering.model.text import plural


def submit_move(group: MoveGroup) -> PrefectFuture[Any]:
    """Submit the five steps of a group of units, and return the future of the last.

    A step fails if one of its units does. With `allow_failure`, the other units still take the next step.
    """
    sealed = seal.submit(group)
    checked = check.submit(allow_failure(sealed))
    copied = copy.submit(allow_failure(checked))
    verified = verify.submit(allow_failure(copied))
    return commit.submit(allow_failure(verified))


def fan_out(groups: Sequence[MoveGroup], lanes: int, on_end: Callable[[MoveGroup], None]) -> None:
    """Move `lanes` groups at a time. The next is submitted when one has ended, so that none is sealed while queued."""
    queue, running = deque(groups), list[PrefectFuture[Any]]()
    try:
        while queue or running:
            while queue and len(running) < lanes:
                running.append(submit_move(queue.popleft()))
            running.remove(future := next(as_completed(running)))
            on_end(group_of(future.result(raise_on_failure=False)))
    except Exception:
        wait(running)  # leave no group sealed; a cancellation or Ctrl-C is not an Exception, and does not wait
        raise


@inherits_parameters
@flow(name="hot-to-warm", flow_run_name=name_run, task_runner=ThreadsOrDask())
def hot_to_warm(
    data_class: str | None = None,
    dataset: str | None = None,
    at: AwareDatetime | None = None,
    dry_run: bool = False,
) -> MoveResult:
    """Move units to the warm tier, and merge late rows into the units that have left the hot tier.

    Args:
        data_class: only the datasets of this class. Default: the deployment's class, or else all.
        dataset: only this dataset.
        at: the time to plan for, with a time zone. Default: the run's scheduled start.
        dry_run: publish the plan, and change nothing.
    """
    return _run_transitions((Transition.HOT_TO_WARM, Transition.MERGE), data_class, dataset, run_now(at), dry_run)


@inherits_parameters
@flow(name="compress", flow_run_name=name_run, task_runner=ThreadsOrDask())
def compress(
    data_class: str | None = None,
    dataset: str | None = None,
    at: AwareDatetime | None = None,
    dry_run: bool = False,
) -> MoveResult:
    """Compress warm units in place.

    Args:
        data_class: only the datasets of this class. Default: the deployment's class, or else all.
        dataset: only this dataset.
        at: the time to plan for, with a time zone. Default: the run's scheduled start.
        dry_run: publish the plan, and change nothing.
    """
    return _run_transitions((Transition.COMPRESS,), data_class, dataset, run_now(at), dry_run)


@inherits_parameters
@flow(name="warm-to-cold", flow_run_name=name_run, task_runner=ThreadsOrDask())
def warm_to_cold(
    data_class: str | None = None,
    dataset: str | None = None,
    at: AwareDatetime | None = None,
    dry_run: bool = False,
) -> MoveResult:
    """Export warm units to the lake.

    Args:
        data_class: only the datasets of this class. Default: the deployment's class, or else all.
        dataset: only this dataset.
        at: the time to plan for, with a time zone. Default: the run's scheduled start.
        dry_run: publish the plan, and change nothing.
    """
    return _run_transitions((Transition.WARM_TO_COLD,), data_class, dataset, run_now(at), dry_run)


@inherits_parameters
@flow(name="archive", flow_run_name=name_run, task_runner=ThreadsOrDask())
def archive(
    data_class: str | None = None,
    dataset: str | None = None,
    at: AwareDatetime | None = None,
    dry_run: bool = False,
) -> MoveResult:
    """Move files and cold objects to the storage class for their age.

    Args:
        data_class: only the datasets of this class. Default: the deployment's class, or else all.
        dataset: only this dataset.
        at: the time to plan for, with a time zone. Default: the run's scheduled start.
        dry_run: publish the plan, and change nothing.
    """
    return _run_transitions((Transition.ARCHIVE,), data_class, dataset, run_now(at), dry_run)


@inherits_parameters
@flow(name="expire", flow_run_name=name_run, task_runner=ThreadsOrDask())
def expire(
    data_class: str | None = None,
    dataset: str | None = None,
    at: AwareDatetime | None = None,
    dry_run: bool = False,
) -> MoveResult:
    """Expire units past their retention, unless under legal hold.

    Args:
        data_class: only the datasets of this class. Default: the deployment's class, or else all.
        dataset: only this dataset.
        at: the time to plan for, with a time zone. Default: the run's scheduled start.
        dry_run: publish the plan, and change nothing.
    """
    return _run_transitions((Transition.EXPIRE,), data_class, dataset, run_now(at), dry_run)


def _run_transitions(
    transitions: Sequence[Transition], data_class: str | None, dataset: str | None, now: datetime, dry_run: bool
) -> MoveResult:
    """Run the transitions for each dataset in turn. A dataset that fails does not stop the others."""
    wait_seconds = time.time() - runtime.flow_run.scheduled_start_time.timestamp()
    get_run_logger().info("at %s, started %.1f s after it was scheduled", now.isoformat(), wait_seconds)
    problems: Problems = {}
    due: list[Move] = []
    receipts: list[Receipt] = []
    quarantined: list[str] = []
    waits: list[BudgetWait] = []
    datasets = lifecycle.choose_datasets(data_class, dataset)
    if not datasets:
        reason = f"nothing to do: no dataset of the class {data_class} moves between tiers"
        return conclude_run(MoveResult(reason), "Skipped")
    for index, name in enumerate(datasets):
        if name in problems:  # its store is down, and each attempt would be retried for minutes
            continue
        try:
            with reuse_stores():
                for plan in _plan_rounds(name, transitions, now, dry_run):
                    due += plan.moves
                    quarantined += report.quarantined_units(plan)
                    get_run_logger().info("%s: %d due, %d stay", name, len(plan.moves), len(plan.stays))
                    if plan.moves and not dry_run:
                        receipts += _run_moves(plan, now, problems, waits, wait_seconds)
        except Exception as exc:  # datasets are independent: report the failure at the end and continue
            problems |= dict.fromkeys(
                [name, *lifecycle.datasets_blocked_by(exc, name, datasets[index + 1 :])], str(exc)
            )
            if not is_self_explanatory(exc):
                get_run_logger().exception("%s failed", name)
    quarantined += [str(receipt.unit) for receipt in receipts if receipt.state.value == "QUARANTINED"]
    done_count = sum(
        state.value in ("COMMITTED", "RECLAIMED") for state in {r.unit: r.state for r in receipts}.values()
    )
    summary = "dry run, nothing was changed" if dry_run else f"{plural(done_count, 'unit')} done"
    quarantined = list(dict.fromkeys(quarantined))
    if quarantined:
        summary += f"; {len(quarantined)} in quarantine until `tiering release`: {lifecycle.abbreviate(quarantined)}"
    summary += "".join(f"; {wait.dataset}: {wait.text}" for wait in waits if not wait.is_stalled)
    problems = {wait.dataset: wait.text for wait in waits if wait.is_stalled} | problems
    result = MoveResult(summary, done_count, problems, tuple(due), tuple(receipts), tuple(quarantined), tuple(waits))
    return conclude_run(result, "Quarantined" if quarantined else "Completed")


def _plan_rounds(dataset: str, transitions: Sequence[Transition], now: datetime, dry_run: bool) -> Iterator[Plan]:
    """Plan each round once the one before has moved. A dry run shows all rounds in one plan."""
    rounds = lifecycle.transition_rounds(dataset, transitions)
    # A copy: Prefect tracks results by identity, and would draw an edge to each dataset across the others' labels.
    name = dataset.encode().decode()
    prepared = []
    if not dry_run:
        prepared.append(lifecycle.prepare_dataset(name, now, owner(), return_state=True))
        prepared[0].result()  # raises its error
    show: Callable[[str, Plan], None] = report.show_plan if dry_run else report.show_stays
    for steps in [sum(rounds, ())] if dry_run else rounds:
        plan = lifecycle.plan_moves(name, now, steps, warns=dry_run, wait_for=prepared)
        show(runtime.flow_run.flow_name, plan)
        yield plan


def _run_moves(
    plan: Plan, now: datetime, problems: Problems, waits: list[BudgetWait], wait_seconds: float
) -> list[Receipt]:
    """Run the plan's moves, several groups in parallel, and add the failures to `problems`."""
    began = time.monotonic()
    # The undo window starts now. A run that is days late must not give its superseded copies an expired window.
    since = now if runtime.flow_run.parameters.get("at") else datetime.now(UTC)
    lanes = groups_at_once()
    failures: Problems = {}
    move_ids: list[int] = []
    on_group_end, moving_seconds = _track_progress(plan, failures), 0.0
    for groups in lifecycle.begin_waves(plan, since, owner(), lanes, waits):
        submitted_at = time.monotonic()
        fan_out(groups, lanes, on_group_end)
        moving_seconds += time.monotonic() - submitted_at
        move_ids += [move_id for group in groups for move_id in group.units]
        problems.update(failures)
    recording_seconds = time.monotonic() - began - moving_seconds
    receipts, space = lifecycle.take_receipts(move_ids)
    seconds = {
        "waiting for a worker": wait_seconds,
        "recording the plan": recording_seconds,
        "moving": moving_seconds,
        "database and S3 time, summed over all units": sum(receipt.seconds for receipt in receipts),
    }
    report.show_receipts(runtime.flow_run.flow_name, plan.dataset, receipts, failures, seconds, space)
    return receipts


def _track_progress(plan: Plan, problems: Problems) -> Callable[[MoveGroup], None]:
    """Publish a progress bar. Return a function that advances it by an ended group and collects its failed units."""
    done_count, total = 0, len(plan.moves)
    key = artifacts.artifact_key(runtime.flow_run.flow_name, plan.dataset, "progress")
    advance = artifacts.start_progress(key, f"{plan.dataset}: {plural(total, 'unit')}")

    def on_group_end(group: MoveGroup) -> None:
        nonlocal done_count
        problems.update(group.failed)
        for unit, reason in group.leased.items():
            get_run_logger().info("%s is leased by another run: %s", unit, reason)
        done_count += group.size
        advance(done_count, total)

    return on_group_end
