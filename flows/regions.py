"""The multi-region flows: replication status, failover, failback, and the failover drill.

With a single region each does nothing. `tiering regions`, `tiering failover` and `tiering failback` do the same
without Prefect, whose own database may be in the lost region.
"""

from __future__ import annotations

from typing import cast

from prefect import State, flow
from prefect.utilities.annotations import quote
from pydantic import AwareDatetime

from flows.drill import APPROVAL_SECONDS, attempt_began_at, conclude, not_approved
from flows.runs import completed, failed, inherits_parameters, name_run, owner
from tasks import regions as tasks
from tasks.drill import request_approval
from tasks.outcomes import result_of
from tasks.stages import after, checked, resources, results_of
from tiering.model.recovery import DrillReport
from tiering.model.regions import Picture, Switch, SwitchPlan

ALONE = "there is only one region: nothing to do"


@inherits_parameters
@flow(name="replication", flow_run_name=name_run)
def replication() -> Picture | None:
    """Show the replication status of every region. The run ends as Failed if anything needs attention.

    The monitor polls once a minute, and starts this flow when a replica falls behind or catches up.
    """
    picture = result_of(tasks.check_regions(return_state=True))
    if picture is None:
        return completed(None, ALONE, "Skipped")
    tasks.show_picture(picture)
    if picture.problems:
        return failed(picture, "; ".join(picture.problems))
    return completed(picture, f"{picture.primary} takes writes, and every replica is up to date")


@inherits_parameters
@flow(name="failover", flow_run_name="fail over to {to}")
def failover(to: str) -> Switch | None:
    """Promote another region to primary. The run pauses for approval in the Prefect UI.

    If it is interrupted, run it again: it resumes, and needs no second approval once the old region is fenced.

    Args:
        to: the region to promote, as `regions` in the policy file names it.
    """
    return _switch(to)


@inherits_parameters
@flow(name="failback", flow_run_name="fail back to the primary region")
def failback() -> Switch | None:
    """Switch back to the policy's primary region once its stores are replicas. The run pauses for approval."""
    return _switch(None)


@inherits_parameters
@flow(name="region-drill", flow_run_name="drill a failover")
def region_drill(at: AwareDatetime | None = None) -> DrillReport | None:
    """Simulate the loss of the primary and promote clones of the replicas; measure RTO and RPO, sign, notify.

    Args:
        at: the run's time, with time zone; default: when the run was scheduled.
    """
    with resources():
        opened = tasks.open_drill(attempt_began_at(at), return_state=True)
        if not result_of(opened):
            return completed(None, ALONE, "Skipped")
        checks = [
            checked(check(wait_for=after(opened), return_state=True))
            for check in (tasks.check_replicas, tasks.check_guard)
        ]
        mirrors = tasks.find_mirrors(wait_for=after(opened), return_state=True)
        checks += [
            checked(tasks.compare_bucket(bucket, wait_for=after(mirrors), return_state=True))
            for bucket in result_of(mirrors)
        ]
        allowed = checked(tasks.check_privileges(wait_for=after(*checks), return_state=True))
        failed_over = checked(tasks.fail_over_to_clones(wait_for=after(allowed), return_state=True))
        measured = tasks.measure(wait_for=after(failed_over), return_state=True)
    return conclude(measured)


def _switch(to: str | None) -> Switch | None:
    planned = tasks.plan_switch(to, return_state=True)
    plan = result_of(planned)
    if plan is None:
        return completed(None, ALONE, "Skipped")
    if plan.refusals:
        return failed(None, "; ".join(plan.refusals))
    approved_by = plan.approved_by or request_approval(plan, APPROVAL_SECONDS)
    if not approved_by:
        return cast(None, not_approved())
    with resources():
        announced = _promote_region(plan, approved_by, planned)
        done = result_of(tasks.reconcile(quote(result_of(announced)), wait_for=after(announced), return_state=True))
    remark = f"reconciled: {done.reconciled.summary}" if done.reconciled else "run `tiering reconcile` there"
    return completed(done, f"{done.to} has replaced {done.old}, approved by {done.approved_by}; {remark}")


def _promote_region(plan: SwitchPlan, approved_by: str, planned: State[SwitchPlan | None]) -> State[Switch]:
    """Run the steps of an approved failover. An error in one of them is raised before the next starts."""
    begun = checked(tasks.begin_switch(quote(plan), approved_by, owner(), wait_for=after(planned), return_state=True))
    fenced = checked(tasks.fence(quote(plan.old), wait_for=after(begun), return_state=True))
    drained = checked(tasks.drain(wait_for=after(fenced), return_state=True))
    previous = after(drained)
    for stores in result_of(begun):
        if len(stores) == 1:  # it may wait for a person, and only the flow's own thread can be cancelled
            previous = after(checked(tasks.promote(quote(stores[0]), wait_for=previous, return_state=True)))
        else:
            promoted = [tasks.promote.submit(quote(store), wait_for=previous, return_state=False) for store in stores]
            results_of(promoted)
            previous = after(*promoted)
    verified = [
        checked(tasks.verify(quote(store), wait_for=previous, return_state=True)) for store in result_of(drained)
    ]
    return tasks.announce(wait_for=after(*verified), return_state=True)
