"""Decide which documents are backed up well enough to be deleted from MongoDB by the gateway.

After the deletion, Tiering's saved copy is a document's only copy. Every restore within the point-in-time recovery
(PITR) window must therefore bring that copy back.
"""

from __future__ import annotations

from dataclasses import dataclass
from datetime import datetime

from tiering.backup import sources_of
from tiering.backup.api import read_strategy
from tiering.model import Tier
from tiering.model.backup import StoreName
from tiering.policy.spans import EPOCH
from tiering.policy.trading_names import ORIGINALS
from tiering.settings import Settings
from tiering.stores.ledger.catalogue import newest_backup_times
from tiering.stores.ledger.compliance import server_time
from tiering.stores.opening import Stores


@dataclass(frozen=True, slots=True, order=True)
class Protection:
    """The time up to which saved copies of documents would survive a restore, so the documents may leave MongoDB.

    `reason` explains why copies saved after `until` might not survive.
    """

    until: datetime
    reason: str


def read_protection(stores: Stores, settings: Settings) -> Protection:
    """Return the time up to which saved copies of documents are in verified backups and older than the PITR window.

    Times are by PostgreSQL's clock.
    """
    strategy = read_strategy(settings)
    limits = []
    with stores.warm.transaction("read", "the backups", read_only=True) as connection:
        proven_at = newest_backup_times(connection, proven=True)

    needed = [StoreName.POSTGRESQL]
    units = stores.ledger.units(ORIGINALS, fingerprints=False)
    if strategy.of(StoreName.LAKE) and any(unit.tier is Tier.COLD for unit in units):
        needed.append(StoreName.LAKE)
    for store in needed:
        reason = f"no verified backup contains Tiering's copies yet (to take a backup, run `tiering backup {store}`)"
        limits += [Protection(proven_at.get((store, source), EPOCH), reason) for source in sources_of(settings, store)]

    if (rules := strategy.of(StoreName.POSTGRESQL)) and rules.log_window:
        until = server_time(stores.hot) - rules.log_window
        limits.append(Protection(until, f"their originals were saved within the PITR window, since {until:%F %R%z}"))
    return min(limits)
