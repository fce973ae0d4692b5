"""Prefect tasks for replication status, failover and its drill. With a single region they return None."""

from __future__ import annotations

import logging
from datetime import datetime

from prefect import task

from tasks.artifacts import artifact_key, publish_table
from tasks.drill import failed_unless_passed, notify_if_stopped
from tasks.options import ONCE, PLAN
from tasks.outcomes import failed_if
from tasks.watchdog import watched
from tiering.model.recovery import DrillReport
from tiering.model.regions import Picture, Switch, SwitchPlan
from tiering.regions.plan.failover import without_loss
from tiering.settings import load_settings

log = logging.getLogger("tiering")


@task(name="check regions", **PLAN)
@watched()
def check_regions() -> Picture | None:
    """Collect the status that `tiering regions` shows. The task fails if anything needs attention."""
    from tiering.regions.config import find_regions
    from tiering.regions.status import collect_status

    settings = load_settings()
    policy = find_regions(settings)
    if policy is None:
        return None
    picture = collect_status(settings, policy)
    return failed_if("; ".join(picture.problems), picture)


def show_picture(picture: Picture) -> None:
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


@task(name="plan a failover", **PLAN)
@watched()
def plan_switch(to: str | None) -> SwitchPlan | None:
    """Plan a failover to a region, by default the policy's primary. The task fails if the failover is refused."""
    from tiering.regions.config import find_regions
    from tiering.regions.failover import open_failover

    settings = load_settings()
    policy = find_regions(settings)
    if policy is None:
        return None
    plan = open_failover(settings, policy, to or policy.primary, log.info).plan()
    plan = plan if to else without_loss(plan)
    return failed_if("; ".join(plan.refusals), plan)


@task(name="promote region", task_run_name="promote {to}", **ONCE)
@watched()
def switch(to: str, approved_by: str, confirm: str, is_lossless: bool = False) -> Switch:
    """Run the whole failover in one task, because Prefect's own database may be among those that are fenced."""
    from tiering.regions import failover
    from tiering.regions.config import read_region_policy

    settings = load_settings()
    log.setLevel(logging.INFO)
    one = failover.open_failover(settings, read_region_policy(settings.policies), to, log.info)
    plan = without_loss(one.plan()) if is_lossless else one.plan()
    return failover.switch(settings, one, plan, approved_by, confirm)


@task(name="drill a failover", on_failure=[notify_if_stopped], **ONCE)
@watched()
def drill_regions(now: datetime) -> DrillReport | None:
    """Drill a failover to the next region. The task fails if the drill does not pass."""
    from tiering.regions import drill

    log.setLevel(logging.INFO)
    report = drill.drill_regions(load_settings(), now)
    return failed_unless_passed(report) if report else None
