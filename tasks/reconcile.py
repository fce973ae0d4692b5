"""The Prefect task that reconciles the stores, and its artifact."""

from __future__ import annotations

from datetime import datetime

from prefect import task

from tasks.artifacts import artifact_key, publish_table
from tasks.options import EFFECT
from tasks.outcomes import failed_if
from tasks.watchdog import watched
from tiering.context import opened
from tiering.model.reconcile import Reconciled


@task(name="reconcile stores", **EFFECT)
@watched()
def reconcile_stores(now: datetime, owner: str, dry_run: bool, accept_loss: bool) -> Reconciled:
    """Repair the ledger, apply holds and erasures again, and lift the brake; or only report what that would do.

    The task fails if rows are lost.
    """
    from tiering.erasure.api import reapply
    from tiering.recovery.reconcile import reconcile

    with opened() as stores:
        done = reconcile(stores, now, owner, reapply, dry_run=dry_run, accept_loss=accept_loss)
    return failed_if(done.summary if done.losses else "", done)


def show_reconciled(done: Reconciled) -> None:
    """Publish the losses, then the repairs."""
    rows = [{"subject": one.unit or one.dataset, "rows lost": one.row_count, "detail": one.text} for one in done.losses]
    rows += [{"subject": one.unit or one.dataset, "rows lost": 0, "detail": one.text} for one in done.repairs]
    publish_table(rows, artifact_key("reconcile"), f"Result: {done.summary}.")
