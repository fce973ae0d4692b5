"""Prefect tasks that recover the databases from backups, and publish a report of the recovery."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import ExitStack
from dataclasses import replace
from datetime import datetime
from pathlib import Path
from typing import TYPE_CHECKING, cast

from prefect import task
from prefect.states import Completed

from tasks.artifacts import artifact_key, publish_page
from tasks.options import ONCE, OPENING
from tasks.outcomes import failed_if, mark_skipped
from tasks.watchdog import watch_progress
from tiering import erasure, recovery
from tiering.model.backup import StoreName
from tiering.model.recovery import (
    Destinations,
    Incident,
    Recovered,
    RecoveryOutcome,
)
from tiering.model.text import markdown

if TYPE_CHECKING:
    from tiering.recovery import RecoveryPlan, RecoveryRun


@task(name="choose destinations", task_run_name="choose destinations", **ONCE)
@watch_progress()
def choose_destinations(
    incident: Incident, stores: Sequence[StoreName], into: dict[str, str], directory: str
) -> Destinations:
    """Inspect the configured databases and buckets, and choose which to restore and where. Nothing is changed."""
    return recovery.api.choose_destinations(incident, stores, into, Path(directory))


@task(name="find last good time", task_run_name="find last good time", **ONCE)
@watch_progress()
def find_last_good_time(check: str) -> str | None:
    """Return the last time at which the query `check` finds no corrupt rows, or None if the latest data is good."""
    result = recovery.api.find_last_good_time(check)
    target = result.at.isoformat() if result.at and result.corrupted_at else None
    return cast(str | None, Completed(message=result.text, data=target))


@task(name="plan recovery", task_run_name="plan", **ONCE)
@watch_progress()
def plan_recovery(
    to: str, destinations: Destinations, timeline: int | None, cluster: str, with_sessions: bool = False
) -> RecoveryPlan:
    """Choose the backups for the recovery target, and inspect the destinations. Changes nothing."""
    plan = recovery.api.plan_recovery(to, destinations.into, timeline, cluster, with_sessions)
    return replace(plan, warnings=(*destinations.warnings, *plan.warnings), is_side_copy=destinations.is_side_copy)


@task(name="begin recovery", task_run_name="check destinations", **OPENING)
@watch_progress()
def begin_recovery(
    resources: ExitStack, destinations: Destinations, plan: RecoveryPlan, approved_by: str, owner: str
) -> RecoveryRun:
    """Lock out other recoveries, check the destinations again, and return the started recovery."""
    return resources.enter_context(recovery.api.open_recovery(destinations.into, plan, approved_by, owner))


@task(name="recover source", task_run_name="restore {source}", **ONCE)
@watch_progress()
def recover_source(run: RecoveryRun, source: str) -> Recovered:
    """Restore one backed-up server or bucket to its destination."""
    recovered = run.restore(source)
    return failed_if(None if recovered.is_good else recovered.text, recovered)


@task(name="finish recovery", task_run_name="reconcile", **ONCE)
@watch_progress()
def finish_recovery(run: RecoveryRun, at: datetime, approved_by: str) -> RecoveryOutcome:
    """After a restore, correct Tiering's records and take new backups.

    The task is skipped if the data was not restored into the configured servers, or if they are not all running yet.
    """
    outcome = recovery.api.finish_recovery(run, at, f"recover ({approved_by})", erasure.api.reapply_erasures)
    return outcome if outcome.reconciled else mark_skipped(" ".join(outcome.notes) or "nothing to reconcile", outcome)


def show_recovery(plan: RecoveryPlan, results: list[Recovered], remarks: Sequence[str] = ()) -> None:
    """Publish what was restored, and where."""
    lines = [plan.markdown, "", "## Done", "", *(f"- {markdown(result.text)}" for result in results)]
    lines += [f"- {markdown(remark)}" for remark in remarks]
    publish_page("\n".join(lines), artifact_key("recovery"), plan.moment)
