"""The Prefect flows for several regions: report replication status, fail over, fail back, and test a failover.

If only one region is configured, these flows do nothing. The commands `tiering regions`, `tiering failover` and
`tiering failback` do the same work without Prefect, because Prefect's own database may be in the region that was lost.
"""

from __future__ import annotations

from contextlib import ExitStack
from typing import Any

from pydantic import AwareDatetime

import tasks.regions
from flows.drill import attempt_began_at, conclude_drill
from flows.runs import cancel_unapproved, completed, failed, flow, name_run, name_run_as, owner
from tasks.approval import request_approval
from tasks.stages import Stage, after, join_stages, run_stage
from tiering.model.recovery import DrillReport
from tiering.model.regions import Picture, Switch, describe_uncounted

ONE_REGION_MESSAGE = "there is only one region: nothing to do"


@flow(name="replication", flow_run_name=name_run)
def replication() -> Picture | None:
    """Show the replication status of every region. The run ends as Failed if anything needs attention.

    The monitor polls once a minute, and starts this flow when a replica falls behind or catches up.
    """
    picture = run_stage(tasks.regions.check_regions).result
    if picture is None:
        return completed(None, ONE_REGION_MESSAGE, "Skipped")
    tasks.regions.show_region_status(picture)
    if picture.problems:
        return failed(picture, "; ".join(picture.problems))
    return completed(picture, f"{picture.primary} takes writes, and every replica is up to date")


@flow(name="failover", flow_run_name=name_run_as("fail over to {to}"))
def failover(to: str) -> Switch | None:
    """Promote another region to primary. The run pauses for approval in the Prefect UI.

    If the run is interrupted, start it again to resume. Once writes to the old region are blocked, the run does not
    need a second approval.

    Args:
        to: The region that becomes the new primary. Use its name from `regions` in the policy file.
    """
    return _switch_region(to)


@flow(name="failback", flow_run_name=name_run_as("fail back to the primary region"))
def failback() -> Switch | None:
    """Switch back to the policy's primary region once its stores are replicas. The run pauses for approval."""
    return _switch_region(None)


@flow(name="region-drill", flow_run_name=name_run_as("drill a failover"))
def region_drill(at: AwareDatetime | None = None) -> DrillReport | None:
    """Test a failover on clones of the replicas, measure RTO and RPO, sign a report and send notifications.

    Args:
        at: Treat this as the current time. Changes are real and happen now. The time must include a time zone. It does
            not schedule the run.
    """
    with ExitStack() as resources:
        opened = run_stage(tasks.regions.open_drill, resources, attempt_began_at(at))
        drill = opened.result
        if drill is None:
            return completed(None, ONE_REGION_MESSAGE, "Skipped")
        replicas = after(opened).run(tasks.regions.check_replicas, drill)
        guard = after(opened).run(tasks.regions.check_guard, drill)
        mirrors = after(opened).run(tasks.regions.find_mirrors, drill)
        buckets = [after(mirrors).run(tasks.regions.compare_bucket, drill, bucket) for bucket in mirrors.result]
        privileges = after(replicas, guard, *buckets).run(tasks.regions.check_privileges, drill)
        failed_over = after(privileges).run(tasks.regions.fail_over_to_clones, drill)
        measured = after(failed_over).run(tasks.regions.measure_rto_rpo, drill)
    return conclude_drill(measured)


def _switch_region(to: str | None) -> Switch | None:
    planned = run_stage(tasks.regions.plan_switch, to)
    plan = planned.result
    if plan is None:
        return completed(None, ONE_REGION_MESSAGE, "Skipped")
    if plan.refusals:
        return failed(None, "; ".join(plan.refusals))
    approved_by = plan.approved_by or request_approval(plan)
    if approved_by is None:
        return cancel_unapproved()

    with ExitStack() as resources:
        begun = after(planned).run(tasks.regions.begin_switch, resources, plan, approved_by, owner())
        run, promotion_rounds = begun.result
        fenced = after(begun).run(tasks.regions.fence, run, plan.old)
        drained = after(fenced).run(tasks.regions.drain, run)
        promoted: list[Stage[Any]] = [drained]
        for stores in promotion_rounds:
            promoted = _promote_stores(run, stores, promoted)
        verified = [after(*promoted).run(tasks.regions.verify, run, store) for store in drained.result]
        announced = after(*verified).run(tasks.regions.announce, run)
        switch = after(announced).run(tasks.regions.reconcile, announced.result).result
    remark = f"reconciled: {switch.reconciled.summary}" if switch.reconciled else "run `tiering reconcile` there"
    if switch.uncounted:
        remark += f". That covers only moved data. {describe_uncounted(switch.old, switch.uncounted)}"
    return completed(switch, f"{switch.to} has replaced {switch.old}, approved by {switch.approved_by}; {remark}")


def _promote_stores(
    run: tasks.regions.FailoverRun, stores: tuple[str, ...], previous: list[Stage[Any]]
) -> list[Stage[Any]]:
    """Promote the stores of one round in parallel."""
    if len(stores) == 1:
        # A lone promotion may wait for an operator, so it runs in the flow's thread, which alone can be cancelled.
        return [after(*previous).run(tasks.regions.promote, run, stores[0])]
    promoted = [after(*previous).submit(tasks.regions.promote, run, store) for store in stores]
    join_stages(*promoted)
    return promoted
