"""Prefect tasks for drills and recoveries, their report pages, and the approval form."""

from __future__ import annotations

import logging
from collections.abc import Sequence
from datetime import datetime
from typing import TYPE_CHECKING, Any, cast

from prefect import State, Task, pause_flow_run, task
from prefect.client.schemas.objects import TaskRun
from prefect.input import RunInput
from pydantic import create_model

from tasks.artifacts import artifact_key, publish_page
from tasks.options import BOUNDED, ONCE
from tasks.outcomes import failed_if, is_scheduled
from tasks.watchdog import watched
from tiering.errors import NoProgress
from tiering.model.recovery import Approval, DrillReport, Incident
from tiering.model.text import markdown

if TYPE_CHECKING:
    from tiering.model.regions import SwitchPlan
    from tiering.recovery.recover import Outcome, Recovered, RecoveryPlan


def why_outdated(tier: int) -> str:
    """Return why a scheduled run has nothing to drill; "" if the policy has this tier, or a person started the run."""
    from tiering.recovery import api

    return api.describe_missing_tier(tier) if is_scheduled() else ""


def notify_if_stopped(task: Task[..., Any], task_run: TaskRun, state: State[Any]) -> None:
    """Send a notification for a drill that the watchdog has stopped, and that therefore has no report."""
    from tiering.recovery import api
    from tiering.recovery.notify import Notice

    if isinstance(error := state.result(raise_on_failure=False), NoProgress):
        api.send_notice(Notice("A drill made no progress", str(error), is_good=False))


@task(name="drill", task_run_name="drill tier {tier}: {incident}", on_failure=[notify_if_stopped], **ONCE)
@watched()
def run_drill(
    tier: int, incident: Incident, seed: int, incident_at: datetime, check: str | None, quick: bool
) -> DrillReport:
    """Restore the tier from the backup bucket onto scratch servers. The task fails if the drill does not pass."""
    from tiering.recovery import api

    logging.getLogger("tiering").setLevel(logging.INFO)
    return failed_unless_passed(api.drill(tier, incident, seed, incident_at, check, is_quick=quick))


def failed_unless_passed(report: DrillReport) -> DrillReport:
    """Return a report as the result of a drill's task, which fails unless the drill has passed."""
    return failed_if("" if report.passed else summary_of(report)[1], report)


@task(name="store report", **ONCE)
def keep_evidence(report: DrillReport) -> str:
    """Sign the report, store it in the vault, and return its location."""
    from tiering.recovery import api

    return api.keep_evidence(report)


@task(name="notify", **BOUNDED)
def send_notification(title: str, body: str, is_good: bool) -> tuple[tuple[str, str], ...]:
    """Send a notification and return the outcome per channel. The task fails if a channel does."""
    from tiering.recovery import api
    from tiering.recovery.notify import Notice

    outcomes = tuple((outcome.channel, outcome.problem) for outcome in api.send_notice(Notice(title, body, is_good)))
    return failed_if("; ".join(f"{channel}: {problem}" for channel, problem in outcomes if problem), outcomes)


def show_report(report: DrillReport, outcomes: tuple[tuple[str, str], ...], evidence: str) -> None:
    """Publish the drill's report."""
    from tiering.recovery.plan.report import markdown_of

    key = artifact_key("drill", *([f"tier-{report.tier}"] if report.tier else []), report.incident)
    publish_page(markdown_of(report, outcomes, evidence), key, report.drill_id)


def summary_of(report: DrillReport) -> tuple[str, str]:
    """Return the report's title and a short summary."""
    from tiering.recovery.plan import report as drill_report

    return drill_report.title_of(report), drill_report.summary_of(report)


@task(name="plan recovery", **ONCE)
@watched()
def plan_recovery(to: str, into: dict[str, str], timeline: int | None, cluster: str = "") -> RecoveryPlan:
    """Choose the backups for the recovery target, and inspect the destinations. Changes nothing."""
    from tiering.recovery import api

    return api.plan_recovery(to, into, timeline, cluster)


@task(name="recover", task_run_name="recover to {to}", **ONCE)
@watched()
def recover(to: str, into: dict[str, str], plan: RecoveryPlan, approved_by: str) -> Outcome:
    """Restore the stores to their destinations, after approval, and reconcile if they are the configured ones."""
    from tiering.erasure.api import reapply
    from tiering.recovery import api

    outcome = api.run_recovery(into, plan, approved_by, f"recover ({approved_by})", reapply)
    return failed_if("; ".join(one.text for one in outcome.recovered if not one.is_good), outcome)


def request_approval(plan: RecoveryPlan | SwitchPlan, seconds: int) -> Approval:
    """Pause the run until an operator submits the form in the UI, which shows what will be overwritten."""
    bases: Any = (RunInput, Approval)
    form: type[RunInput] = create_model("ApprovalForm", __base__=bases)
    answer = pause_flow_run(form.with_initial_data(description=plan.markdown), timeout=seconds, poll_interval=2)
    return cast(Approval, answer)


def show_recovery(plan: RecoveryPlan, done: list[Recovered], remarks: Sequence[str] = ()) -> None:
    """Publish what was restored, and where."""
    lines = [plan.markdown, "", "## Done", "", *(f"- {markdown(one.text)}" for one in done)]
    lines += [f"- {markdown(remark)}" for remark in remarks]
    publish_page("\n".join(lines), artifact_key("recovery"), plan.moment)
