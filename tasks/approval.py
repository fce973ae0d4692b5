"""Ask an operator to approve a recovery, a repair or a failover, through a form in the Prefect UI."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, cast

from prefect import get_run_logger, pause_flow_run
from prefect.input import RunInput
from pydantic import Field, create_model

from tiering.model.recovery import (
    Approval,
)

if TYPE_CHECKING:
    from tiering.model.regions import SwitchPlan
    from tiering.model.repair import RepairReport
    from tiering.recovery import RecoveryPlan

APPROVAL_ATTEMPTS = 3
APPROVAL_SECONDS = 4 * 3600


def request_approval(plan: RecoveryPlan | SwitchPlan | RepairReport, seconds: int = APPROVAL_SECONDS) -> str | None:
    """Pause the flow run until an operator approves `plan` in the Prefect UI. Return who approved it, or None if nobody
    did.

    If the confirmation phrase is mistyped, the form is shown again for the same plan. The wait does not count as a hung
    task.
    """
    bases: Any = (RunInput, Approval)
    label = f"Write: {plan.phrase}" if plan.phrase else "Leave this empty: nothing is overwritten."
    form: type[RunInput] = create_model("ApprovalForm", __base__=bases, confirm=(str, Field("", description=label)))
    description = plan.markdown
    get_run_logger().info("Waiting for approval: resume this run in the Prefect UI.\n%s", description)
    for _ in range(APPROVAL_ATTEMPTS):
        filled_form = form.with_initial_data(description=description)
        answer = cast(Approval, pause_flow_run(filled_form, timeout=seconds, poll_interval=2))
        if not answer.approve:
            break
        if plan.is_confirmed_by(answer.confirm.strip(" `'\"")):
            return answer.approved_by.strip() or "somebody"
        description = f"**The confirmation phrase does not match. Nothing has been changed.**\n\n{plan.markdown}"
    return None
