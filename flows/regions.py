"""The flows of regions: look how far the copies are, let another region take over, the way back, and the drill of it.

Where nobody described a second region, each says so and does nothing. `tiering regions`, `tiering failover` and
`tiering failback` do the same and need no Prefect: its own database may be in the region that is lost.
"""

from __future__ import annotations

from prefect import State, flow
from prefect.states import Cancelled, Completed, Failed
from pydantic import AwareDatetime

from flows.drill import APPROVAL_SECONDS, conclude
from flows.lifecycle import run_now
from tasks.drill import ask_approval
from tasks.regions import switch as tasks

ALONE = "there is only one region: nothing to do"


@flow(name="replication")
def replication() -> State[None]:
    """Show what every region's copies are good for; what a person should look at ends the run as Failed.

    The monitor looks once a minute, and starts this when a copy falls behind or has caught up.
    """
    picture = tasks.look_at_regions()
    if picture is None:
        return Completed(message=ALONE)
    tasks.show_picture(picture)
    if picture.problems:
        return Failed(message="; ".join(picture.problems))
    return Completed(message=f"{picture.primary} takes writes, and every copy follows")


@flow(name="failover", flow_run_name="fail over to {to}")
def failover(to: str) -> State[None]:
    """Let another region take writes. It pauses for a person's approval in the Prefect UI.

    Ended anywhere, run it again: it goes on, and asks nobody once the old region was fenced.

    Args:
        to: the region that takes over.
    """
    return _switch(to)


@flow(name="failback")
def failback() -> State[None]:
    """Let the policy's primary take writes again, once its stores are copies; pauses for a person's approval."""
    return _switch(None)


@flow(name="region-drill")
def region_drill(at: AwareDatetime | None = None) -> State[None]:
    """Do what a failover does, with the primary taken for lost and clones to promote; measure, judge, sign, tell.

    Args:
        at: the run's instant, with time zone; default: when the run was scheduled.
    """
    report = tasks.drill_regions(run_now(at))
    return conclude(report) if report else Completed(message=ALONE)


def _switch(to: str | None) -> State[None]:
    plan = tasks.plan_switch(to)
    if plan is None:
        return Completed(message=ALONE)
    if plan.refusals:
        return Failed(message="; ".join(plan.refusals))
    by, confirm = plan.approved_by, plan.phrase
    if not by:
        answer = ask_approval(plan, APPROVAL_SECONDS)
        by, confirm = answer.approved_by or "somebody", answer.confirm
        if not answer.approve or confirm != plan.phrase:
            return Cancelled(message=f"not approved: nothing was changed. To approve, write {plan.phrase!r}.")
    done = tasks.switch(plan.to, by, confirm, is_lossless=plan.is_planned)
    return Completed(message=f"{done.to} has replaced {done.old}, approved by {done.approved_by}")
