"""The Prefect flows for disaster recovery: a test on temporary servers (a drill), and a real recovery.

A drill ends as **Failed** if it finds a defect or misses a recovery objective (RTO or RPO). The drill produces its
report, signed evidence and notifications even then. A real recovery waits for an operator's approval before it writes
anything. Both flows run a separate task for each stage and each system, such as PostgreSQL or MongoDB.
"""

from __future__ import annotations

from contextlib import ExitStack
from datetime import UTC, datetime
from typing import Any

from prefect import get_run_logger, runtime
from pydantic import AwareDatetime

import tasks.drill
import tasks.recover
from flows.runs import cancel_unapproved, completed, failed, flow, name_run_as, owner, run_now
from tasks.approval import request_approval
from tasks.stages import Stage, after, join_stages, run_stage
from tiering.model.backup import StoreName
from tiering.model.recovery import DrillPlan, DrillReport, Incident, RecoveryOutcome, RecoveryPoint, round_up_to_second


@flow(name="dr-drill", flow_run_name=name_run_as("drill tier {tier} {incident}"))
def dr_drill(
    tier: int = 1,
    incident: Incident = Incident.COMPLETE_OUTAGE,
    seed: int | None = None,
    at: AwareDatetime | None = None,
    check: str | None = None,
    quick: bool = False,
) -> DrillReport | None:
    """Test a recovery on temporary servers, measure RTO and RPO, sign a report and send notifications.

    Args:
        tier: The number of the recovery group to test, as defined in the policy file.
        incident: The incident to simulate.
        seed: Use this random seed to choose the recovery time and the simulated failure. By default, the seed is
            derived from the date.
        at: Simulate an incident at this time. The time must include a time zone. RTO and RPO are measured from it, and
            later backups are not used. The default is the run's scheduled time, so that waiting for a worker counts, or
            the start of a retry. The report is still saved and sent; these changes are real and happen now.
        check: For data_corruption, detect the corruption with this SELECT, which must return only corrupt rows. By
            default, the drill assumes that the corruption began at a random time.
        quick: Restore only to the latest time. By default, the drill also restores to a random time and the oldest
            time.
    """
    if reason := tasks.drill.why_outdated(tier):
        return completed(None, reason, "Skipped")
    # A person can start a run before its scheduled time.
    incident_at = run_now(at) if at else round_up_to_second(min(attempt_began_at(None), datetime.now(UTC)))
    with ExitStack() as resources:
        chosen = run_stage(tasks.drill.choose_points, resources, tier, incident, seed, incident_at, check, quick)
        drill, plan = chosen.result
        previous: Stage[Any] = chosen
        if plan.needs_search:
            previous = after(chosen).run(tasks.drill.search_corruption, drill)
            plan = previous.result
        for point in plan.points:
            previous = _drill_point(drill, plan, point, previous)
        measured = after(previous).run(tasks.drill.measure_rto_rpo, drill)
    return conclude_drill(measured)


def _drill_point(
    drill: tasks.drill.RecoveryDrill, plan: DrillPlan, point: RecoveryPoint, previous: Stage[Any]
) -> Stage[None]:
    """Restore and verify all sources in parallel, compare them, at the latest point probe them, and stop them."""
    restored = {
        source: after(previous).submit(tasks.drill.restore_to_scratch, drill, point, source) for source in plan.sources
    }
    verified = [after(restored[source]).submit(tasks.drill.verify_restore, drill, point, source) for source in restored]
    join_stages(*restored.values(), *verified)
    compared = after(*verified).run(tasks.drill.compare_stores, drill, point)
    # One component at a time, because its probes are timed.
    probed = [after(compared).run(tasks.drill.probe_component, drill, name) for name in plan.components_at(point)]
    return after(*probed or [compared]).run(tasks.drill.stop_servers, drill, point)


def attempt_began_at(at: datetime | None) -> datetime:
    """Return `run_now`, or the present for a retry without `at`: it has not waited since the scheduled start."""
    return datetime.now(UTC) if at is None and runtime.flow_run.run_count > 1 else run_now(at)


def conclude_drill(measured: Stage[DrillReport]) -> DrillReport:
    """Sign a drill's report, send notifications, publish the report, and return the run's final state."""
    report = measured.result
    title, body = tasks.drill.summary_of(report)
    signed = after(measured).run(tasks.drill.keep_evidence, report)
    notified = after(measured).run(tasks.drill.send_notification, title, body, report.passed)
    tasks.drill.show_report(report, notified.result, signed.result)
    get_run_logger().info(body)
    if report.passed:
        return completed(report, title, outcome="passed")
    return failed(report, body, outcome=f"failed with {', '.join(tasks.drill.failure_codes(report))}")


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
    sessions: bool = False,
) -> RecoveryOutcome | None:
    """Recover data stores to a point in time. The run shows its plan and waits for approval before it writes.

    Args:
        to: Recover to this time, which must include a time zone. Use `latest` for the most recent recoverable state.
        into: Restore to your own destinations, such as `{"postgresql": DIRECTORY, "mongodb": "env:NEW_MONGO_URL"}`.
            Only the data stores listed here and in `stores` are then restored. `env:NAME` reads a URL from the worker's
            environment.
        timeline: Follow this PostgreSQL timeline. The default is the timeline that production was on at the target
            time.
        cluster: If the backups come from several PostgreSQL clusters, use the cluster with this ID. `tiering backups`
            lists the IDs.
        incident: Say what has happened. complete_outage restores everything except servers that still have their data.
            partial_outage restores only the servers that are down or empty. data_corruption also overwrites MongoDB and
            Redis, and needs `to` or `check`. performance_degradation makes a copy of PostgreSQL to read from.
        stores: Restore exactly these data stores, even if that overwrites data. By default, `incident` selects them.
        check: For data_corruption, give a PostgreSQL SELECT that returns only corrupt rows. Tiering then recovers to
            the last time at which the query returned no rows.
        directory: Restore PostgreSQL and files into a new subdirectory of this directory on the worker.
        sessions: Also restore the user sessions in Redis. Users who logged out after the backup are logged in again.
    """
    if problem := _describe_conflict(incident, to, check):
        return failed(None, problem)

    run_dir = f"{directory}/{datetime.now(UTC):%Y%m%dT%H%M%SZ}"
    chosen = run_stage(tasks.recover.choose_destinations, incident, stores or [], into or {}, run_dir)
    destinations = chosen.result
    if not destinations.into:
        return completed(None, "no store is down or empty. To restore a store anyway, list it in `stores`", "Skipped")
    previous: Stage[Any] = chosen
    if check:
        previous = after(chosen).run(tasks.recover.find_last_good_time, check)
        if previous.result is None:
            return completed(None, "`check` returns no rows at the latest recovery point", "Skipped")
        to = previous.result

    planned = after(previous).run(tasks.recover.plan_recovery, to, destinations, timeline, cluster, sessions)
    plan = planned.result
    approved_by = request_approval(plan)
    if approved_by is None:
        return cancel_unapproved()

    with ExitStack() as resources:
        begun = after(planned).run(tasks.recover.begin_recovery, resources, destinations, plan, approved_by, owner())
        recovery = begun.result
        restored = [after(begun).run(tasks.recover.recover_source, recovery, source) for source in recovery.sources]
        finished = after(*restored).run(tasks.recover.finish_recovery, recovery, plan.at, approved_by)

    outcome = finished.result
    tasks.recover.show_recovery(plan, outcome.recovered, outcome.remarks)
    problems = "; ".join(outcome.failures) or outcome.loss
    title = f"{'FAILED to recover' if problems else 'Recovered'} to {plan.moment}, approved by {approved_by}"
    body = "\n".join([*(recovered.text for recovered in outcome.recovered), *outcome.remarks, *destinations.warnings])
    after(finished).attempt(tasks.drill.send_notification, title, body, not problems)
    get_run_logger().info(body)
    return failed(outcome, problems) if problems else completed(outcome, title)


def _describe_conflict(incident: Incident, to: str, check: str | None) -> str | None:
    """Return why the parameters of a recovery contradict each other, if they do."""
    if check and (incident is not Incident.DATA_CORRUPTION or to != "latest"):
        return "`check` works only for the incident data_corruption. Choose that incident, and leave `to` at latest"
    if incident is Incident.DATA_CORRUPTION and to == "latest" and not check:
        return (
            "the latest backup contains the corruption too. Set `to` to a time before it, or give a `check` that "
            "finds it"
        )
    return None
