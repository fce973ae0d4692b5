"""Prefect tasks for the stages of a disaster recovery drill, and the drill's report page."""

from __future__ import annotations

from contextlib import ExitStack
from datetime import datetime
from typing import TYPE_CHECKING, cast

from prefect import task
from prefect.states import Completed

from tasks.artifacts import artifact_key, publish_page
from tasks.options import BOUNDED, ONCE, OPENING
from tasks.outcomes import failed_if, is_scheduled, mark_skipped
from tasks.watchdog import watch_progress
from tiering import recovery
from tiering.model.recovery import (
    DrillPlan,
    DrillReport,
    Incident,
    RecoveryPoint,
    StageOutcome,
)
from tiering.recovery import plan as recovery_plan

if TYPE_CHECKING:
    from tiering.recovery import RecoveryDrill as RecoveryDrill


def why_outdated(tier: int) -> str | None:
    """Return the reason to skip a scheduled drill whose recovery group is no longer in the policy file.

    Return "" or None if the drill should run. A run that a person started is never skipped.
    """
    return recovery.api.describe_missing_tier(tier) if is_scheduled() else None


@task(name="choose recovery points", task_run_name="choose recovery points", **OPENING)
@watch_progress()
def choose_points(
    resources: ExitStack,
    tier: int,
    incident: Incident,
    seed: int | None,
    incident_at: datetime,
    check: str | None,
    quick: bool,
) -> tuple[RecoveryDrill, DrillPlan]:
    """Start a disaster recovery test, and choose the points in time to restore. The task fails if a backup is missing
    or stale.
    """
    drill = resources.enter_context(recovery.api.open_drill(tier, incident, seed, incident_at, check, is_quick=quick))
    plan = drill.choose_points()
    return stage_state(plan.outcome, (drill, plan))


@task(name="find last good point", task_run_name="find last good point", **ONCE)
@watch_progress()
def search_corruption(drill: RecoveryDrill) -> DrillPlan:
    """Find the last recovery point before the corruption, by test restores."""
    plan = drill.search_last_good()
    return stage_state(plan.outcome, plan)


@task(name="restore to scratch", task_run_name="restore {source} ({point.pick})", **ONCE)
@watch_progress()
def restore_to_scratch(drill: RecoveryDrill, point: RecoveryPoint, source: str) -> StageOutcome:
    """Restore one backed-up server from its backups onto a temporary server."""
    return stage_result(drill.restore(point, source))


@task(name="verify restore", task_run_name="verify {source} ({point.pick})", **ONCE)
@watch_progress()
def verify_restore(drill: RecoveryDrill, point: RecoveryPoint, source: str) -> StageOutcome:
    """Check a restored server's data, and compare its schema with that of production."""
    return stage_result(drill.verify(point, source))


@task(name="compare stores", task_run_name="compare stores ({point.pick})", **ONCE)
@watch_progress()
def compare_stores(drill: RecoveryDrill, point: RecoveryPoint) -> StageOutcome:
    """Check that all databases and buckets were restored to the same point in time, on the same history."""
    return stage_result(drill.compare(point))


@task(name="probe component", task_run_name="probe {component}", **ONCE)
@watch_progress()
def probe_component(drill: RecoveryDrill, component: str) -> StageOutcome:
    """Run the test queries of one application component against the restored databases."""
    return stage_result(drill.probe(component))


@task(name="stop scratch servers", task_run_name="stop servers ({point.pick})", **ONCE)
@watch_progress()
def stop_servers(drill: RecoveryDrill, point: RecoveryPoint) -> None:
    """Stop the temporary servers that were restored to one point in time, and free their disk space."""
    drill.release(point)


@task(name="measure RTO and RPO", task_run_name="measure RTO and RPO", **ONCE)
def measure_rto_rpo(drill: RecoveryDrill) -> DrillReport:
    """Measure the recovery time (RTO) and the data loss (RPO), and build the report. The task fails if the test has not
    passed.
    """
    return failed_unless_passed(drill.report())


def stage_result(outcome: StageOutcome) -> StageOutcome:
    """Return the outcome of one step of a disaster recovery test, as a task result whose state shows whether it
    passed.
    """
    return stage_state(outcome, outcome)


def stage_state[T](outcome: StageOutcome, result: T) -> T:
    """Wrap `result` in the Prefect state that matches a drill stage's outcome: Failed, Skipped or Completed."""
    if outcome.defects:
        return failed_if("; ".join(f"{defect.code}: {defect.text}" for defect in outcome.defects), result)
    if outcome.is_skipped:
        return mark_skipped(outcome.text, result)
    return cast(T, Completed(message=outcome.text or None, data=result))


def failed_unless_passed(report: DrillReport) -> DrillReport:
    """Return a report as the result of a drill's task, which fails unless the drill has passed."""
    return failed_if(None if report.passed else summary_of(report)[1], report)


@task(name="store report", task_run_name="sign and store report", **ONCE)
def keep_evidence(report: DrillReport) -> str:
    """Sign the report of a disaster recovery test, store it in the backup repository, and return its location."""
    return recovery.api.store_evidence(report)


@task(name="notify", task_run_name="notify", **BOUNDED)
def send_notification(title: str, body: str, is_good: bool) -> tuple[tuple[str, str], ...]:
    """Send a notification and return the outcome per channel. The task fails if a channel does."""
    outcomes = tuple(
        (outcome.channel, outcome.problem)
        for outcome in recovery.api.send_notice(recovery.Notice(title, body, is_good))
    )
    return failed_if("; ".join(f"{channel}: {problem}" for channel, problem in outcomes if problem), outcomes)


def show_report(report: DrillReport, outcomes: tuple[tuple[str, str], ...], evidence: str) -> None:
    """Publish the report of a disaster recovery test as a page in the Prefect UI."""
    key = artifact_key("drill", *([f"tier-{report.tier}"] if report.tier else []), report.incident)
    publish_page(recovery_plan.markdown_of(report, outcomes, evidence), key, report.drill_id)


def summary_of(report: DrillReport) -> tuple[str, str]:
    """Return the report's title and a short summary."""
    return recovery_plan.title_of(report), recovery_plan.summarize_drill(report)


def failure_codes(report: DrillReport) -> tuple[str, ...]:
    """Return the codes of the defects and missed recovery objectives in a disaster recovery test's report."""
    return recovery_plan.failure_codes(report)
