"""The flows that move units through the tiers: hot → warm → compressed → cold → archived → expired.

All five run the same sequence for different transitions: prepare, plan, then seal → check → copy → verify → commit for
the units that are due, several groups in parallel. Small units share one task run per step; a large unit has its own.

A run ends as **Failed** if a unit or dataset failed; the message names them, and the others were still moved. It ends
as **Quarantined**, a completed state, while a unit of its datasets is in quarantine and needs an operator. Otherwise
it ends as Completed. Units that another run has leased are reported and skipped.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Mapping, Sequence
from contextlib import nullcontext
from dataclasses import replace
from datetime import UTC, datetime
from typing import Any

from prefect import State, flow, get_run_logger, runtime
from prefect.futures import PrefectFuture, as_completed
from prefect.states import Completed, Failed
from prefect.task_runners import TaskRunner
from pydantic import AwareDatetime

from tasks import artifacts, lifecycle, report
from tasks.lifecycle import Problems
from tasks.options import open_runner
from tasks.watchdog import concurrency_slot
from tiering.model import Plan, Receipt, Transition, Unit
from tiering.model.text import one_line, plural

NAMED_MAX = 5


def name_run() -> str:
    """Name a run after what it moves: `warm-to-cold market_data 2026-11-22`."""
    given = runtime.flow_run.parameters
    words = [given.get("data_class"), given.get("dataset")]
    subject = one_line("/".join(word for word in words if word)) or "everything"
    name = f"{runtime.flow_run.flow_name} {subject} {run_now(given.get('at')):%Y-%m-%d}"
    return f"{name} (dry run)" if given.get("dry_run") else name


@flow(name="hot-to-warm", flow_run_name=name_run)
def hot_to_warm(
    data_class: str | None = None,
    dataset: str | None = None,
    at: AwareDatetime | None = None,
    dry_run: bool = False,
) -> State[None]:
    """Move units to the warm tier, and merge late rows into the units that have left the hot tier.

    Args:
        data_class: limit the run to the datasets of this data class.
        dataset: limit the run to this dataset.
        at: the time to plan for, with a time zone. Defaults to the run's scheduled start.
        dry_run: publish the plan without changing anything.
    """
    return _run_transitions((Transition.HOT_TO_WARM, Transition.MERGE), data_class, dataset, run_now(at), dry_run)


@flow(name="compress", flow_run_name=name_run)
def compress(
    data_class: str | None = None,
    dataset: str | None = None,
    at: AwareDatetime | None = None,
    dry_run: bool = False,
) -> State[None]:
    """Compress warm units in place. Takes the same parameters as `hot_to_warm`."""
    return _run_transitions((Transition.COMPRESS,), data_class, dataset, run_now(at), dry_run)


@flow(name="warm-to-cold", flow_run_name=name_run)
def warm_to_cold(
    data_class: str | None = None,
    dataset: str | None = None,
    at: AwareDatetime | None = None,
    dry_run: bool = False,
) -> State[None]:
    """Export warm units to the lake. Takes the same parameters as `hot_to_warm`."""
    return _run_transitions((Transition.WARM_TO_COLD,), data_class, dataset, run_now(at), dry_run)


@flow(name="archive", flow_run_name=name_run)
def archive(
    data_class: str | None = None,
    dataset: str | None = None,
    at: AwareDatetime | None = None,
    dry_run: bool = False,
) -> State[None]:
    """Move files and cold objects to the storage class for their age. Takes the same parameters as `hot_to_warm`."""
    return _run_transitions((Transition.ARCHIVE,), data_class, dataset, run_now(at), dry_run)


@flow(name="expire", flow_run_name=name_run)
def expire(
    data_class: str | None = None,
    dataset: str | None = None,
    at: AwareDatetime | None = None,
    dry_run: bool = False,
) -> State[None]:
    """Expire units past their retention, unless under legal hold. Takes the same parameters as `hot_to_warm`."""
    return _run_transitions((Transition.EXPIRE,), data_class, dataset, run_now(at), dry_run)


def run_now(at: datetime | None) -> datetime:
    """Return the run's `now`: the given time, or else the scheduled start, which does not change across retries."""
    return datetime.fromtimestamp((at or runtime.flow_run.scheduled_start_time).timestamp(), UTC)


def owner() -> str:
    """Return the name of this run for leases and the audit trail."""
    return f"{runtime.flow_run.name} ({runtime.flow_run.id})"


def _run_transitions(
    transitions: Sequence[Transition], data_class: str | None, dataset: str | None, now: datetime, dry_run: bool
) -> State[None]:
    """Run the transitions for each dataset in turn. A dataset that fails does not stop the others."""
    waited = time.time() - runtime.flow_run.scheduled_start_time.timestamp()
    get_run_logger().info("at %s, started %.1f s after it was scheduled", now.isoformat(), waited)
    problems: Problems = {}
    receipts: list[Receipt] = []
    quarantined: list[str] = []
    for name in lifecycle.choose_datasets(data_class, dataset):
        try:
            # One run per dataset at a time. If the concurrency limit is missing, the leases still keep runs apart.
            with nullcontext() if dry_run else concurrency_slot(f"tiering-{name}"):
                plan = _plan(name, transitions, now, dry_run)
                quarantined += report.quarantined(plan)
                get_run_logger().info("%s: %d due, %d stay", name, len(plan.moves), len(plan.stays))
                if plan.moves and not dry_run:
                    receipts += _move(plan, now, problems, waited)
        except Exception as exc:  # datasets are independent: report the failure at the end and continue
            problems[name] = str(exc)
            get_run_logger().exception("%s failed", name)
    quarantined += [str(receipt.unit) for receipt in receipts if receipt.state.value == "QUARANTINED"]
    done = sum(receipt.state.value in ("COMMITTED", "RECLAIMED") for receipt in receipts)
    summary = "dry run, nothing was changed" if dry_run else f"{plural(done, 'unit')} done"
    return _conclude(summary, problems, quarantined)


def _plan(dataset: str, transitions: Sequence[Transition], now: datetime, dry_run: bool) -> Plan:
    if not dry_run:
        lifecycle.prepare_dataset(dataset, now, owner())
    plan = lifecycle.plan_moves(dataset, now, transitions, warns=dry_run)
    show: Callable[[str, Plan], None] = report.show_plan if dry_run else report.show_stays
    show(runtime.flow_run.flow_name, plan)
    return plan


def _move(plan: Plan, now: datetime, problems: Problems, waited: float) -> list[Receipt]:
    """Run the plan's moves, several groups in parallel, and add the failures to `problems`."""
    began = time.monotonic()
    groups = lifecycle.begin_moves(replace(plan, stays=()))
    with open_runner() as runner:
        submitted = time.monotonic()
        found = _watch(plan, _submit(runner, groups, now))
    problems.update(found)
    receipts = lifecycle.take_receipts([move_id for units in groups.values() for move_id in units])
    seconds = {
        "submit to flow": waited,
        "plan to first unit": submitted - began,
        "units": time.monotonic() - submitted,
        "of which in the stores, all lanes": sum(receipt.seconds for receipt in receipts),
    }
    report.show_receipts(runtime.flow_run.flow_name, plan.dataset, receipts, found, seconds)
    return receipts


def _submit(
    runner: TaskRunner[Any], groups: Mapping[str, Mapping[int, Unit]], now: datetime
) -> dict[PrefectFuture[Any], list[str]]:
    # The undo window starts now. A run that is days late must not give its superseded copies an expired window.
    began = now if runtime.flow_run.parameters.get("at") else datetime.now(UTC)
    given = {"now": began, "owner": owner()}
    futures = {}
    for subject, units in groups.items():
        future = runner.submit(lifecycle.move_units, {"subject": subject, "units": units, **given})
        futures[future] = [str(unit) for unit in units.values()]
    return futures


def _watch(plan: Plan, futures: dict[PrefectFuture[Any], list[str]]) -> Problems:
    """Wait for all groups, updating the progress artifact, and return the units that failed."""
    log = get_run_logger()
    done, total = 0, len(plan.moves)
    key = artifacts.artifact_key(runtime.flow_run.flow_name, plan.dataset, "progress")
    advance = artifacts.start_progress(key, f"{plan.dataset}: {plural(total, 'unit')}")
    problems: Problems = {}
    for future in as_completed(list(futures)):
        future.wait()
        units, result = futures[future], future.state.result(raise_on_failure=False)
        # An exception applies to the whole group: the stores or the Prefect server were unavailable.
        failed, left = (dict.fromkeys(units, str(result)), {}) if isinstance(result, Exception) else result
        problems |= failed
        for unit, reason in left.items():
            log.info("%s is leased by another run: %s", unit, reason)
        done += len(units)
        advance(done, total)
    return problems


def _conclude(summary: str, problems: Problems, quarantined: Sequence[str]) -> State[None]:
    """Build the run's final state. Its message lists the first few problems; the artifacts list all."""
    if quarantined:
        listed = ", ".join(quarantined[:NAMED_MAX]) + (", …" if len(quarantined) > NAMED_MAX else "")
        summary += f"; {len(quarantined)} in quarantine until `tiering release`: {listed}"
    if problems:
        listed = "; ".join(f"{name}: {text[:400]}" for name, text in list(problems.items())[:NAMED_MAX])
        return Failed(message=f"{len(problems)} failed; {summary}. {listed}")
    if quarantined:
        return Completed(name="Quarantined", message=summary)
    return Completed(message=summary)
