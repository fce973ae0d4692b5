"""The flow that reconciles the stores. It has no schedule: only a person knows when every store has been restored."""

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
    """Bring the ledger, the databases and the lake together after a restore or a failover.

    The run ends as Failed if rows are lost; its artifact lists them.

    Args:
        at: pretend it is this time. It needs a time zone, and does not schedule the run.
        dry_run: list the repairs, and change nothing.
        accept_loss: continue without the lake objects that are in no store.
        unattended: act only after a failover of PostgreSQL, and only if that loses and erases nothing.
    """
    if unattended and not dry_run:
        result = reconcile_unattended(run_now(at), owner())
        if result is None:
            return completed(Reconciled((), (), ()), "not reconciled: this needs a person")
    else:
        result = run_stage(reconcile_stores, run_now(at), owner(), dry_run, accept_loss).result
    show_reconciled(result)
    message = f"{'dry run: ' if dry_run else ''}{result.summary}"
    return failed(result, message) if result.losses else completed(result, message)
