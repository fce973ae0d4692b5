"""Decide how long the cleanup job must keep a replaced Parquet file because a restored database could refer to it.

Replaced PostgreSQL tables need no such protection, because they are in the same backup as Tiering's metadata.
"""

from __future__ import annotations

from collections.abc import Sequence
from datetime import datetime, timedelta

from tiering import errors
from tiering.model import Policies
from tiering.model.backup import CLOCK_AHEAD_MAX, LOGICAL_SUFFIX, PGBACKREST_SUFFIX, BackupKind, StoreName
from tiering.policy.spans import LATEST, add_span
from tiering.stores.ledger.records import TrashRecord, TrashStore
from tiering.stores.ledger.trash import read_creation_times
from tiering.stores.objects.client import TIMEOUT_SECONDS
from tiering.stores.opening import Stores
from tiering.stores.ports import ObjectStat


def restorable_until(policies: Policies, item: TrashRecord, *, has_backups: bool = True) -> datetime:
    """Return the time until which a replaced copy must be kept, because a database restored from a backup might refer
    to it.
    """
    if item.store != TrashStore.LAKE:
        return item.trashed_at
    own_window = policies.backup_window if has_backups else timedelta()
    restore_window_end = add_span(item.trashed_at, policies.restore_window)
    # The addition would overflow for a window that ends after the largest datetime.
    backup_window_end = min(item.trashed_at, LATEST - own_window) + own_window
    return max(restore_window_end, backup_window_end)


def has_database_backups(stores: Stores) -> bool:
    """Return whether the backup repository has a PostgreSQL backup. If the repository cannot be listed, assume that it
    has.
    """
    try:
        vault = stores.open_backups(TIMEOUT_SECONDS)
        return vault is None or any(vault[0].list(f"catalogue/{StoreName.POSTGRESQL}/"))
    except errors.TieringError:
        return True


def find_needed_by_backups(stores: Stores, items: Sequence[TrashRecord], now: datetime) -> dict[TrashRecord, str]:
    """Return the replaced Parquet files that a backup older than the restore window may refer to, each with the reason.

    The restore window is not enough: a dump cannot replay WAL, and retention keeps the last dumps at any age.
    pgBackRest's backups count too, because its own retention may be longer than the policy says. So do weekly,
    monthly and yearly backups.
    """
    objects = [item for item in items if item.store == TrashStore.LAKE]
    if not objects or not stores.policies.backup_window:
        return {}
    try:
        vault = stores.open_backups(TIMEOUT_SECONDS)
        records = list(vault[0].list(f"catalogue/{StoreName.POSTGRESQL}/")) if vault else None
    except errors.TransientError:
        return dict.fromkeys(objects, "until the backups can be listed, because an old backup may need it")
    except errors.TieringError:
        records = None

    window = stores.policies.long_term_window
    if records is None:  # this process has no access to backups, so only the policy's windows apply
        reason = "while a long-term backup may need it, because this process cannot list the backups"
        return {item: reason for item in objects if window and now - item.trashed_at < window}
    if window:
        return _find_named_by_full_backups(stores, objects, records)
    return _find_superseded_after_dumps(objects, [stat.key for stat in records])


def _find_named_by_full_backups(
    stores: Stores, objects: Sequence[TrashRecord], records: Sequence[ObjectStat]
) -> dict[TrashRecord, str]:
    """Return the replaced Parquet files that were in use while a full backup was taken, each with the reason to keep
    it.

    A file that was created and replaced between two backups is not needed.
    """
    with stores.warm.transaction("read the age of", "superseded objects", read_only=True) as connection:
        created_at = read_creation_times(connection, [item.location for item in objects])
    reasons = {}
    for record in records:
        backup_id = record.key.split("/")[3]
        if record.key.endswith("/UPLOADED") and f"-{BackupKind.FULL}-" in backup_id:
            # The margins allow for other clocks, and for an item that has the time at which its run began.
            begin = datetime.fromisoformat(backup_id.partition("-")[0]) - CLOCK_AHEAD_MAX
            end = record.modified_at + CLOCK_AHEAD_MAX
            for item in objects:
                if item.trashed_at >= begin and created_at.get(item.location, end) <= end:
                    reasons[item] = f"while a backup may need it, such as {backup_id}"
    return reasons


def _find_superseded_after_dumps(objects: Sequence[TrashRecord], keys: Sequence[str]) -> dict[TrashRecord, str]:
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
