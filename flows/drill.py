"""The disaster recovery flows: a drill, and a real recovery.

A drill ends as **Failed** if it finds a defect or misses an objective; its report, evidence and notifications are
produced either way. A recovery waits for approval before it writes. Both have a task for each store and stage.
"""

from __future__ import annotations

from datetime import UTC, datetime
from typing import cast

from prefect import State, flow, get_run_logger, runtime
from prefect.states import Cancelled
from prefect.utilities.annotations import quote
from pydantic import AwareDatetime

import tasks.drill
from flows.runs import add_outcome_to_name, completed, failed, inherits_parameters, name_run_as, owner, run_now
from tasks.outcomes import result_of
from tasks.stages import after_stages, reraise_task_error, resource_scope, results_of
from tiering.model.backup import StoreName
from tiering.model.recovery import DrillPlan, DrillReport, Incident, RecoveryOutcome, RecoveryPoint, round_up_to_second

APPROVAL_SECONDS = 4 * 3600


@inherits_parameters
@flow(name="dr-drill", flow_run_name=name_run_as("drill tier {tier} {incident}"))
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
        at: pretend that the incident was at this time. It needs a time zone. RTO and RPO count from it, and nothing
            stored later is used. Default: when the run was scheduled, so that the wait for a worker is included; for a
            retry, when that starts.
        check: for data corruption, a SELECT that returns rows only if the data is wrong; default: assume that
            corruption started at a random second.
        quick: restore only the latest recovery point, not also a random one and the oldest.
    """
    if reason := tasks.drill.why_outdated(tier):
        return completed(None, reason, "Skipped")
    # A person can start a run before its scheduled time.
    incident_at = run_now(at) if at else round_up_to_second(min(attempt_began_at(None), datetime.now(UTC)))
    with resource_scope():
        choice = reraise_task_error(
            tasks.drill.choose_points(tier, incident, seed, incident_at, check, quick, return_state=True)
        )
        if result_of(choice).needs_search:
            choice = reraise_task_error(tasks.drill.search_corruption(wait_for=after_stages(choice), return_state=True))
        plan = result_of(choice)
        previous = after_stages(choice)
        for point in plan.points:
            previous = after_stages(_drill_point(plan, point, previous))
        measured = tasks.drill.measure_rto_rpo(wait_for=previous, return_state=True)
    return conclude_drill(measured)


def _drill_point(plan: DrillPlan, point: RecoveryPoint, previous: list[object]) -> State[None]:
    """Restore and verify all sources in parallel, compare them, at the latest point probe them, and stop them."""
    restored = [
        tasks.drill.restore_to_scratch.submit(point, source, wait_for=previous)  # type: ignore[call-overload]
        for source in plan.sources
    ]
    verified = [
        tasks.drill.verify_restore.submit(point, source, wait_for=after_stages(restore))  # type: ignore[call-overload]
        for source, restore in zip(plan.sources, restored, strict=True)
    ]
    # This waits for every source, and raises a task's exception before the stores are compared.
    results_of([*restored, *verified])
    compared = reraise_task_error(
        tasks.drill.compare_stores(point, wait_for=after_stages(*verified), return_state=True)
    )
    # One component at a time, because its probes are timed.
    probed = [
        reraise_task_error(tasks.drill.probe_component(component, wait_for=after_stages(compared), return_state=True))
        for component in plan.components_at(point)
    ]
    return reraise_task_error(
        tasks.drill.stop_servers(point, wait_for=after_stages(*probed or [compared]), return_state=True)
    )


def attempt_began_at(at: datetime | None) -> datetime:
    """Return `run_now`, or the present for a retry without `at`: it has not waited since the scheduled start."""
    return datetime.now(UTC) if at is None and runtime.flow_run.run_count > 1 else run_now(at)


def conclude_drill(measured: State[DrillReport]) -> DrillReport:
    """Sign a drill's report, send notifications, publish the report, and return the run's final state."""
    report = result_of(measured)
    title, body = tasks.drill.summary_of(report)
    evidence = tasks.drill.keep_evidence(quote(report), wait_for=after_stages(measured))
    notified = tasks.drill.send_notification(
        title, body, report.passed, wait_for=after_stages(measured), return_state=True
    )
    tasks.drill.show_report(report, result_of(notified), evidence)
    get_run_logger().info(body)
    if report.passed:
        return completed(report, title, outcome="passed")
    return failed(report, body, outcome=f"failed with {', '.join(tasks.drill.failure_codes(report))}")


@inherits_parameters
@flow(name="recover", flow_run_name=name_run_as("recover from {incident} to {to}, started"))
def recover(
    to: str = "latest",
    into: dict[str, str] | None = None,
    timeline: int | None = None,
    cluster: str = "",
    incident: Incident = Incident.COMPLETE_OUTAGE,
    stores: list[StoreName] | None = None,
    check: str | None = None,
    directory: str = "recovered",
) -> RecoveryOutcome | None:
    """Recover stores to a point in time. The run shows its plan and pauses for approval before it writes anything.

    Args:
        to: the recovery target: a time with time zone, or `latest`.
        into: optional destinations of your own, such as `{"postgresql": DIRECTORY, "mongodb": "env:NEW_MONGO_URL"}`.
            Only these stores and `stores` are then restored. `env:NAME` reads a URL from the worker's environment.
        timeline: the PostgreSQL timeline to follow. Default: the one that the primary was on at the target.
        cluster: the PostgreSQL cluster from `tiering backups`, if there are several.
        incident: what has happened. complete_outage restores everything except servers that still have their data,
            and partial_outage only what is down or empty. data_corruption also overwrites MongoDB and Redis, and needs
            `to` or `check`. performance_degradation makes a copy of PostgreSQL to read from.
        stores: restore exactly these stores, even over a server that has data. Default: chosen by the incident.
        check: for data_corruption, a PostgreSQL SELECT that returns only wrong rows. The target is then the last time
            at which it returned none.
        directory: where on the worker PostgreSQL and files are restored, each time in a new subdirectory.
    """
    if problem := _describe_conflict(incident, to, check):
        return failed(None, problem)

    run_dir = f"{directory}/{datetime.now(UTC):%Y%m%dT%H%M%SZ}"
    choice = tasks.drill.choose_destinations(incident, stores or [], into or {}, run_dir, return_state=True)
    destinations = result_of(choice)
    previous = after_stages(choice)
    if not destinations.into:
        return completed(None, "no store is down or empty; to restore one anyway, name it in `stores`", "Skipped")
    if check:
        searched = tasks.drill.find_last_good_time(check, wait_for=previous, return_state=True)
        if (target := result_of(searched)) is None:
            return completed(None, "`check` returns no rows at the latest recovery point", "Skipped")
        to = target
        previous = after_stages(searched)

    planned = tasks.drill.plan_recovery(
        to, quote(destinations), timeline, cluster, wait_for=previous, return_state=True
    )
    plan = result_of(planned)
    if not (approved_by := tasks.drill.request_approval(plan, APPROVAL_SECONDS)):
        return cast(None, cancel_unapproved())

    with resource_scope():
        begin_state = tasks.drill.begin_recovery(
            quote(destinations.into),
            quote(plan),
            approved_by,
            owner(),
            wait_for=after_stages(planned),
            return_state=True,
        )
        restored = [
            reraise_task_error(
                tasks.drill.recover_source(source, wait_for=after_stages(begin_state), return_state=True)
            )
            for source in result_of(begin_state)
        ]
        finished = tasks.drill.finish_recovery(
            quote(plan.at), approved_by, wait_for=after_stages(*restored), return_state=True
        )

    outcome = result_of(finished)
    tasks.drill.show_recovery(plan, outcome.recovered, outcome.remarks)
    problems = "; ".join(outcome.failures) or outcome.loss
    title = f"{'FAILED to recover' if problems else 'Recovered'} to {plan.moment}, approved by {approved_by}"
    body = "\n".join([*(recovered.text for recovered in outcome.recovered), *outcome.remarks, *destinations.warnings])
    tasks.drill.send_notification(title, body, not problems, wait_for=after_stages(finished), return_state=True)
    get_run_logger().info(body)
    return failed(outcome, problems) if problems else completed(outcome, title)


def _describe_conflict(incident: Incident, to: str, check: str | None) -> str:
    """Return why the parameters of a recovery contradict each other; "" if they do not."""
    if check and (incident is not Incident.DATA_CORRUPTION or to != "latest"):
        return "`check` finds the target of a data_corruption: choose that incident, and leave `to` at latest"
    if incident is Incident.DATA_CORRUPTION and to == "latest" and not check:
        return "the latest point has the corruption too: set `to` to a time before it, or give a `check` that finds it"
    return ""


def cancel_unapproved() -> State[None]:
    """End a flow's run as Cancelled, because its plan was not approved."""
    add_outcome_to_name("not approved")
    return Cancelled(message="not approved: nothing was changed")
