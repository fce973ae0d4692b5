"""Look at all regions, let another one take over, and drill that, as Prefect tasks. With one region they say None."""

from __future__ import annotations

import logging
from datetime import datetime

from prefect import task

from tasks.artifacts import artifact_key, publish_table
from tasks.drill import ONCE
from tasks.options import PLAN
from tiering.model.recovery import DrillReport
from tiering.model.regions import Picture, Switch, SwitchPlan
from tiering.regions.plan.failover import without_loss
from tiering.settings import load_settings

log = logging.getLogger("tiering")


@task(name="look at the regions", **PLAN)
def look_at_regions() -> Picture | None:
    """Take the picture that `tiering regions` shows."""
    from tiering.regions.api.status import find_regions, look

    settings = load_settings()
    policy = find_regions(settings)
    return look(settings, policy) if policy else None


def show_picture(picture: Picture) -> None:
    """Publish what each region's stores are good for."""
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
    publish_table(rows, artifact_key("regions"), "; ".join(picture.problems) or "All is well.")


@task(name="plan a failover", **PLAN)
def plan_switch(to: str | None) -> SwitchPlan | None:
    """Say what would be done, to which region and until when it has everything; default: the policy's primary."""
    from tiering.regions.api.failover import open_failover
    from tiering.regions.api.status import find_regions

    settings = load_settings()
    policy = find_regions(settings)
    if policy is None:
        return None
    plan = open_failover(settings, policy, to or policy.primary, log.info).plan()
    return plan if to else without_loss(plan)


@task(name="let a region take over", task_run_name="let {to} take over", **ONCE)
def switch(to: str, approved_by: str, confirm: str, is_lossless: bool = False) -> Switch:
    """Do what the command does, whole: Prefect's own database may be among those that stop taking writes."""
    from tiering.regions.api import failover
    from tiering.regions.api.status import read_region_policy

    settings = load_settings()
    log.setLevel(logging.INFO)
    one = failover.open_failover(settings, read_region_policy(settings.policies), to, log.info)
    plan = without_loss(one.plan()) if is_lossless else one.plan()
    return failover.switch(settings, one, plan, approved_by, confirm)


@task(name="drill a failover", **ONCE)
def drill_regions(now: datetime) -> DrillReport | None:
    """Drill the failover to the next region; whatever is wrong is in the report."""
    from tiering.regions.api import drill

    log.setLevel(logging.INFO)
    return drill.drill_regions(load_settings(), now)
