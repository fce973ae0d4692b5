"""Keep superseded lake objects for as long as a database that is restored from a backup can name them.

Superseded tables need no such care: they are in the same backup as the ledger.
"""

from __future__ import annotations

from datetime import datetime, timedelta

from tiering import errors
from tiering.model import Policies
from tiering.model.backup import StoreName
from tiering.policy.spans import LATEST, add_span
from tiering.stores.ledger.records import TrashRecord
from tiering.stores.objects.client import TIMEOUT_SECONDS
from tiering.stores.opening import Stores


def restorable_until(policies: Policies, item: TrashRecord, *, has_backups: bool = True) -> datetime:
    """Return when the last restore that needs a superseded copy stops being possible."""
    if item.store != "lake":
        return item.trashed_at
    own_window = policies.backup_window if has_backups else timedelta()
    return max(
        add_span(item.trashed_at, policies.restore_window), min(item.trashed_at, LATEST - own_window) + own_window
    )


def has_database_backups(stores: Stores) -> bool:
    """Return whether the vault has a backup of PostgreSQL. If this process cannot tell, it assumes so."""
    try:
        vault = stores.open_backups(TIMEOUT_SECONDS)
        return vault is None or any(vault[0].list(f"catalogue/{StoreName.POSTGRESQL}/"))
    except errors.TieringError:
        return True
