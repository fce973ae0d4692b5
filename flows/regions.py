"""The multi-region flows: replication status, failover, failback, and the failover drill.

With a single region each does nothing. `tiering regions`, `tiering failover` and `tiering failback` do the same
without Prefect, whose own database may be in the lost region.
"""

from __future__ import annotations

from prefect import State, flow
from prefect.states import Cancelled, Completed, Failed
from pydantic import AwareDatetime

from flows.drill import APPROVAL_SECONDS, attempt_began_at, conclude
from flows.runs import completed, inherits_parameters
from tasks import regions as tasks
from tasks.drill import request_approval
from tasks.outcomes import result_of
from tasks.stages import after, checked, resources
from tiering.model.recovery import DrillReport

ALONE = "there is only one region: nothing to do"


@flow(name="replication")
def replication() -> State[None]:
    """Show the replication status of every region. The run ends as Failed if anything needs attention.

    The monitor polls once a minute, and starts this flow when a replica falls behind or catches up.
    """
    picture = result_of(tasks.check_regions(return_state=True))
    if picture is None:
        return Completed(name="Skipped", message=ALONE)
    tasks.show_picture(picture)
    if picture.problems:
        return Failed(message="; ".join(picture.problems))
    return Completed(message=f"{picture.primary} takes writes, and every replica is up to date")


@flow(name="failover", flow_run_name="fail over to {to}")
def failover(to: str) -> State[None]:
    """Promote another region to primary. The run pauses for approval in the Prefect UI.

    If it is interrupted, run it again: it resumes, and needs no second approval once the old region is fenced.

    Args:
        to: the region to promote.
    """
    return _switch(to)


@flow(name="failback")
def failback() -> State[None]:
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


def _switch(to: str | None) -> State[None]:
    plan = result_of(tasks.plan_switch(to, return_state=True))
    if plan is None:
        return Completed(name="Skipped", message=ALONE)
    if plan.refusals:
        return Failed(message="; ".join(plan.refusals))
    by, confirm = plan.approved_by, plan.phrase
    if not by:
        answer = request_approval(plan, APPROVAL_SECONDS)
        by, confirm = answer.approved_by or "somebody", answer.confirm
        if not answer.approve or confirm != plan.phrase:
            return Cancelled(message=f"not approved: nothing was changed. To approve, write {plan.phrase!r}.")
    done = tasks.switch(plan.to, by, confirm, is_lossless=plan.is_planned, wait_for=[plan])
    rest = f"reconciled: {done.reconciled.summary}" if done.reconciled else "run `tiering reconcile` there"
    return Completed(message=f"{done.to} has replaced {done.old}, approved by {done.approved_by}; {rest}")
