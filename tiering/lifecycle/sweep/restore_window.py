"""Keep superseded lake objects for as long as a database that is restored from a backup can name them.

Superseded tables need no such care: they are in the same backup as the ledger.
"""

from __future__ import annotations

from collections.abc import Sequence
from datetime import datetime, timedelta

from tiering import errors
from tiering.model import Policies
from tiering.model.backup import CLOCK_AHEAD_MAX, LOGICAL_SUFFIX, PGBACKREST_SUFFIX, StoreName
from tiering.policy.spans import LATEST, add_span
from tiering.stores.ledger.records import TrashRecord
from tiering.stores.objects.client import TIMEOUT_SECONDS
from tiering.stores.opening import Stores


def restorable_until(policies: Policies, item: TrashRecord, *, has_backups: bool = True) -> datetime:
    """Return when the last restore that needs a superseded copy stops being possible."""
    if item.store != "lake":
        return item.trashed_at
    own_window = policies.backup_window if has_backups else timedelta()
    restore_window_end = add_span(item.trashed_at, policies.restore_window)
    # The addition would overflow for a window that ends after the largest datetime.
    backup_window_end = min(item.trashed_at, LATEST - own_window) + own_window
    return max(restore_window_end, backup_window_end)


def has_database_backups(stores: Stores) -> bool:
    """Return whether the vault has a backup of PostgreSQL. True if this process cannot list the vault."""
    try:
        vault = stores.open_backups(TIMEOUT_SECONDS)
        return vault is None or any(vault[0].list(f"catalogue/{StoreName.POSTGRESQL}/"))
    except errors.TieringError:
        return True


def find_needed_by_dumps(stores: Stores, items: Sequence[TrashRecord]) -> dict[TrashRecord, str]:
    """Return the lake objects that were superseded after a logical backup that still exists, each with the reason.

    The restore window is not enough: a dump cannot replay WAL, and retention keeps the last dumps at any age.
    pgBackRest's backups count too, because its own retention may be longer than the policy says.
    """
    objects = [item for item in items if item.store == "lake"]
    if not objects or not stores.policies.backup_window:
        return {}
    try:
        vault = stores.open_backups(TIMEOUT_SECONDS)
        keys = [stat.key for stat in vault[0].list(f"catalogue/{StoreName.POSTGRESQL}/")] if vault else []
    except errors.TransientError:
        return dict.fromkeys(objects, "until the backups can be listed, because a logical backup may need it")
    except errors.TieringError:  # this process has no access to backups, so only the policy's window applies
        return {}

    endings = (f"{LOGICAL_SUFFIX}/UPLOADED", f"{PGBACKREST_SUFFIX}/UPLOADED")
    backup_ids = [key.split("/")[3] for key in keys if key.endswith(endings)]
    if not backup_ids:
        return {}
    # A backup's id begins with its start time, so ids sort by age.
    oldest_id = min(backup_ids)
    began_at = datetime.fromisoformat(oldest_id.partition("-")[0])
    method = "logical" if oldest_id.endswith(LOGICAL_SUFFIX) else "pgBackRest"
    reason = f"while a {method} backup may need it, such as {oldest_id}"
    # An item has the time of its run, which may have begun before the backup and committed after it.
    return {item: reason for item in objects if item.trashed_at >= began_at - CLOCK_AHEAD_MAX}
