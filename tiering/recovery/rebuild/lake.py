"""Restore the S3 buckets for Parquet files (the lake) and for file datasets, as part of `tiering rebuild`.

Older backups did not record the objects' S3 Object Lock settings, so this module reapplies those locks from the policy.
"""

from __future__ import annotations

from datetime import datetime

from tiering import errors
from tiering.backup import (
    LAKE,
    Catalogue,
    InventoryVersion,
    Progress,
    buckets_in_use,
    buckets_of,
    read_inventory,
    upload_inventory,
)
from tiering.model import Tier
from tiering.model.backup import StoreName
from tiering.policy.spans import due_time
from tiering.recovery.rebuild.plan import RebuildPlan, RebuildStep
from tiering.settings import Settings
from tiering.stores.opening import Stores
from tiering.stores.ports import Bucket


def create_buckets(settings: Settings) -> dict[str, Bucket]:
    """Create the buckets that the policy needs unless they exist, and return them by role."""
    buckets = buckets_in_use(settings)
    for role, bucket in buckets.items():
        if not bucket.describe_bucket()[0]:
            bucket.ensure_bucket(versioned=role != LAKE, lockable=role == LAKE)
    return buckets


def restore_buckets(
    catalogue: Catalogue, settings: Settings, plan: RebuildPlan, step: RebuildStep, progress: Progress
) -> str:
    """Restore the S3 objects that existed at the rebuild's target time, and return a summary.

    The last backup before that time lacks the objects that were written after it, so these are taken from the next
    backup.
    """
    buckets = {role: bucket for role, bucket in buckets_of(settings).items() if role in plan.lost_buckets}
    backups = catalogue.backups(StoreName.LAKE, step.source)
    until = plan.target or step.at

    def predates(version: InventoryVersion) -> bool:
        return datetime.fromisoformat(version.modified_at) <= until

    later = [backup for backup in backups if backup.began_at > until][:1]
    # The later inventory goes first, because an upload never replaces an object.
    texts = [
        f"{upload_inventory(catalogue.vault, backup, buckets, predates, progress)} from {backup.backup_id}"
        for backup in later
    ]
    earlier = [backup for backup in backups if backup.began_at <= until][-1:]
    texts += [
        f"{upload_inventory(catalogue.vault, backup, buckets, progress=progress)} from {backup.backup_id}"
        for backup in earlier
    ]
    return "; ".join(texts)


def lock_by_policy(stores: Stores, catalogue: Catalogue, plan: RebuildPlan, now: datetime) -> int:
    """Reapply Object Lock to restored Parquet files whose backup did not record their lock settings.

    This applies to datasets with `lock` in the policy, and uses the same lock period as a move.

    Returns:
        The number of objects that were locked.
    """
    datasets = [dataset for dataset in stores.policies.datasets if dataset.lock]
    step = next((step for step in plan.steps if step.store is StoreName.LAKE), None)
    if not datasets or step is None or not stores.objects.is_lockable():
        return 0

    _, versions = read_inventory(catalogue.vault, catalogue.usable_entries(step.store, step.source, step.at)[-1].backup)
    keys = {
        version.key
        for version in versions
        if version.bucket == LAKE and version.is_current and version.attributes is None
    }

    lock_ends: dict[str, datetime] = {}
    for dataset in datasets:
        for record in stores.ledger.units(dataset.name):
            until = due_time(record.unit.end, dataset.policy.retention) if dataset.policy.retention else None
            if record.tier is Tier.COLD and until and until > now and (key := stores.key(record.location)) in keys:
                lock_ends[key] = max(until, lock_ends.get(key, until))
    return sum(_lock_object(stores.objects, key, until) for key, until in lock_ends.items())


def _lock_object(objects: Bucket, key: str, until: datetime) -> bool:
    try:
        if objects.locked_until(key) is not None:
            return False
    except errors.NotFound:  # the reconcile deals with it
        return False
    objects.lock(key, until)
    return True
