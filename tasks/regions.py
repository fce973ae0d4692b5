"""Prefect tasks for replication status, failover and its drill. With a single region they return None."""

from __future__ import annotations

import logging
from dataclasses import replace
from datetime import datetime
from typing import TYPE_CHECKING

from prefect import task

from tasks.artifacts import artifact_key, publish_table
from tasks.drill import failed_unless_passed, stage_result, stage_state
from tasks.options import ONCE, PLAN
from tasks.outcomes import failed_if, mark_skipped
from tasks.stages import held_resource, hold_resource
from tasks.watchdog import watch_progress
from tiering.model.recovery import DrillReport, StageOutcome
from tiering.model.regions import Picture, Switch, SwitchPlan
from tiering.settings import load_settings

if TYPE_CHECKING:
    from tiering.regions import FailoverDrill, FailoverRun

log = logging.getLogger("tiering")


@task(name="check regions", task_run_name="check regions", **PLAN)
@watch_progress()
def check_regions() -> Picture | None:
    """Collect the status that `tiering regions` shows. The task fails if anything needs attention."""
    from tiering.regions import collect_status, find_regions

    settings = load_settings()
    policy = find_regions(settings)
    if policy is None:
        return None
    picture = collect_status(settings, policy)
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
    from tiering.regions import find_regions, plan_switch

    settings = load_settings()
    policy = find_regions(settings)
    if policy is None:
        return None
    _, plan = plan_switch(settings, policy, to, log.info)
    return failed_if("; ".join(plan.refusals), plan)


@task(name="record approval", task_run_name="record approval", **ONCE)
@watch_progress()
def begin_switch(plan: SwitchPlan, approved_by: str, owner: str) -> tuple[tuple[str, ...], ...]:
    """Check an approved plan against the present state, and record the approval. Return the order of promotion.

    A plan that was approved as a switchover is refused if it would now lose data. This task and the following ones run
    without Prefect's server, whose database may be among those that are fenced.
    """
    from tiering.regions import open_approved_switch

    run = hold_resource(open_approved_switch(load_settings(), plan, approved_by, owner, log.info))
    run.approve()
    return run.promotion_rounds


@task(name="fence region", task_run_name="fence {region}", **ONCE)
@watch_progress()
def fence(region: str) -> None:
    """Stop the writes of the old primary. `region` identifies the task run in the UI."""
    _current_failover().fence()


@task(name="drain replication", task_run_name="let replicas catch up", **ONCE)
@watch_progress()
def drain() -> tuple[str, ...]:
    """Wait for the replicas to catch up, if the old primary is up. Return the stores to verify after the promotion."""
    _current_failover().drain()
    return _current_failover().stores_to_verify


@task(name="promote store", task_run_name="promote {store}", **ONCE)
@watch_progress()
def promote(store: str) -> str:
    """Promote one store. If the cache cannot be promoted, the task fails with a warning as its result."""
    warning = _current_failover().promote(store)
    return failed_if(warning, warning)


@task(name="verify store", task_run_name="write to {store}", **ONCE)
@watch_progress()
def verify(store: str) -> None:
    """Check that a promoted store accepts writes."""
    _current_failover().verify(store)


@task(name="announce failover", task_run_name="open and notify", **ONCE)
@watch_progress()
def announce() -> Switch:
    """Record that the new primary is open to applications, and send the notification."""
    return _current_failover().announce()


@task(name="reconcile region", task_run_name="reconcile {done.to}", **ONCE)
@watch_progress()
def reconcile(done: Switch) -> Switch:
    """Reconcile the new primary's stores. The task fails if that has to be done later."""
    from tiering.regions import read_region_policy, reconcile_region

    settings = load_settings()
    reconciled = reconcile_region(settings, read_region_policy(settings.policies), done.to, done.approved_by, log.info)
    problem = "" if reconciled else f"run `tiering reconcile` in {done.to}"
    return failed_if(problem, replace(done, reconciled=reconciled))


def _current_failover() -> FailoverRun:
    from tiering.regions import FailoverRun

    return held_resource(FailoverRun)


@task(name="open failover drill", task_run_name="choose region", **ONCE)
@watch_progress()
def open_drill(now: datetime) -> bool:
    """Open a drill of the failover to the next region; return whether there is such a region."""
    from tiering import regions

    if hold_resource(regions.open_drill(load_settings(), now)) is None:
        return mark_skipped("there is only one region", False)
    return True


@task(name="check replicas", task_run_name="check replicas", **ONCE)
@watch_progress()
def check_replicas() -> StageOutcome:
    """Check that every replica receives the primary's writes."""
    return stage_result(_current_drill().check_replicas())


@task(name="check guard", task_run_name="check guard", **ONCE)
@watch_progress()
def check_guard() -> StageOutcome:
    """Check that a lost primary would be fenced."""
    return stage_result(_current_drill().check_guard())


@task(name="find mirrors", task_run_name="find mirrors", **ONCE)
@watch_progress()
def find_mirrors() -> tuple[str, ...]:
    """Return the names of the mirrored buckets."""
    buckets, outcome = _current_drill().find_mirrors()
    return stage_state(outcome, buckets)


@task(name="compare bucket", task_run_name="compare bucket {bucket}", **ONCE)
@watch_progress()
def compare_bucket(bucket: str) -> StageOutcome:
    """Check that the mirror of a bucket has every object."""
    return stage_result(_current_drill().compare_bucket(bucket))


@task(name="check privileges", task_run_name="check privileges", **ONCE)
@watch_progress()
def check_privileges() -> StageOutcome:
    """Check the privileges and preconditions of a switchover."""
    return stage_result(_current_drill().check_privileges())


@task(name="fail over to clones", task_run_name="fail over to clones", **ONCE)
@watch_progress()
def fail_over_to_clones() -> StageOutcome:
    """Run a failover to clones of the PostgreSQL standbys."""
    return stage_result(_current_drill().fail_over())


@task(name="measure failover", task_run_name="measure RTO and RPO", **ONCE)
def measure_rto_rpo() -> DrillReport:
    """Build the report. The task fails if the drill has not passed."""
    return failed_unless_passed(_current_drill().report())


def _current_drill() -> FailoverDrill:
    from tiering.regions import FailoverDrill

    return held_resource(FailoverDrill)
