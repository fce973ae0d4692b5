"""Prefect tasks that report replication status, fail over to another region, and test that failover.

If only one region is configured, the tasks return None.
"""

from __future__ import annotations

import logging
from contextlib import ExitStack
from dataclasses import replace
from datetime import datetime
from typing import TYPE_CHECKING

from prefect import task

from tasks.artifacts import artifact_key, publish_table
from tasks.drill import failed_unless_passed, stage_result, stage_state
from tasks.options import ONCE, OPENING, PLAN
from tasks.outcomes import failed_if, mark_skipped
from tasks.watchdog import watch_progress
from tiering import regions
from tiering.model.recovery import DrillReport, StageOutcome
from tiering.model.regions import Picture, Switch, SwitchPlan
from tiering.settings import load_settings

if TYPE_CHECKING:
    from tiering.regions import FailoverDrill
    from tiering.regions import FailoverRun as FailoverRun

log = logging.getLogger("tiering")


@task(name="check regions", task_run_name="check regions", **PLAN)
@watch_progress()
def check_regions() -> Picture | None:
    """Collect the status that `tiering regions` shows. The task fails if anything needs attention."""
    settings = load_settings()
    policy = regions.find_regions(settings)
    if policy is None:
        return None
    picture = regions.collect_status(settings, policy)
    return failed_if("; ".join(picture.problems), picture)


def show_region_status(picture: Picture) -> None:
    """Publish the role and replication lag of each store in each region."""
    rows = [
        {
            "region": copy.region,
            "store": copy.store,
            "role": str(copy.role),
            "behind": f"{copy.lag.total_seconds():.1f} s" if copy.lag is not None else "",
            "can take over": copy.why_not or "yes",
        }
        for region in picture.regions
        for copy in region.copies
    ]
    publish_table(rows, artifact_key("regions"), "; ".join(picture.problems) or "All regions are healthy.")


@task(name="plan a failover", task_run_name="plan", **PLAN)
@watch_progress()
def plan_switch(to: str | None) -> SwitchPlan | None:
    """Plan a failover to a region, by default the policy's primary. The task fails if the failover is refused."""
    settings = load_settings()
    policy = regions.find_regions(settings)
    if policy is None:
        return None
    _, plan = regions.plan_switch(settings, policy, to, log.info)
    return failed_if("; ".join(plan.refusals), plan)


@task(name="record approval", task_run_name="record approval", **OPENING)
@watch_progress()
def begin_switch(
    resources: ExitStack, plan: SwitchPlan, approved_by: str, owner: str
) -> tuple[FailoverRun, tuple[tuple[str, ...], ...]]:
    """Check an approved failover plan again, and record the approval.

    Return the started failover, and the databases to promote in each round. A plan that was approved as a lossless
    switchover is refused if it would now lose data. This task and the following ones run without Prefect's server,
    because writes to Prefect's own database may be blocked too.
    """
    run = resources.enter_context(regions.open_approved_switch(load_settings(), plan, approved_by, owner, log.info))
    run.approve()
    return run, run.promotion_rounds


@task(name="fence region", task_run_name="fence {region}", **ONCE)
@watch_progress()
def fence(run: FailoverRun, region: str) -> None:
    """Stop the writes of the old primary. `region` identifies the task run in the UI."""
    run.fence()


@task(name="drain replication", task_run_name="let replicas catch up", **ONCE)
@watch_progress()
def drain(run: FailoverRun) -> tuple[str, ...]:
    """Wait for the replicas to catch up, if the old primary is running. Return the databases to verify after the
    promotion.
    """
    run.drain()
    return run.stores_to_verify


@task(name="promote store", task_run_name="promote {store}", **ONCE)
@watch_progress()
def promote(run: FailoverRun, store: str) -> str:
    """Promote the replica of one database or bucket. If Redis cannot be promoted, the task fails with a warning as its
    result.
    """
    warning = run.promote(store)
    return failed_if(warning, warning)


@task(name="verify store", task_run_name="write to {store}", **ONCE)
@watch_progress()
def verify(run: FailoverRun, store: str) -> None:
    """Check that a promoted database or bucket accepts writes."""
    run.verify(store)


@task(name="announce failover", task_run_name="open and notify", **ONCE)
@watch_progress()
def announce(run: FailoverRun) -> Switch:
    """Record that the new primary is open to applications, and send the notification."""
    return run.announce()


@task(name="reconcile region", task_run_name="reconcile {done.to}", **ONCE)
@watch_progress()
def reconcile(done: Switch) -> Switch:
    """Correct Tiering's records to match the data in the new primary region. The task fails if that must be done
    later, or if moved rows are lost.
    """
    settings = load_settings()
    reconciled = regions.reconcile_region(
        settings, regions.read_region_policy(settings.policies), done.to, done.approved_by, log.info
    )
    problem = None if reconciled else f"run `tiering reconcile` in {done.to}"
    if reconciled and reconciled.losses:
        problem = reconciled.summary
    return failed_if(problem, replace(done, reconciled=reconciled))


@task(name="open failover drill", task_run_name="choose region", **OPENING)
@watch_progress()
def open_drill(resources: ExitStack, now: datetime) -> FailoverDrill | None:
    """Start a test of the failover to the standby region, or return None if there is no such region."""
    drill = resources.enter_context(regions.open_drill(load_settings(), now))
    return drill or mark_skipped("there is only one region", None)


@task(name="check replicas", task_run_name="check replicas", **ONCE)
@watch_progress()
def check_replicas(drill: FailoverDrill) -> StageOutcome:
    """Check that every replica receives the primary's writes."""
    return stage_result(drill.check_replicas())


@task(name="check guard", task_run_name="check guard", **ONCE)
@watch_progress()
def check_guard(drill: FailoverDrill) -> StageOutcome:
    """Check that the primary region would stop accepting writes if it were cut off from the other regions."""
    return stage_result(drill.check_guard())


@task(name="find mirrors", task_run_name="find mirrors", **ONCE)
@watch_progress()
def find_mirrors(drill: FailoverDrill) -> tuple[str, ...]:
    """Return the names of the mirrored buckets."""
    buckets, outcome = drill.find_mirrors()
    return stage_state(outcome, buckets)


@task(name="compare bucket", task_run_name="compare bucket {bucket}", **ONCE)
@watch_progress()
def compare_bucket(drill: FailoverDrill, bucket: str) -> StageOutcome:
    """Check that the mirror of a bucket has every object."""
    return stage_result(drill.compare_bucket(bucket))


@task(name="check privileges", task_run_name="check privileges", **ONCE)
@watch_progress()
def check_privileges(drill: FailoverDrill) -> StageOutcome:
    """Check the privileges and preconditions of a switchover."""
    return stage_result(drill.check_privileges())


@task(name="fail over to clones", task_run_name="fail over to clones", **ONCE)
@watch_progress()
def fail_over_to_clones(drill: FailoverDrill) -> StageOutcome:
    """Run a failover to clones of the PostgreSQL standbys."""
    return stage_result(drill.fail_over())


@task(name="measure failover", task_run_name="measure RTO and RPO", **ONCE)
def measure_rto_rpo(drill: FailoverDrill) -> DrillReport:
    """Measure the failover's duration (RTO) and data loss (RPO), and build the report. The task fails if the test has
    not passed.
    """
    return failed_unless_passed(drill.report())
