"""Prefect tasks that correct Tiering's records after a restore or a failover, and publish the result."""

from __future__ import annotations

from datetime import datetime
from typing import TYPE_CHECKING

from prefect import task

from tiering import erasure, recovery
from tiering.context import open_current_stores
from tiering.model.reconcile import Reconciled

from .artifacts import artifact_key, publish_table
from .options import EFFECT
from .outcomes import failed_if
from .watchdog import watch_progress

if TYPE_CHECKING:
    from tiering.stores.opening import Stores


@task(name="reconcile stores", **EFFECT)
@watch_progress()
def reconcile_stores(now: datetime, owner: str, dry_run: bool, accept_loss: bool) -> Reconciled:
    """Correct Tiering's records, reapply legal holds and erasures, and resume moves. A dry run only reports.

    The task fails if rows are lost.
    """
    with open_current_stores() as stores:
        result = recovery.run_reconciliation(
            stores, now, owner, erasure.api.reapply_erasures, dry_run=dry_run, accept_loss=accept_loss
        )
    return failed_if(result.summary if result.losses else None, result)


@task(name="reconcile after failover", **EFFECT)
@watch_progress()
def reconcile_unattended(now: datetime, owner: str) -> Reconciled | None:
    """Correct Tiering's records after a PostgreSQL failover if no rows would be lost; otherwise return None."""
    with open_current_stores() as stores:
        return reconcile_if_routine(stores, now, owner)


def reconcile_if_routine(stores: Stores, now: datetime, owner: str) -> Reconciled | None:
    """Correct Tiering's records after a failover, but only if that loses and erases no rows. Otherwise return None."""
    return recovery.reconcile_after_failover(stores, now, owner, erasure.api.reapply_erasures)


def show_reconciled(result: Reconciled) -> None:
    """Publish a table of the rows lost in a restore, the corrections made, and the signs of the restore that were
    found.
    """
    rows = [
        {"subject": item.unit or item.dataset, "rows lost": item.row_count, "detail": item.text}
        for item in result.losses
    ]
    rows += [{"subject": item.unit or item.dataset, "rows lost": 0, "detail": item.text} for item in result.repairs]
    rows += [{"subject": "divergence", "rows lost": 0, "detail": text} for text in result.divergences]
    publish_table(rows, artifact_key("reconcile"), f"Result: {result.summary}.")
