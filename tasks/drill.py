"""Prefect tasks for drills and recoveries, their report pages, and the approval form."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import replace
from datetime import datetime
from pathlib import Path
from typing import TYPE_CHECKING, Any, TypeVar, cast

from prefect import get_run_logger, pause_flow_run, task
from prefect.input import RunInput
from prefect.states import Completed
from pydantic import Field, create_model

from tasks.artifacts import artifact_key, publish_page
from tasks.options import BOUNDED, ONCE
from tasks.outcomes import failed_if, is_scheduled, mark_skipped
from tasks.stages import held_resource, hold_resource
from tasks.watchdog import watch_progress
from tiering.model.backup import StoreName
from tiering.model.recovery import (
    Approval,
    Destinations,
    DrillPlan,
    DrillReport,
    Incident,
    Recovered,
    RecoveryOutcome,
    RecoveryPoint,
    StageOutcome,
)
from tiering.model.text import markdown

if TYPE_CHECKING:
    from tiering.model.regions import SwitchPlan
    from tiering.model.repair import RepairReport
    from tiering.recovery import RecoveryDrill, RecoveryPlan

T = TypeVar("T")

APPROVAL_ATTEMPTS = 3


def why_outdated(tier: int) -> str:
    """Return why a scheduled run has nothing to drill; "" if the policy has this tier, or a person started the run."""
    from tiering.recovery import api

    return api.describe_missing_tier(tier) if is_scheduled() else ""


@task(name="choose recovery points", task_run_name="choose recovery points", **ONCE)
@watch_progress()
def choose_points(
    tier: int, incident: Incident, seed: int | None, incident_at: datetime, check: str | None, quick: bool
) -> DrillPlan:
    """Open the drill, and choose what it restores. The task fails if a backup is missing or stale."""
    from tiering.recovery import api

    plan = hold_resource(api.open_drill(tier, incident, seed, incident_at, check, is_quick=quick)).choose_points()
    return stage_state(plan.outcome, plan)


@task(name="find last good point", task_run_name="find last good point", **ONCE)
@watch_progress()
def search_corruption() -> DrillPlan:
    """Find the last recovery point before the corruption, by test restores."""
    plan = _current_drill().search_last_good()
    return stage_state(plan.outcome, plan)


@task(name="restore to scratch", task_run_name="restore {source} ({point.pick})", **ONCE)
@watch_progress()
def restore_to_scratch(point: RecoveryPoint, source: str) -> StageOutcome:
    """Restore one source from the backups onto scratch servers."""
    return stage_result(_current_drill().restore(point, source))


@task(name="verify restore", task_run_name="verify {source} ({point.pick})", **ONCE)
@watch_progress()
def verify_restore(point: RecoveryPoint, source: str) -> StageOutcome:
    """Check a restored source, and compare its schema with the primary's."""
    return stage_result(_current_drill().verify(point, source))


@task(name="compare stores", task_run_name="compare stores ({point.pick})", **ONCE)
@watch_progress()
def compare_stores(point: RecoveryPoint) -> StageOutcome:
    """Check that all sources were restored to the same point of one history."""
    return stage_result(_current_drill().compare(point))


@task(name="probe component", task_run_name="probe {component}", **ONCE)
@watch_progress()
def probe_component(component: str) -> StageOutcome:
    """Run a component's probes on the restored stores."""
    return stage_result(_current_drill().probe(component))


@task(name="stop scratch servers", task_run_name="stop servers ({point.pick})", **ONCE)
@watch_progress()
def stop_servers(point: RecoveryPoint) -> None:
    """Stop the scratch servers of a recovery point, and free their disk space."""
    _current_drill().release(point)


@task(name="measure RTO and RPO", task_run_name="measure RTO and RPO", **ONCE)
def measure_rto_rpo() -> DrillReport:
    """Build the report. The task fails if the drill has not passed."""
    return failed_unless_passed(_current_drill().report())


def _current_drill() -> RecoveryDrill:
    from tiering.recovery import RecoveryDrill

    return held_resource(RecoveryDrill)


def stage_result(outcome: StageOutcome) -> StageOutcome:
    """Return the outcome of a drill's stage as the result of its task."""
    return stage_state(outcome, outcome)


def stage_state(outcome: StageOutcome, result: T) -> T:
    """Return a task's result in the state of its stage: Failed with its defects, Skipped, or Completed."""
    if outcome.defects:
        return failed_if("; ".join(f"{defect.code}: {defect.text}" for defect in outcome.defects), result)
    if outcome.is_skipped:
        return mark_skipped(outcome.text, result)
    return cast(T, Completed(message=outcome.text or None, data=result))


def failed_unless_passed(report: DrillReport) -> DrillReport:
    """Return a report as the result of a drill's task, which fails unless the drill has passed."""
    return failed_if("" if report.passed else summary_of(report)[1], report)


@task(name="store report", task_run_name="sign and store report", **ONCE)
def keep_evidence(report: DrillReport) -> str:
    """Sign the report, store it in the vault, and return its location."""
    from tiering.recovery import api

    return api.store_evidence(report)


@task(name="notify", task_run_name="notify", **BOUNDED)
def send_notification(title: str, body: str, is_good: bool) -> tuple[tuple[str, str], ...]:
    """Send a notification and return the outcome per channel. The task fails if a channel does."""
    from tiering.recovery import Notice, api

    outcomes = tuple((outcome.channel, outcome.problem) for outcome in api.send_notice(Notice(title, body, is_good)))
    return failed_if("; ".join(f"{channel}: {problem}" for channel, problem in outcomes if problem), outcomes)


def show_report(report: DrillReport, outcomes: tuple[tuple[str, str], ...], evidence: str) -> None:
    """Publish the drill's report."""
    from tiering.recovery.plan import markdown_of

    key = artifact_key("drill", *([f"tier-{report.tier}"] if report.tier else []), report.incident)
    publish_page(markdown_of(report, outcomes, evidence), key, report.drill_id)


def summary_of(report: DrillReport) -> tuple[str, str]:
    """Return the report's title and a short summary."""
    from tiering.recovery.plan import summarize_drill, title_of

    return title_of(report), summarize_drill(report)


def failure_codes(report: DrillReport) -> tuple[str, ...]:
    """Return the codes of the report's defects and missed objectives."""
    from tiering.recovery import plan

    return plan.failure_codes(report)


@task(name="choose destinations", task_run_name="choose destinations", **ONCE)
@watch_progress()
def choose_destinations(
    incident: Incident, stores: Sequence[StoreName], into: dict[str, str], directory: str
) -> Destinations:
    """Inspect the configured stores, and choose what to restore and where to. Changes nothing."""
    from tiering.recovery import api

    return api.choose_destinations(incident, stores, into, Path(directory))


@task(name="find last good time", task_run_name="find last good time", **ONCE)
@watch_progress()
def find_last_good_time(check: str) -> str | None:
    """Return the recovery target before a corruption; None if the check finds none in the latest backup."""
    from tiering.recovery import api

    result = api.find_last_good_time(check)
    target = result.at.isoformat() if result.at and result.corrupted_at else None
    return cast(str | None, Completed(message=result.text, data=target))


@task(name="plan recovery", task_run_name="plan", **ONCE)
@watch_progress()
def plan_recovery(to: str, destinations: Destinations, timeline: int | None, cluster: str) -> RecoveryPlan:
    """Choose the backups for the recovery target, and inspect the destinations. Changes nothing."""
    from tiering.recovery import api

    plan = api.plan_recovery(to, destinations.into, timeline, cluster)
    return replace(plan, warnings=(*destinations.warnings, *plan.warnings), is_side_copy=destinations.is_side_copy)


@task(name="begin recovery", task_run_name="check destinations", **ONCE)
@watch_progress()
def begin_recovery(into: Mapping[str, str], plan: RecoveryPlan, approved_by: str, owner: str) -> tuple[str, ...]:
    """Exclude other recoveries and inspect the destinations again; return the sources in the order of their restore."""
    from tiering.recovery import api

    return hold_resource(api.open_recovery(into, plan, approved_by, owner)).sources


@task(name="recover source", task_run_name="restore {source}", **ONCE)
@watch_progress()
def recover_source(source: str) -> Recovered:
    """Restore one source to its destination."""
    from tiering.recovery import RecoveryRun

    recovered = held_resource(RecoveryRun).restore(source)
    return failed_if("" if recovered.is_good else recovered.text, recovered)


@task(name="finish recovery", task_run_name="reconcile", **ONCE)
@watch_progress()
def finish_recovery(at: datetime, approved_by: str) -> RecoveryOutcome:
    """Reconcile the stores. The task is skipped if they are not the configured ones, or are not all running yet."""
    from tiering.erasure.api import reapply_erasures
    from tiering.recovery import RecoveryRun, api

    outcome = api.finish_recovery(held_resource(RecoveryRun), at, f"recover ({approved_by})", reapply_erasures)
    return outcome if outcome.reconciled else mark_skipped(" ".join(outcome.notes) or "nothing to reconcile", outcome)


def request_approval(plan: RecoveryPlan | SwitchPlan | RepairReport, seconds: int) -> str:
    """Pause the run until an operator submits the form with the plan; return who approved, or "" if nobody did.

    After a mistyped phrase the form is shown again, for the same plan. No task runs meanwhile, so no watchdog does.
    """
    bases: Any = (RunInput, Approval)
    label = f"Write: {plan.phrase}" if plan.phrase else "Leave this empty: nothing is overwritten."
    form: type[RunInput] = create_model("ApprovalForm", __base__=bases, confirm=(str, Field("", description=label)))
    description = plan.markdown
    get_run_logger().info("Waiting for approval: resume this run in the Prefect UI.\n%s", description)
    for _ in range(APPROVAL_ATTEMPTS):
        filled_form = form.with_initial_data(description=description)
        answer = cast(Approval, pause_flow_run(filled_form, timeout=seconds, poll_interval=2))
        if not answer.approve:
            break
        if plan.is_confirmed_by(answer.confirm.strip(" `'\"")):
            return answer.approved_by.strip() or "somebody"
        description = f"**That was not the phrase. Nothing has been changed.**\n\n{plan.markdown}"
    return ""


def show_recovery(plan: RecoveryPlan, results: list[Recovered], remarks: Sequence[str] = ()) -> None:
    """Publish what was restored, and where."""
    lines = [plan.markdown, "", "## Done", "", *(f"- {markdown(result.text)}" for result in results)]
    lines += [f"- {markdown(remark)}" for remark in remarks]
    publish_page("\n".join(lines), artifact_key("recovery"), plan.moment)
