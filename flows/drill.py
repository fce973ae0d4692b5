"""The disaster recovery flows: a drill, and a real recovery.

A drill ends as **Failed** if it finds a defect or misses an objective; its report, evidence and notifications are
produced either way. A recovery waits for approval before it overwrites anything.
"""

from __future__ import annotations

from datetime import UTC, datetime

from prefect import State, flow, get_run_logger, runtime
from prefect.states import Cancelled, Completed, Failed
from prefect.utilities.annotations import quote
from pydantic import AwareDatetime

from flows.runs import completed, failed, inherits_parameters, run_now
from tasks import drill as tasks
from tasks.outcomes import result_of
from tasks.stages import after, checked, resources, results_of
from tiering.model.recovery import DrillPlan, DrillReport, Incident, Pick, RecoveryPoint

APPROVAL_SECONDS = 4 * 3600


@inherits_parameters
@flow(name="dr-drill", flow_run_name="drill tier {tier} {incident}")
def dr_drill(
    tier: int = 1,
    incident: Incident = Incident.COMPLETE_OUTAGE,
    seed: int | None = None,
    at: AwareDatetime | None = None,
    check: str | None = None,
    quick: bool = False,
) -> DrillReport | None:
    """Restore a recovery tier from backups alone onto scratch servers, measure RTO and RPO, sign the report, notify.

    Args:
        tier: a recovery tier of the policy file.
        incident: the incident to simulate.
        seed: seeds the random recovery point and the choice of what fails; default: derived from the date.
        at: the time of the simulated incident, with time zone, from which the RTO counts. Default: when the run was
            scheduled, so that the wait for a worker is included; for a retry, when that starts.
        check: for data corruption, a SELECT that returns rows only if the data is wrong; default: assume that
            corruption started at a random second.
        quick: restore only the latest recovery point, not also a random one and the oldest.
    """
    if reason := tasks.why_outdated(tier):
        return completed(None, reason, "Skipped")
    now = attempt_began_at(at)
    seed = now.toordinal() if seed is None else seed
    with resources():
        chosen = checked(tasks.choose_points(tier, incident, seed, now, check, quick, return_state=True))
        if incident is Incident.DATA_CORRUPTION and result_of(chosen).points:
            chosen = checked(tasks.search_corruption(wait_for=after(chosen), return_state=True))
        plan = result_of(chosen)
        previous = after(chosen)
        for point in plan.points:
            previous = after(_drill_point(plan, point, previous))
        measured = tasks.measure(wait_for=previous, return_state=True)
    return conclude(measured)


def _drill_point(plan: DrillPlan, point: RecoveryPoint, previous: list[object]) -> State[None]:
    """Restore and verify all sources in parallel, compare them, at the latest point probe them, and stop them."""
    restored = [
        tasks.restore_to_scratch.submit(point, source, wait_for=previous, return_state=False) for source in plan.sources
    ]
    verified = [
        tasks.verify_restore.submit(point, source, wait_for=after(restore), return_state=False)
        for source, restore in zip(plan.sources, restored, strict=True)
    ]
    results_of([*restored, *verified])
    compared = checked(tasks.compare_stores(point, wait_for=after(*verified), return_state=True))
    # One component at a time, because its probes are timed.
    probed = [
        checked(tasks.probe_component(component, wait_for=after(compared), return_state=True))
        for component in plan.components
        if point.pick is Pick.LATEST
    ]
    return checked(tasks.stop_servers(point, wait_for=after(*probed or [compared]), return_state=True))


def attempt_began_at(at: datetime | None) -> datetime:
    """Return `run_now`, or the present for a retry without `at`: it has not waited since the scheduled start."""
    return datetime.now(UTC) if at is None and runtime.flow_run.run_count > 1 else run_now(at)


def conclude(measured: State[DrillReport]) -> DrillReport:
    """Sign a drill's report, send notifications, publish the report, and return the run's final state."""
    report = result_of(measured)
    title, body = tasks.summary_of(report)
    evidence = tasks.keep_evidence(quote(report), wait_for=after(measured))
    notified = tasks.send_notification(title, body, report.passed, wait_for=after(measured), return_state=True)
    tasks.show_report(report, result_of(notified), evidence)
    get_run_logger().info(body)
    return completed(report, title) if report.passed else failed(report, body)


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
