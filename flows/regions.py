"""The multi-region flows: replication status, failover, failback, and the failover drill.

With a single region each does nothing. `tiering regions`, `tiering failover` and `tiering failback` do the same
without Prefect, whose own database may be in the lost region.
"""

from __future__ import annotations

from typing import cast

from prefect import State, flow
from prefect.utilities.annotations import quote
from pydantic import AwareDatetime

import tasks.regions
from flows.drill import APPROVAL_SECONDS, attempt_began_at, cancel_unapproved, conclude_drill
from flows.runs import completed, failed, inherits_parameters, name_run, name_run_as, owner
from tasks.drill import request_approval
from tasks.outcomes import result_of
from tasks.stages import after_stages, reraise_task_error, resource_scope, results_of
from tiering.model.recovery import DrillReport
from tiering.model.regions import Picture, Switch, SwitchPlan

ONE_REGION_MESSAGE = "there is only one region: nothing to do"


@inherits_parameters
@flow(name="replication", flow_run_name=name_run)
def replication() -> Picture | None:
    """Show the replication status of every region. The run ends as Failed if anything needs attention.

    The monitor polls once a minute, and starts this flow when a replica falls behind or catches up.
    """
    picture = result_of(tasks.regions.check_regions(return_state=True))
    if picture is None:
        return completed(None, ONE_REGION_MESSAGE, "Skipped")
    tasks.regions.show_region_status(picture)
    if picture.problems:
        return failed(picture, "; ".join(picture.problems))
    return completed(picture, f"{picture.primary} takes writes, and every replica is up to date")


@inherits_parameters
@flow(name="failover", flow_run_name=name_run_as("fail over to {to}"))
def failover(to: str) -> Switch | None:
    """Promote another region to primary. The run pauses for approval in the Prefect UI.

    If it is interrupted, run it again: it resumes, and needs no second approval once the old region is fenced.

    Args:
        to: the region to promote, as `regions` in the policy file names it.
    """
    return _switch_region(to)


@inherits_parameters
@flow(name="failback", flow_run_name=name_run_as("fail back to the primary region"))
def failback() -> Switch | None:
    """Switch back to the policy's primary region once its stores are replicas. The run pauses for approval."""
    return _switch_region(None)


@inherits_parameters
@flow(name="region-drill", flow_run_name=name_run_as("drill a failover"))
def region_drill(at: AwareDatetime | None = None) -> DrillReport | None:
    """Simulate the loss of the primary and promote clones of the replicas; measure RTO and RPO, sign, notify.

    Args:
        at: pretend it is this time. It needs a time zone, and does not schedule the run.
    """
    with resource_scope():
        drill_state = tasks.regions.open_drill(attempt_began_at(at), return_state=True)
        if not result_of(drill_state):
            return completed(None, ONE_REGION_MESSAGE, "Skipped")
        checks = [
            reraise_task_error(check(wait_for=after_stages(drill_state), return_state=True))
            for check in (tasks.regions.check_replicas, tasks.regions.check_guard)
        ]
        mirrors = tasks.regions.find_mirrors(wait_for=after_stages(drill_state), return_state=True)
        checks += [
            reraise_task_error(tasks.regions.compare_bucket(bucket, wait_for=after_stages(mirrors), return_state=True))
            for bucket in result_of(mirrors)
        ]
        allowed = reraise_task_error(tasks.regions.check_privileges(wait_for=after_stages(*checks), return_state=True))
        failed_over = reraise_task_error(
            tasks.regions.fail_over_to_clones(wait_for=after_stages(allowed), return_state=True)
        )
        measured = tasks.regions.measure_rto_rpo(wait_for=after_stages(failed_over), return_state=True)
    return conclude_drill(measured)


def _switch_region(to: str | None) -> Switch | None:
    planned = tasks.regions.plan_switch(to, return_state=True)
    plan = result_of(planned)
    if plan is None:
        return completed(None, ONE_REGION_MESSAGE, "Skipped")
    if plan.refusals:
        return failed(None, "; ".join(plan.refusals))
    approved_by = plan.approved_by or request_approval(plan, APPROVAL_SECONDS)
    if not approved_by:
        return cast(None, cancel_unapproved())

    with resource_scope():
        announced = _promote_region(plan, approved_by, planned)
        result = result_of(
            tasks.regions.reconcile(quote(result_of(announced)), wait_for=after_stages(announced), return_state=True)
        )
    remark = f"reconciled: {result.reconciled.summary}" if result.reconciled else "run `tiering reconcile` there"
    return completed(result, f"{result.to} has replaced {result.old}, approved by {result.approved_by}; {remark}")


def _promote_region(plan: SwitchPlan, approved_by: str, planned: State[SwitchPlan | None]) -> State[Switch]:
    """Run the steps of an approved failover. An error in one of them is raised before the next starts."""
    start = reraise_task_error(
        tasks.regions.begin_switch(quote(plan), approved_by, owner(), wait_for=after_stages(planned), return_state=True)
    )
    fenced = reraise_task_error(tasks.regions.fence(quote(plan.old), wait_for=after_stages(start), return_state=True))
    drained = reraise_task_error(tasks.regions.drain(wait_for=after_stages(fenced), return_state=True))

    previous = after_stages(drained)
    for stores in result_of(start):
        # A lone promotion may wait for an operator, so it runs in the flow's thread, which alone can be cancelled.
        if len(stores) == 1:
            previous = after_stages(
                reraise_task_error(tasks.regions.promote(quote(stores[0]), wait_for=previous, return_state=True))
            )
        else:
            promoted = [
                tasks.regions.promote.submit(quote(store), wait_for=previous)  # type: ignore[call-overload]
                for store in stores
            ]
            results_of(promoted)
            previous = after_stages(*promoted)

    verified = [
        reraise_task_error(tasks.regions.verify(quote(store), wait_for=previous, return_state=True))
        for store in result_of(drained)
    ]
    return tasks.regions.announce(wait_for=after_stages(*verified), return_state=True)
