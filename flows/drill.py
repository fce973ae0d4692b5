"""The disaster recovery flows: a drill, and a real recovery.

A drill ends as **Failed** if it finds a defect or misses an objective; its report, evidence and notifications are
produced either way. A recovery waits for approval before it overwrites anything.
"""

from __future__ import annotations

from prefect import State, flow, get_run_logger
from prefect.states import Cancelled, Completed, Failed
from pydantic import AwareDatetime

from flows.lifecycle import run_now
from tasks import drill as tasks
from tasks.outcomes import result_of
from tiering.model.recovery import DrillReport, Incident

APPROVAL_SECONDS = 4 * 3600


@flow(name="dr-drill", flow_run_name="drill tier {tier} {incident}")
def dr_drill(
    tier: int = 1,
    incident: Incident = Incident.COMPLETE_OUTAGE,
    seed: int | None = None,
    at: AwareDatetime | None = None,
    check: str | None = None,
    quick: bool = False,
) -> State[None]:
    """Restore a recovery tier from backups alone onto scratch servers, measure RTO and RPO, sign the report, notify.

    Args:
        tier: a recovery tier of the policy file.
        incident: the incident to simulate.
        seed: seeds the random recovery point and the choice of what fails; default: derived from the date.
        at: the time of the simulated incident, with time zone; default: when the run was scheduled. The RTO counts
            from then, so it includes the wait for a worker.
        check: for data corruption, a SELECT that returns rows only if the data is wrong; default: assume that
            corruption started at a random second.
        quick: restore only the latest recovery point, not also a random one and the oldest.
    """
    if reason := tasks.why_outdated(tier):
        return Completed(message=reason)
    now = run_now(at)
    seed = now.toordinal() if seed is None else seed
    return conclude(result_of(tasks.run_drill(tier, incident, seed, now, check, quick, return_state=True)))


def conclude(report: DrillReport) -> State[None]:
    """Sign a drill's report, send notifications, publish the report, and return the run's final state."""
    title, body = tasks.summary_of(report)
    evidence = tasks.keep_evidence(report)
    outcomes = result_of(tasks.send_notification(title, body, report.passed, wait_for=[report], return_state=True))
    tasks.show_report(report, outcomes, evidence)
    get_run_logger().info(body)
    return Completed(message=title) if report.passed else Failed(message=body)


@flow(name="recover", flow_run_name="recover to {to}")
def recover(to: str, into: dict[str, str], timeline: int | None = None, cluster: str = "") -> State[None]:
    """Recover stores to a point in time. The run pauses for approval in the Prefect UI before it writes anything.

    Args:
        to: the recovery target: a time with time zone, or `latest`.
        into: each store's destination: `{"postgresql": DIRECTORY, "mongodb": URL, "lake": "in-place"}`. Write
            `env:NAME` to read a URL from the worker's environment, which keeps its password out of the parameters.
        timeline: the PostgreSQL timeline to follow; default: the one that the primary was on at the target.
        cluster: the PostgreSQL cluster from `tiering backups`, if there are several.
    """
    plan = tasks.plan_recovery(to, into, timeline, cluster)
    answer = tasks.request_approval(plan, APPROVAL_SECONDS)
    if not answer.approve or answer.confirm != plan.phrase:
        return Cancelled(message=f"not approved: nothing was written. To approve, write {plan.phrase!r}.")
    recovered = tasks.recover(to, into, plan, answer.approved_by or "somebody", return_state=True)
    outcome = result_of(recovered)
    tasks.show_recovery(plan, outcome.recovered, outcome.remarks)
    title = f"Recovered to {to}, approved by {answer.approved_by}"
    body = "\n".join([*(one.text for one in outcome.recovered), *outcome.remarks])
    tasks.send_notification(title, body, recovered.is_completed(), wait_for=[outcome], return_state=True)
    return Failed(message=recovered.message) if recovered.is_failed() else Completed(message=title)
