"""Run `tiering reconcile` automatically after a PostgreSQL failover, if no rows would be lost or erased.

Reconciling corrects Tiering's metadata to match the data that survived the failover.
"""

from __future__ import annotations

import logging
from datetime import datetime, timedelta

from tiering.lifecycle.integrity import find_divergences
from tiering.lifecycle.plan import HOT_POSTGRES
from tiering.model.marks import Divergence, DivergenceKind
from tiering.model.reconcile import Reconciled
from tiering.recovery.reconcile.api import EraseAgain, run_reconciliation
from tiering.stores.ledger.marks import read_newest_mark_time
from tiering.stores.ledger.reconciliation import lake_buckets
from tiering.stores.opening import Stores
from tiering.stores.postgres.standby import read_promotion_time

log = logging.getLogger(__name__)

_LAG_MAX = timedelta(hours=1)


def reconcile_after_failover(stores: Stores, now: datetime, actor: str, erase_again: EraseAgain) -> Reconciled | None:
    """Correct Tiering's metadata automatically after a PostgreSQL failover, if that is safe; otherwise return None.

    It is safe if a failover explains every mismatch, and a dry run shows that no rows would be lost or erased. A
    restore is left to a person, who alone knows whether another system still has to be restored.
    """
    divergences = find_divergences(stores)
    if not all(_follows_failover(stores, divergence) for divergence in divergences):
        return None
    if not divergences:  # another run was first
        return Reconciled((), (), ())

    # A dry run examines no unit while the ledger names another region's bucket.
    with stores.warm.transaction("read", "the lake's buckets", read_only=True) as connection:
        if lake_buckets(connection) - {stores.lake_bucket}:
            return None

    erasures: list[str] = []

    def note_erasures(stores: Stores, now: datetime, actor: str, *, dry_run: bool = False) -> list[str]:
        erasures.extend(erase_again(stores, now, actor, dry_run=dry_run))
        return erasures

    forecast = run_reconciliation(stores, now, actor, note_erasures, dry_run=True)
    if forecast.losses or erasures or any(repair.may_lose_rows for repair in forecast.repairs):
        log.warning("not reconciled after the failover, because that may lose or erase rows")
        return None
    result = run_reconciliation(stores, now, actor, erase_again)
    log.warning("reconciled after a failover of PostgreSQL: %s", result.summary)
    return result


def _follows_failover(stores: Stores, divergence: Divergence) -> bool:
    """Return whether a PostgreSQL failover explains a mismatch between a database and Tiering's metadata."""
    if divergence.kind is DivergenceKind.AHEAD:
        promoted_at = read_promotion_time(stores.warm)
    elif (divergence.store, divergence.kind) == (HOT_POSTGRES, DivergenceKind.BEHIND):
        promoted_at = read_promotion_time(stores.hot)
    else:
        return False
    marked_at = read_newest_mark_time(stores.warm)
    # A much later mark shows that the stores still agreed after that promotion.
    return promoted_at is not None and (marked_at is None or marked_at < promoted_at + _LAG_MAX)
