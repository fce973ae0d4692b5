"""The Prefect flow that makes Tiering's metadata, the databases and S3 consistent after a restore or a failover.

The flow has no schedule, because only an operator knows when every system has been restored.
"""

from __future__ import annotations

from pydantic import AwareDatetime

from flows.runs import completed, failed, flow, name_run, owner, run_now
from tasks.reconcile import reconcile_stores, reconcile_unattended, show_reconciled
from tasks.stages import run_stage
from tiering.model.reconcile import Reconciled


@flow(name="reconcile", flow_run_name=name_run)
def reconcile(
    at: AwareDatetime | None = None, dry_run: bool = False, accept_loss: bool = False, unattended: bool = False
) -> Reconciled:
    """Make Tiering's records, the databases and S3 consistent after a restore or a failover.

    If rows were lost, the run ends as Failed, and its artifact lists them.

    Args:
        at: Treat this as the current time. Changes are real and happen now. The time must include a time zone. It does
            not schedule the run.
        dry_run: Show what would be done in an artifact, without changing anything.
        accept_loss: Continue even if some data files on S3 are lost and have no intact copy. Their rows are given up.
        unattended: Make changes only after a PostgreSQL failover, and only if no data would be lost or erased.
    """
    if unattended and not dry_run:
        result = reconcile_unattended(run_now(at), owner())
        if result is None:
            return completed(
                Reconciled((), (), ()),
                "not reconciled: an operator must review this with `tiering reconcile --dry-run`",
            )
    else:
        result = run_stage(reconcile_stores, run_now(at), owner(), dry_run, accept_loss).result
    show_reconciled(result)
    message = f"{'dry run: ' if dry_run else ''}{result.summary}"
    return failed(result, message) if result.losses else completed(result, message)
